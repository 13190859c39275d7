"""In Chromium: the page creates, shows and sells slots."""

from datetime import date, timedelta

import pytest
from playwright.async_api import expect

from tests.capacity_service.browser import LAPTOP, NARROW, PHONE, centre, click, close_panel, open_page, press
from tests.capacity_service.service import serving, settings
from tests.node.console.kit import LAYOUT_FAULTS, chromium

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NIGHTS = [str(date(2030, 1, 1) + timedelta(days)) for days in range(1000)]


async def taken(service, pool_id):
    slots = (await service.get(f"/rpc/pools/{pool_id}")).body["slots"]
    return {id: slot["reserved"] for id, slot in slots.items() if slot["reserved"]}


async def choose(page, *ids):
    for id in ids:
        await page.locator("#slots button").filter(has=page.get_by_text(id, exact=True)).click()


@pytest.mark.parametrize("size", [pytest.param(LAPTOP, marks=pytest.mark.heavy), PHONE], ids=["laptop", "phone"])
async def test_a_visitor_creates_a_thousand_slots_and_sells_ranges(tmp_path, size):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu")
        page, faults = await open_page(browser, service.base, size)
        message = page.locator("#message")
        choice = page.locator("#choice")
        await page.get_by_label("Id", exact=True).fill("hotel")
        await page.get_by_label("Capacity").first.fill("4")
        await page.get_by_label("Slots, each").fill(f"{NIGHTS[0]} to {NIGHTS[-1]}")
        await press(page, "Save pool")
        await expect(message).to_contain_text("Saved 1,000 slots")
        await service.reserve("hotel", 4, slots=NIGHTS[10:12])
        await service.reserve("hotel", 3, slots=NIGHTS[400:600])
        await expect(page.locator(".glance:visible")).to_contain_text(
            "1,000 slots from 2030-01-01 to 2032-09-26 · 2 sold out"
        )

        await click(page, "Choose hotel")
        await expect(page.locator("#sell")).to_be_disabled()
        await choose(page, NIGHTS[12], NIGHTS[8])
        await expect(choice).to_contain_text("2030-01-11 has 0 left")
        await expect(page.locator("#sell")).to_be_disabled()
        await choose(page, NIGHTS[2], NIGHTS[6])
        await page.get_by_label("Units", exact=True).fill("2")
        await page.get_by_label("Seconds to hold").fill("600")
        await expect(choice).to_have_text(f"2 units of hotel in 5 slots: {', '.join(NIGHTS[2:7])}")
        for scheme in ("dark", "light"):
            await page.emulate_media(color_scheme=scheme)
            await page.screenshot(path=tmp_path / f"panel-{scheme}.png")
            assert await page.evaluate(LAYOUT_FAULTS) == []
        await expect(page.locator("#sell")).to_be_in_viewport(ratio=0.99)
        await click(page, "Hold")
        await expect(page.locator("#open .id")).to_have_text("2 units of hotel (5 slots from 2030-01-03 to 2030-01-07)")
        await page.screenshot(path=tmp_path / "held.png")
        await click(page, "Confirm")
        await expect(page.locator("#held .badge")).to_have_text("confirmed")

        # The lists reach far slots without scrolling.
        await close_panel(page)
        await click(page, "Choose hotel")
        await page.get_by_label("First slot").select_option(NIGHTS[600])
        await page.get_by_label("Last slot").select_option(NIGHTS[999])
        await expect(choice).to_contain_text("up to 366")
        await page.get_by_label("First slot").select_option(NIGHTS[998])
        await expect(page.locator("#slots [aria-pressed=true]").first).to_be_in_viewport()
        await click(page, "Reserve")
        await expect(message).to_contain_text("Reserved 1 unit of hotel (2032-09-25, 2032-09-26)")
        before = dict.fromkeys(NIGHTS[10:12], 4) | dict.fromkeys(NIGHTS[400:600], 3)
        assert await taken(service, "hotel") == before | dict.fromkeys(NIGHTS[2:7], 2) | dict.fromkeys(NIGHTS[998:], 1)
        assert faults == []


