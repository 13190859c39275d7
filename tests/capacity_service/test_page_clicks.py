"""In Chromium: a click does what the visitor chose, and the page says what has happened."""

import re
import shlex

import pytest
from playwright.async_api import expect

from tests.capacity_service.browser import (
    DISCONNECT,
    LAPTOP,
    LOSE_REPLIES,
    NARROW,
    PHONE,
    TOKEN,
    centre,
    click,
    close_panel,
    offer,
    open_page,
    press,
    reserved,
    sell,
)
from tests.capacity_service.processes import spawn
from tests.capacity_service.service import serving, settings
from tests.node.console.kit import LAYOUT_FAULTS, chromium
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

POOLS = [f"pool-{number:02}" for number in range(10)]
OVERFLOWS = """() => [...document.querySelectorAll(".stats dd, #pools td, #latest li, label, input[type=number]")]
    .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.outerHTML)"""
SCREENS = pytest.mark.parametrize(
    "size", [pytest.param(LAPTOP, marks=pytest.mark.heavy), PHONE], ids=["laptop", "phone"]
)
COUNT_COMMANDS = """() => {
    window.commands = 0;
    window.tamper = (url, send, init) => { commands += init.method === "POST"; };
}"""
DELAY_REPLIES = """() => {
    const gate = Promise.withResolvers();
    window.deliver = gate.resolve;
    window.tamper = (url, send, init) => {
        if (init.method === "POST") return send().then((reply) => gate.promise.then(() => reply));
    };
}"""
CLICK_ALL = """() => {
    const buttons = document.querySelectorAll(":is(#pools, .rows) button");
    for (const button of buttons) button.click();
    return buttons.length;
}"""
EDGES = """([selector, side]) => [...document.querySelectorAll(selector)]
    .filter((each) => each.checkVisibility()).map((each) => each.getBoundingClientRect()[side])"""
COMMANDS = "#sell, #retry, #reservation button"


@pytest.mark.parametrize("size", [LAPTOP, PHONE], ids=["laptop", "phone"])
async def test_only_the_panel_sells_and_a_second_click_or_key_sends_nothing(tmp_path, size):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        for id in (*POOLS, "pool-10-" + "with-an-id-that-wraps-" * 5, *(f"room-{number}" for number in range(10))):
            await service.pool(id)
        page, faults = await open_page(browser, service.base, size, has_touch=True)
        panel = page.locator("#panel")

        # Next stays in place, however tall the rows are.
        await expect(page.locator("#range")).to_have_text("1 to 10 of 21")
        point = await centre(page.locator("#next"))
        for shown in ("11 to 20 of 21", "21 to 21 of 21"):
            await page.mouse.click(*point)
            await expect(page.locator("#range")).to_have_text(shown)
        await page.reload()

        # Another client adds a pool as the visitor taps. The panel names the pool that the tap has reached.
        await page.get_by_role("button", name="Choose pool-02").scroll_into_view_if_needed()
        point = await centre(page.get_by_role("button", name="Choose pool-02"))
        await service.pool("pool-01b")
        await expect(page.locator("#pools")).to_contain_text("pool-01b")
        await page.touchscreen.tap(*point)
        await expect(page.locator("#choice")).to_contain_text("1 unit of pool-0")
        await page.evaluate(COUNT_COMMANDS)
        await page.mouse.click(*point)
        await page.keyboard.press("Enter")
        assert await page.evaluate("commands") == 0
        await page.screenshot(path=tmp_path / "sale.png")
        await page.get_by_label("Units", exact=True).press("Enter")
        assert await page.evaluate("commands") == 0

        # The second click or key comes before the reply, and the third one after it.
        await offer(page, "pool-05")
        await expect(page.locator("#sell")).to_be_enabled()
        point = await centre(page.locator("#sell"))
        await page.mouse.dblclick(*point)
        await expect(page.locator("#message")).to_contain_text("Reserved 1 unit of pool-05")
        await page.mouse.click(*point)
        await offer(page, "pool-06", hold_s=600)
        await press(page, "Hold")
        await page.keyboard.press("Enter")
        await expect(panel.get_by_role("timer")).to_be_visible()
        await page.keyboard.press("Enter")
        await page.mouse.click(*point)
        assert await page.evaluate("commands") == 2
        await page.screenshot(path=tmp_path / "hold.png")
        assert await page.evaluate(LAYOUT_FAULTS) == []

        # Back closes the panel, and Close leaves no step behind.
        await page.go_back()
        await expect(panel).to_be_hidden()
        await expect(page.locator("#open li")).to_be_in_viewport(ratio=0.99)
        await page.screenshot(path=tmp_path / "lists.png")
        assert await page.evaluate(LAYOUT_FAULTS) == []
        assert await page.evaluate("navigation.currentEntry.index") == 0

        assert await page.evaluate(CLICK_ALL) == 22
        assert await page.evaluate("commands") == 2
        assert await reserved(service, *POOLS) == [0, 0, 0, 0, 0, 1, 1, 0, 0, 0]
        assert faults == []


