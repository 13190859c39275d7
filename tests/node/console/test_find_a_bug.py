"""Follows docs/how-to/find-a-bug.md in Chromium. With ``CONSOLE_SCREENSHOTS=docs/images`` it renews the pictures."""

import re

import pytest
from playwright.async_api import expect

from tests.node.console.kit import PROJECT, chromium, open_page, process, screenshots
from tests.replication.kit import cli

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


async def rooms_add_up(page):
    state = await page.locator("#state .tree").inner_text()
    rooms, free, guests = (int(re.search(rf"{name}:? (\d+)", state)[1]) for name in ("rooms", "free", "guests"))
    return free + guests == rooms


async def test_the_console_alone_finds_the_planted_bug(tmp_path):
    directory, text = screenshots(tmp_path), (PROJECT / "docs/how-to/find-a-bug.md").read_text()
    taken = []

    async def take(name, height):
        taken.append(f"../images/{name}.png")
        await page.set_viewport_size({"width": 1280, "height": height})
        await page.evaluate("document.activeElement.blur(); scrollTo(0, 0)")
        await page.mouse.move(0, 0)
        await page.screenshot(path=directory / f"{name}.png")

    async def move_to(version):
        await page.get_by_role("slider").fill(str(version))
        await expect(page).to_have_url(re.compile(f"version={version}$"))

    async with chromium() as browser, process(tmp_path / "hotel.log", "-m", "examples.night_audit") as hotel:
        page, faults = await open_page(browser)
        journal = (await hotel.process.stdout.readline()).decode().split()[-1]
        await page.goto(f"{hotel.origin}/console")
        await page.get_by_label("Your name").fill("ann")
        await page.get_by_label("Token").fill((await cli("journal", "token", journal)).stdout)
        await page.get_by_role("button", name="Sign in").click()
        held = page.get_by_role("link", name="1 night_audit run is held")
        await expect(held).to_be_visible()
        await expect(page.get_by_role("img", name="Calls per second")).to_be_visible()
        await take("console-overview", 680)

        await held.click()
        await page.get_by_role("link", name="night_audit/2016-07-28").click()
        error = re.search(r"\d+ rooms are taken .* of 250", await page.locator(".callout").inner_text())[0]
        assert error in text
        await take("console-run", 560)

        await page.get_by_role("link", name="night/2016-07-28.count").click()
        good, bad = 1, int(await page.get_by_role("slider").input_value())
        assert not await rooms_add_up(page)
        while bad - good > 1:
            await move_to(middle := (good + bad) // 2)
            good, bad = (middle, bad) if await rooms_add_up(page) else (good, middle)
        await move_to(bad)
        event = page.locator("#events .selected")
        await expect(event).to_contain_text("RoomFreed")
        await expect(event.locator(".changes .path")).to_have_text(["free"])
        await expect(event).to_contain_text("caused by booking/7167")
        await take("console", 800)

        await event.get_by_role("link", name="What if it is dropped?").click()
        assert await rooms_add_up(page)
        await take("console-what-if", 600)

        await page.go_back()
        await event.get_by_role("link", name="release-7167").click()
        await expect(page.locator(".lineage > li > .command")).to_contain_text("booking/7167 no_show")
        nights = [f"night/2016-07-{day}" for day in (25, 26, 27, 28)]
        assert sorted(await page.locator(".lineage li li .id").all_inner_texts()) == nights
        await take("console-trace", 600)

        await page.get_by_role("link", name="booking/7167").click()
        await expect(page.locator("#state")).to_contain_text("nights 3")
        assert faults == []
    assert re.findall(r"!\[.*?\]\((.*?)\)", text) == taken