@pytest.mark.parametrize("size", [pytest.param(LAPTOP, marks=pytest.mark.heavy), PHONE], ids=["laptop", "phone"])
async def test_a_stay_has_the_nights_that_the_visitor_chose_and_no_hole(tmp_path, size):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.post("pools", {"pool_id": "hotel", "slots": dict.fromkeys(NIGHTS[:90], 9)})
        page, faults = await open_page(browser, service.base, size, has_touch=True)
        message = page.locator("#message")
        choice = page.locator("#choice")

        # Edit takes a night out of the sale, and leaves the night that another client has changed meanwhile.
        await click(page, "Edit hotel")
        await expect(page.get_by_label("Slots, each")).to_have_value("2030-01-01 to 2030-03-31")
        await service.post("pools", {"pool_id": "hotel", "slots": {"2030-03-31": 5}})
        await page.get_by_label("Slots, each").fill("2030-01-01 to 2030-01-09, 2030-01-11 to 2030-03-31")
        await click(page, "Save pool")
        await expect(message).to_contain_text("Took 2030-01-10 out of the sale")
        await click(page, "Edit hotel")
        await expect(page.get_by_label("Slots, each")).to_have_value(
            "2030-01-01 to 2030-01-09=9, 2030-01-11 to 2030-03-30=9, 2030-03-31=5"
        )

        # The second tap on Choose lands in the panel, and then each end of the stay gets a double click.
        await page.get_by_role("button", name="Choose hotel").evaluate("each => each.scrollIntoView({block: 'center'})")
        point = await centre(page.get_by_role("button", name="Choose hotel"))
        await page.touchscreen.tap(*point)
        await expect(page.locator("#slots button")).to_have_count(89)
        await page.touchscreen.tap(*point)
        await choose(page, NIGHTS[40])
        for night in (NIGHTS[0], NIGHTS[4]):
            await page.get_by_role("button", name=night).dblclick()
        await choose(page, NIGHTS[4])
        await click(page, "Reserve")
        await expect(message).to_contain_text("5 slots from 2030-01-01 to 2030-01-05")
        assert await taken(service, "hotel") == dict.fromkeys(NIGHTS[:5], 1)
        await close_panel(page)

        await click(page, "Choose hotel")
        await choose(page, NIGHTS[7], NIGHTS[11])
        await expect(choice).to_contain_text("2030-01-10 is not on sale")
        await expect(page.locator("#sell")).to_be_disabled()

        separate = NIGHTS[20:28:2]
        await click(page, "Clear")
        await page.get_by_label("one by one").check()
        await choose(page, *separate[:3])
        await page.get_by_role("button", name=separate[3]).dblclick()
        await page.set_viewport_size(NARROW)
        await page.screenshot(path=tmp_path / "narrow.png")
        await click(page, "Reserve")
        for part in (message, page.locator("#reserved"), page.locator("#held .id").last):
            await expect(part).to_contain_text(", ".join(separate))
        await page.screenshot(path=tmp_path / "sold.png")
        await close_panel(page)  # The message does not cover the button.
        assert faults == []