async def test_no_command_of_the_panel_is_where_a_list_has_a_button_at_any_width(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu")
        page, faults = await open_page(browser, service.base)
        await sell(page, "gpu")
        await sell(page, "gpu", 2, hold_s=600)
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/reserve")
        await offer(page, "gpu", 3)
        await click(page, "Reserve")
        await expect(page.locator("#retry")).to_be_visible()
        await close_panel(page)
        for name in ("Choose gpu", "Open the request to reserve 3 units of gpu", "Open 2 units of gpu"):
            await click(page, name)
            for width in (320, 390, 760, 761, 1200, 1201, 2560):
                await page.set_viewport_size({"width": width, "height": 720})
                commands = await page.evaluate(EDGES, [COMMANDS, "right"])
                openers = await page.evaluate(EDGES, [".choose, .rows button", "left"])
                assert len(openers) == 4
                assert max(commands) < min(openers), (name, width)
            await close_panel(page)
        assert faults == []


@SCREENS
async def test_a_hold_is_extended_by_its_own_field_and_its_buttons_keep_their_places(tmp_path, size):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu")
        page, faults = await open_page(browser, service.base, size)
        panel = page.locator("#panel")
        row = await sell(page, "gpu", hold_s=600)
        await page.get_by_label("more seconds").fill("3000")
        await click(page, "Extend")
        await expect(panel.get_by_role("timer")).to_contain_text("3,")
        confirm = await centre(page.locator("#confirm"))
        release = await centre(page.locator("#release"))
        await service.post("change", {"reservation_id": await row.locator(".reference").inner_text(), "hold_s": 1})
        await expect(row.locator(".badge")).to_have_text("expired")
        assert await centre(page.get_by_role("button", name="Dismiss")) == release
        await page.evaluate(COUNT_COMMANDS)
        await page.mouse.click(*confirm)
        await page.mouse.click(*release)
        await expect(row).to_have_count(0)
        assert await page.evaluate("commands") == 0
        assert faults == []


@SCREENS
async def test_the_panel_never_shows_old_numbers_as_live(tmp_path, size):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.post("pools", {"pool_id": "hotel", "slots": {"2030-08-01": 2}})
        page, faults = await open_page(browser, service.base, size)
        slots = page.locator("#slots")
        await click(page, "Choose hotel")
        await slots.get_by_role("button").click()

        # The node answers, and the pool's owner does not.
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/pools/")
        await service.reserve("hotel", 1, slots=["2030-08-01"])
        await expect(page.locator("#choice")).to_contain_text("may be old")
        await expect(slots).not_to_have_css("filter", "none")
        await expect(page.locator("#sell")).to_be_disabled()
        await page.evaluate("window.tamper = null")
        await expect(slots).to_contain_text("1 of 2")
        await expect(slots).to_have_css("filter", "none")

        await page.evaluate(DISCONNECT)
        await expect(page.locator("#panel").get_by_text("Disconnected")).to_be_in_viewport()
        await expect(slots).not_to_have_css("filter", "none")
        await page.screenshot(path=tmp_path / "disconnected.png")
        assert faults == []


async def test_a_slow_reply_loses_nothing_that_was_entered_meanwhile(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu")
        page, faults = await open_page(browser, service.base)
        await page.evaluate(DELAY_REPLIES)
        await offer(page, "gpu")
        await click(page, "Reserve")
        await offer(page, "gpu", 3, hold_s=600)
        await page.evaluate("deliver()")
        await expect(page.locator("#message")).to_contain_text("Reserved 1 unit")
        await expect(page.locator("#choice")).to_have_text("3 units of gpu")
        await expect(page.locator("#sell")).to_have_text("Hold")
        await close_panel(page)

        async def is_saved():
            typed = await page.get_by_label("Region (optional)").input_value()
            return (await service.get("/rpc/pools/gpu")).body["region"] == typed

        await page.evaluate(DELAY_REPLIES)
        await page.get_by_label("Id", exact=True).fill("gpu")
        for region in "north", "south":
            await page.get_by_label("Region (optional)").fill(region)
            await press(page, "Save pool")
            await until(is_saved)
        assert faults == []


async def test_the_form_keeps_what_was_typed_and_changes_nothing_else(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("disk", 8, labels={"kind": "ssd, fast"}, region="north")
        page, faults = await open_page(browser, service.base)
        message = page.locator("#message")

        async def save(**fields):
            await message.evaluate("message => message.click()")
            for name, text in fields.items():
                await page.locator(f"#create [name={name}]").fill(text)
            await press(page, "Save pool")

        async def saved(**fields):
            await save(**fields)
            await expect(message).to_contain_text(re.compile("has a capacity of|Saved"))
            return (await service.get(f"/rpc/pools/{fields.get('pool', 'disk')}")).body

        # The service rejects slots for disk, and the visitor corrects the id.
        await save(pool="disk", slots="hour-1 to hour-3", labels="kind=gpu", region="south")
        await expect(message).to_contain_text("Cannot save")
        gpu = await saved(pool="gpu")
        assert gpu.items() >= {"capacity": 24, "labels": {"kind": "gpu"}, "region": "south"}.items()
        disk = await saved(pool="disk", capacity="9")
        assert disk.items() >= {"capacity": 9, "labels": {"kind": "ssd, fast"}, "region": "north"}.items()

        # Another client restocks while the visitor removes the labels.
        await press(page, "Edit disk")
        await expect(page.get_by_label("Labels")).to_have_value("kind=ssd, fast")
        await service.pool("disk", 20)
        assert (await saved(labels="")).items() >= {"capacity": 20, "labels": {}, "region": "north"}.items()

        await service.reserve("disk", 5)
        await saved(pool="disk", capacity="3")
        await expect(message).to_contain_text("5 units reserved, which is more than its capacity")
        await service.pool("disk", closed=True)
        await saved(pool="disk", capacity="30")
        await expect(message).to_contain_text("is closed")

        for name, text, advice in (
            ("labels", "fast", "kind=gpu"),
            ("labels", "a b=c", "name"),
            ("pool", "a b", "spaces"),
        ):
            await save(**{"pool": "disk", name: text})
            field = page.locator(f"#create [name={name}]")
            assert advice in await field.evaluate("field => field.validationMessage")

        # The largest numbers fit.
        await saved(pool="big", labels="", capacity="1000000000")
        for id in POOLS:
            await service.pool(id, 1_000_000_000)
        await expect(page.locator("#total-remaining")).to_have_text("11,000,000,024")
        await offer(page, "big", 1_000_000, hold_s=2_592_000)
        for size in (LAPTOP, PHONE, NARROW):
            await page.set_viewport_size(size)
            await page.screenshot(path=tmp_path / f"large-{size['width']}.png", full_page=True)
            assert await page.evaluate(OVERFLOWS) == []
            assert await page.evaluate(LAYOUT_FAULTS) == []
            assert (await page.locator("#total-remaining").bounding_box())["height"] < 40
        assert faults == []


async def test_each_role_sees_its_buttons_and_the_links_work_with_tokens(tmp_path):
    (tmp_path / "my tokens").write_text(f"search read\nshop sell\n{TOKEN}\n")
    node = settings(tmp_path, http_tokens=tmp_path / "my tokens")
    async with chromium() as browser, serving(node, token=TOKEN) as service:
        await service.pool("gpu")
        page, faults = await open_page(browser, service.base)
        for token, buttons in (
            ("search", ["Previous", "Next", "Choose"]),
            ("shop", ["Previous", "Next", "Choose", "Look up"]),
        ):
            await page.get_by_label("Token").fill(token)
            await press(page, "Sign in")
            await expect(page.locator("#pools")).to_contain_text("10 of 10")
            await expect(page.locator("main").get_by_role("button")).to_have_text(buttons)
            async with page.expect_popup() as opened:
                await page.get_by_role("link", name="API").click()
            tab = await opened.value
            await expect(tab.locator("body")).to_contain_text("list_reservations")
            await tab.close()
            if token == "shop":
                await sell(page, "gpu")
            else:
                await click(page, "Choose gpu")
                await expect(page.get_by_role("dialog").get_by_role("button")).to_have_text(["Close"])
            await close_panel(page)
            await press(page, "Sign out")
            await expect(page.locator("#data")).to_be_hidden()
            assert not re.search(f"{token}|gpu", await page.evaluate("JSON.stringify(sessionStorage)"))

        await page.get_by_label("Token").fill(TOKEN)
        await press(page, "Sign in")
        await expect(page.locator("#replay")).to_be_visible()
        command = shlex.split(await page.locator("#replay").inner_text())
        replay = await spawn(*command[command.index("replay") :], "--limit", "3", cwd=tmp_path.parent)
        output, errors = await replay.communicate()
        assert b"0 differences" in output, errors
        assert faults == []


async def test_the_page_finds_pools_and_reservations_and_follows_them(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        for id in POOLS:
            await service.pool(id)
        await service.pool("seaside-hotel", region="Algarve")
        page, faults = await open_page(browser, service.base)
        message = page.locator("#message")
        await page.get_by_label("Search pools").fill("algar")
        await expect(page.locator("#pools tr")).to_have_text([re.compile("seaside-hotel.*Algarve")])
        await page.get_by_label("Search pools").fill("")
        await expect(page.locator("#range")).to_have_text("1 to 10 of 11")
        await press(page, "Next")
        await expect(page.locator("#range")).to_have_text("11 to 11 of 11")
        await service.pool("seaside-hotel", closed=True)
        await expect(page.locator("#range")).to_have_text("1 to 10 of 10")

        async def look_up(id):
            await page.get_by_label("Reservation id").fill(id)
            await press(page, "Look up")

        async def move(id, pool_id):
            return (await service.post("change", {"reservation_id": id, "pool_id": pool_id})).body["reservation_id"]

        for id, answer in (("ann", "full id"), ("pool-00~ann", "no reservation")):
            await look_up(id)
            await expect(message).to_contain_text(answer)
        await service.reserve("pool-00", 2, reservation_id="ann")
        await look_up(" pool-00~ann ")
        await expect(page.locator("#held .id")).to_have_text(["2 units of pool-00"])
        id = await move(await move("pool-00~ann", "pool-01"), "pool-02")
        await expect(page.locator("#held .reference")).to_have_text([id])
        await expect(page.locator("#held .id")).to_have_text(["2 units of pool-02"])

        # The page has not learned of a move and of a confirmation, and the visitor releases.
        row = await sell(page, "pool-05", hold_s=600)
        await close_panel(page)
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/reservations")
        await move(id, "pool-03")
        await press(page, "Open 2 units of pool-02")
        await press(page, "Release")
        await expect(message).to_contain_text("has moved")
        await close_panel(page)
        await service.post("confirm", {"reservation_id": await row.locator(".reference").inner_text()})
        await press(page, "Open 1 unit of pool-05")
        await press(page, "Release")
        await expect(message).to_contain_text("has been confirmed")
        await close_panel(page)
        assert await reserved(service, "pool-03", "pool-05") == [2, 1]
        await page.evaluate("window.tamper = null")
        await expect(page.locator("#held li")).to_have_count(2)
        await press(page, "Open 2 units of pool-03")
        await press(page, "Release")
        await expect(message).to_contain_text("Released 2 units of pool-03")
        await close_panel(page)
        await look_up("pool-00~ann")
        await expect(message).to_contain_text("is released")
        assert faults == []


async def test_the_time_that_is_left_is_true_after_a_lost_reply_and_while_disconnected(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu")
        await service.pool("disk")
        page, faults = await open_page(browser, service.base)
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/res")
        await offer(page, "gpu", hold_s=1)
        await press(page, "Hold")

        async def has_expired():
            return (await service.get("/rpc/pools/gpu")).body["version"] == 3

        await until(has_expired, within_s=60)
        await page.reload()
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/reservations")
        await press(page, "Open the request to hold 1 unit of gpu")
        await press(page, "Retry")
        await expect(page.locator("#message")).to_contain_text("already up")

        await sell(page, "disk", hold_s=50)
        timer = page.locator("#panel").get_by_role("timer")
        await page.evaluate(DISCONNECT)
        await expect(page.locator("#connection")).to_have_text("Disconnected")
        await expect(timer).not_to_have_text(await timer.inner_text())
        assert faults == []
