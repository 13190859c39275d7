"""The page in Chromium. With ``CONSOLE_SCREENSHOTS=docs/images``, the last test renews the README's picture."""

import os
import re
import shlex
import signal
from contextlib import AsyncExitStack

import pytest
from playwright.async_api import expect

from tests.capacity_service.ports import three_free_ports
from tests.capacity_service.service import serving, settings
from tests.capacity_service.test_node_process import spawn
from tests.console.kit import LAPTOP, LAYOUT_FAULTS, PATIENCE_S, PHONE, chromium, screenshots
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MARKUP = "<img src=x onerror=window.pwned=1>"
TOKEN = "the-visitors-token"


async def open_page(browser, url):
    """Return a page, and the list that collects its script errors, policy violations and improper requests."""
    page = await browser.new_page(viewport=LAPTOP)
    page.set_default_timeout(PATIENCE_S * 1000)
    faults = []

    def check(request):
        if TOKEN in request.url or not request.url.startswith("http://127.0.0.1:"):
            faults.append(request.url)

    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("console", lambda line: "Content Security Policy" in line.text and faults.append(line.text))
    page.on("request", check)
    await page.goto(url)
    return page, faults


async def press(page, name):
    await page.get_by_role("button", name=name).press("Enter")


async def test_a_visitor_signs_in_creates_reserves_and_releases_while_nodes_stop(tmp_path):
    (tmp_path / "tokens").write_text(TOKEN)
    nodes = [settings(tmp_path, name=name, http_tokens=tmp_path / "tokens") for name in ("n1", "n2")]
    async with chromium() as browser, AsyncExitStack() as first, AsyncExitStack() as second:
        n1 = await first.enter_async_context(serving(nodes[0], token=TOKEN))
        page, faults = await open_page(browser, n1.base)
        message = page.locator("#message")
        await page.get_by_label("Token").fill("wrong")
        await press(page, "Sign in")
        await expect(page.locator("#sign-in")).to_contain_text("does not accept")
        await expect(page.locator("#data")).to_be_hidden()
        await page.get_by_label("Token").fill(TOKEN)
        await press(page, "Sign in")
        await expect(page.get_by_text("There are no pools yet")).to_be_visible()

        await page.get_by_label("Id", exact=True).fill(MARKUP)
        await press(page, "Save pool")
        await expect(message).to_contain_text(f"Cannot save {MARKUP}")
        await page.get_by_label("Id", exact=True).fill("gpu")
        await page.get_by_label("Labels").fill(f"note={MARKUP}, floor=2")
        await press(page, "Save pool")
        gpu = page.locator("#pools tr", has_text="gpu")
        await expect(gpu).to_contain_text(f"note={MARKUP}")

        # The service rejects markup in an id, and the page does not rely on that.
        async def add_markup(route):
            response = await route.fetch()
            await route.fulfill(response=response, body=(await response.text()).replace('"disk"', f'"{MARKUP}"'))

        await page.route("**/page/state?*", add_markup)
        await n1.pool("disk")
        await expect(page.locator("#pools span.id")).to_have_text([MARKUP, "gpu"])
        await expect(page.locator("#latest .id").first).to_have_text(MARKUP)

        await page.get_by_label("Units to reserve").fill("5")
        await press(page, "Reserve gpu")
        await expect(gpu).to_contain_text("3 of 8")
        await expect(gpu.get_by_role("button")).to_be_focused()
        await press(page, "Reserve gpu")
        await expect(message).to_contain_text("Cannot reserve 5 units of gpu")
        for scheme, size in (("dark", PHONE), ("light", LAPTOP)):
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size(size)
            assert await page.evaluate(LAYOUT_FAULTS) == []
        await page.unroute_all(behavior="wait")

        # n2 joins after the page has loaded. Then n1 executes a command, but its reply is lost.
        n2 = await second.enter_async_context(serving(nodes[1], token=TOKEN))
        await expect(page.locator("#nodes li", has_text="n2")).to_contain_text("view lag ≤")

        async def lose_reply(route):
            assert (await route.fetch()).ok
            await route.abort()

        await page.route(f"{n1.base}/rpc/reserve", lose_reply)
        await page.get_by_label("Units to reserve").fill("1")
        await press(page, "Reserve gpu")
        await expect(page.locator("#held .id")).to_have_text(["5 units of gpu", "1 unit of gpu"])
        assert (await n2.get("/rpc/pools/gpu")).body["reserved"] == 6

        await first.aclose()
        await press(page, "Release 5 units of gpu")
        await expect(gpu).to_contain_text("7 of 8")
        await expect(page.locator("#connection")).to_have_text("Live from n2")

        await second.aclose()
        await expect(page.get_by_role("alert")).to_contain_text("The numbers are from")
        await expect(page.locator("#connection")).to_have_text("Disconnected")
        assert faults == []


async def test_the_page_goes_on_when_its_node_is_killed_during_the_replay(tmp_path):
    port = three_free_ports()
    environment = {"ACTORKIT_OPERATIONS": "127.0.0.1:0"}
    async with AsyncExitStack() as stack:

        async def start(*arguments):
            process = await spawn(*arguments, cwd=tmp_path, env=environment)
            stack.push_async_callback(process.communicate)
            stack.callback(lambda: process.returncode is None and process.terminate())
            return process

        demo = await start("--base-http", str(port))
        terminal = (await demo.stderr.readuntil(b"/console\n")).decode()
        for _ in range(3):
            assert b" serves " in await demo.stdout.readline()
        browser = await stack.enter_async_context(chromium())
        page, faults = await open_page(browser, re.match(r"Open (\S+)", terminal)[1])
        await expect(page.locator("#nodes .badge")).to_have_text(["up"] * 3)
        command = shlex.split(await page.locator("#replay").inner_text())[2:]
        assert shlex.join(command) in terminal
        await start(*command)

        async def events():
            return int((await page.locator("#total-events").inner_text()).replace(",", ""))

        async def more_events(count):
            goal = await events() + count

            async def is_reached():
                return await events() >= goal

            await until(is_reached, within_s=120)

        is_for_readme = "CONSOLE_SCREENSHOTS" in os.environ
        await more_events(15_000 if is_for_readme else 1_000)
        while "n1" not in await page.locator("#pools .owner").all_inner_texts():
            first_row = await page.locator("#pools span.id").first.inner_text()
            await press(page, "Next")
            await expect(page.locator("#pools span.id").first).not_to_have_text(first_row)
        os.kill(int(re.search(r"kill -9 (\d+) \(n1\)", terminal)[1]), signal.SIGKILL)

        await expect(page.locator("#nodes .badge")).to_have_text(["gone", "up", "up"])
        await expect(page.get_by_text("moved from n1").first).to_be_visible()
        await expect(page.locator("#pools .owner")).to_have_text([re.compile("n[23]")] * 10)
        await more_events(5_000 if is_for_readme else 100)
        await expect(page.locator("#connection")).to_have_text(re.compile("Live from n[23]"))
        await page.set_viewport_size({"width": 1280, "height": 812})
        await page.evaluate("document.activeElement.blur()")
        await page.screenshot(path=screenshots(tmp_path) / "demo.png")

        assert faults == []
        await page.get_by_role("link", name="Open the console").click()
        await expect(page.get_by_role("heading", name="Overview")).to_be_visible()
        rest = await demo.stderr.readuntil(b"n1 exited")
        assert b'"level": "info"' not in rest
