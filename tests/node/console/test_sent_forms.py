"""In Chromium: Back warns that a form was already sent only if the form may have acted."""

import pytest
from playwright.async_api import expect

from tests.node.console.desk import open_desk
from tests.node.console.kit import chromium, open_page

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


async def test_a_rejected_form_does_not_count_as_sent(tmp_path):
    async def send_and_go_back(value, answer):
        await page.get_by_label("Value as JSON").fill(value)
        await page.get_by_role("button", name="Signal the run").click()
        await expect(page.locator("main")).to_contain_text(answer)
        await page.wait_for_load_state()
        await page.go_back()

    async with chromium() as browser, open_desk(tmp_path) as desk:
        run = await desk.start("o-1")
        # A paused run stays open after a signal, so Back finds the form again.
        await run.pause()
        page, faults = await open_page(browser)
        origin = desk.system.console_url
        await page.context.add_cookies(
            [{"name": k, "value": v, "url": origin} for k, v in desk.visitor.cookies.items()]
        )
        await page.goto(f"{origin}/runs/action?action=signal&id=desk_order/o-1")
        await send_and_go_back("{", "Nothing was changed")
        await expect(page.locator("#sent")).to_be_hidden()
        await send_and_go_back('{"by": "eve", "verdict": "deny"}', "1 pending")
        await expect(page.locator("#sent")).to_be_visible()
        await send_and_go_back("{", "Nothing was changed")
        await expect(page.locator("#sent")).to_be_visible()
        assert faults == []
