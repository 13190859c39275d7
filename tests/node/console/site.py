"""Node processes on one journal, and a browser's page at one of them."""

import re

from playwright.async_api import expect

from actorkit._node.console.rendering import url
from actorkit.operations.access import operator_token
from tests.node.console.kit import LAYOUT_FAULTS, process, screenshots
from tests.support.waiting import until


class Site:
    """The nodes, a client, and a page that is signed in."""

    def __init__(self, directory, journal, stack):
        self.directory = directory
        self.journal = journal
        self.stack = stack
        self.nodes = {}

    async def start(self, name, *arguments):
        arguments = arguments or ("tests.node.console.node", str(self.directory), name, self.journal)
        self.nodes[name] = await self.stack.enter_async_context(
            process(self.directory / f"{name}.log", "-m", *arguments)
        )

    async def is_up(self, *names):
        await until(lambda: {member.node.name for member in self.system.clustering.cluster.up} == set(names))

    async def sign_in(self, name):
        self.origin = self.nodes[name].origin
        await self.page.context.clear_cookies()
        await self.go("/sign-in")
        await self.page.get_by_label("Your name").fill("ann")
        await self.page.get_by_label("Token").fill(operator_token(self.system.store.secret))
        await self.page.get_by_role("button", name="Sign in").click()
        await expect(self.page.get_by_role("button", name="Sign out")).to_be_visible()

    async def go(self, path="", **query):
        await self.page.goto(self.origin + url(path, **query))

    async def look(self, name):
        for width, height in (390, 720), (1280, 800):
            await self.page.set_viewport_size({"width": width, "height": height})
            await self.page.screenshot(path=screenshots(self.directory) / f"{name}-{width}.png")
            assert await self.page.evaluate(LAYOUT_FAULTS) == [], name
            cut_off = "[...document.querySelectorAll('.scroll')].some((each) => each.scrollWidth > each.clientWidth)"
            assert name == "cluster" or not await self.page.evaluate(cut_off), name

    async def overview_lists(self, *names):
        async def is_listed():
            await self.go()
            text = await self.page.locator("main").inner_text()
            return sorted(re.findall(r"Node (\S+) was lost at \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC", text)) == [*names]

        await until(is_listed)