async def test_a_choice_of_slots_stays_what_the_visitor_chose(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.post("pools", {"pool_id": "gpu", "slots": {"h10": 1, "h8": 1, "h11": 1}})
        page, faults = await open_page(browser, service.base)
        message = page.locator("#message")
        await press(page, "Choose gpu")
        await expect(page.locator("#slots span")).to_have_text(["h8", "h10", "h11"])
        await choose(page, "h8", "h11")
        await expect(page.locator("#choice")).to_contain_text("h9 is not on sale")
        await service.post("pools", {"pool_id": "gpu", "slots": {"h9": 1, "h11": None}})
        await expect(page.locator("#choice")).to_contain_text("h11 is not on sale")
        await service.post("pools", {"pool_id": "gpu", "slots": {"h11": 1}})
        await click(page, "Reserve")
        await expect(message).to_contain_text("Reserved")
        assert await taken(service, "gpu") == {"h8": 1, "h9": 1, "h10": 1, "h11": 1}
        await close_panel(page)

        for pool_id, first, missing, last in (
            ("a100", "a100-h9", "a100-h10", "a100-h11"),
            ("inn", "night-2032-02-28", "night-2032-02-29", "night-2032-03-01"),
        ):
            await service.post("pools", {"pool_id": pool_id, "slots": {first: 1, last: 1}})
            await press(page, f"Choose {pool_id}")
            await choose(page, first, last)
            await expect(page.locator("#choice")).to_contain_text(f"{missing} is not on sale")
            await close_panel(page)

        # A ticket type and its hall are no range.
        await page.get_by_label("Id", exact=True).fill("show")
        await page.get_by_label("Slots, each").fill("vip=2, stalls, hall=500")
        await press(page, "Save pool")
        await press(page, "Choose show")
        await expect(page.locator("#slots button")).to_have_text(["vip 2 of 2", "stalls 8 of 8", "hall 500 of 500"])
        await page.get_by_label("one by one").check()
        await choose(page, "hall", "vip")
        await click(page, "Reserve")
        await expect(message).to_contain_text("Reserved 1 unit of show (vip, hall)")

        await close_panel(page)
        await press(page, "Edit show")
        await expect(page.get_by_label("Slots, each")).to_have_value("vip=2, stalls=8, hall=500")
        await page.get_by_label("Slots, each").fill("vip=0, stalls=8, hall=500")
        await press(page, "Save pool")
        await expect(message).to_contain_text("vip has 1 unit reserved")
        await page.get_by_label("Id", exact=True).fill("show")
        for text, advice in (
            ("2030-02-30 to 2030-03-02=1", "dates that exist"),
            ("a=1, 1 to 1001=1", "1,000"),
            ("9 to 1=1", "before"),
        ):
            await page.get_by_label("Slots, each").fill(text)
            await press(page, "Save pool")
            assert advice in await page.get_by_label("Slots, each").evaluate("field => field.validationMessage")

        await press(page, "Fill in a hotel")
        await press(page, "Save pool")
        await expect(page.locator("#pools tr", has_text="seaside-hotel")).to_contain_text("60 slots")
        await page.get_by_label("Search pools").fill("stalls")
        await expect(page.locator("#pools span.id")).to_have_text(["show"])
        await press(page, "Choose show")
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("button", name="Choose show")).to_be_focused()
        assert faults == []


@pytest.mark.heavy
async def test_a_range_takes_the_slots_between_its_ends_in_time(tmp_path):
    as_added = {
        "months": ["aug-31", "sep-1", "oct-1"],
        "hours": ["11am", "1pm", "9pm"],
        "half-hours": ["0900", "0930", "1000"],
        "weeks": ["2030-08-03", "2030-08-10", "2030-08-17"],
        "days": ["31.08.2030", "01.09.2030", "02.09.2030"],
    }
    added_backwards = {"times": ["9:30", "10:00", "10:30"], "dates": ["2030-08-31", "2030-09-01", "2030-09-02"]}
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        for pool_id, ids in as_added.items():
            await service.post("pools", {"pool_id": pool_id, "slots": dict.fromkeys(ids, 1)})
        for pool_id, ids in added_backwards.items():
            await service.post("pools", {"pool_id": pool_id, "slots": dict.fromkeys(reversed(ids), 1)})
        page, faults = await open_page(browser, service.base)
        for pool_id, ids in (as_added | added_backwards).items():
            await press(page, f"Choose {pool_id}")
            await expect(page.locator("#slots span")).to_have_text(ids)
            await choose(page, ids[0], ids[1])
            await press(page, "Reserve")
            await expect(page.locator("#message")).to_contain_text(f"Reserved 1 unit of {pool_id}")
            assert await taken(service, pool_id) == dict.fromkeys(ids[:2], 1)
            await close_panel(page)
        assert faults == []
