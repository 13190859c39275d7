"""A retry of dead letters stays on its page, which then shows the result."""

import pytest
from playwright.async_api import expect

from actorkit._node.console.rendering import url
from tests.node.console.bank import ConAccount
from tests.node.console.desk import open_desk
from tests.node.console.kit import LAYOUT_FAULTS, chromium, open_page
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def rejected_ids(system, *names):
    """Have each account reject a message, and return the ids of the dead letters."""
    for name in names:
        await system.get(ConAccount, "shop").charge(name, 5, "fee")

    async def are_rejected():
        return len(await system.store.read_rejected(after=0, limit=9)) == len(names)

    await until(are_rejected)
    return [each.id for each in await system.store.read_rejected(after=0, limit=9)]


async def test_a_retry_returns_to_the_same_page(tmp_path):
    async with open_desk(tmp_path) as desk:
        first, second = await rejected_ids(desk.system, "x", "y")
        place = {"after": first, "events_after": 7}
        listing = await desk.visitor.get(url("/dead-letters", **place))
        for name, value in place.items():
            assert f'name="{name}" value="{value}"' in listing.html
        answer = await desk.visitor.post("/dead-letters/messages", place | {"action": "retry", "letter": second})
        assert answer.headers["Location"] == url("/dead-letters", **place, done="retried")


@pytest.mark.slow
@pytest.mark.heavy
async def test_a_retry_that_fails_shows_up_without_a_reload_and_keeps_the_ticks(tmp_path):
    async with chromium() as browser, open_desk(tmp_path) as desk:
        first, _ = await rejected_ids(desk.system, "x", "y")
        page, faults = await open_page(browser)
        origin = desk.system.console_url
        await page.context.add_cookies(
            [{"name": k, "value": v, "url": origin} for k, v in desk.visitor.cookies.items()]
        )
        await page.goto(f"{origin}/dead-letters")
        ticked = page.get_by_role("checkbox").last
        label = await ticked.get_attribute("aria-label")
        await ticked.check()
        before = await page.locator("#messages time").evaluate_all("(all) => all.map((each) => each.dateTime)")
        await desk.visitor.post("/dead-letters/messages", {"action": "retry", "letter": first})
        await expect(page.locator("#messages time").last).not_to_have_attribute("datetime", before[-1])
        await expect(page.get_by_role("checkbox", checked=True)).to_have_attribute("aria-label", label)
        await expect(page.get_by_role("button", name="Select all")).to_be_visible()
        assert faults + await page.evaluate(LAYOUT_FAULTS) == []
