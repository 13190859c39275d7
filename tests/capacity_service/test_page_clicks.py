"""In Chromium: a click does what the visitor chose, and the page says what has happened."""

import re
import shlex

import pytest
from playwright.async_api import expect

from tests.capacity_service.browser import LAPTOP, LOSE_REPLIES, PHONE, TOKEN, centre, click, open_page, press, reserved
from tests.capacity_service.processes import spawn
from tests.capacity_service.service import serving, settings
from tests.node.console.kit import LAYOUT_FAULTS, chromium
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

POOLS = [f"pool-{number:02}" for number in range(10)]
DISCONNECT = "() => { window.tamper = () => Promise.reject(new TypeError()); }"
OVERFLOWS = """() => [...document.querySelectorAll(".stats dd, #pools td, #latest li, input[type=number]")]
    .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.outerHTML)"""
PUT_BENEATH_MESSAGE = """button => {
    const [from, to] = [button, document.getElementById("message")].map((each) => each.getBoundingClientRect());
    scrollBy(0, from.y + from.height / 2 - to.y - to.height / 2);
}"""


async def hold(page, pool_id, seconds):
    await page.get_by_label("Seconds to hold").fill(str(seconds))
    await click(page, f"Hold {pool_id}")
    row = page.locator("#open li", has_text=pool_id)
    await expect(row).to_be_visible()
    return row


async def test_on_a_phone_no_tap_reaches_a_button_that_was_not_there(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        for id in POOLS:
            await service.pool(id)
        page, faults = await open_page(browser, service.base, PHONE, has_touch=True)
        message = page.locator("#message")

        # A tap closes the message. A second one was still meant for it.
        await click(page, "Reserve pool-05")
        await expect(message).to_contain_text("Reserved")
        beneath = page.get_by_role("button", name="Reserve pool-02")
        await beneath.evaluate(PUT_BENEATH_MESSAGE)
        point = await centre(beneath)
        await page.touchscreen.tap(*point)
        await expect(message).to_be_empty()
        await page.mouse.click(*point)
        await expect(message).to_contain_text("did nothing")

        # Another client closes a pool, and the next one takes its place.
        point = await centre(page.get_by_role("button", name="Reserve pool-06"))
        await service.pool("pool-06", closed=True)
        await expect(page.locator("#pools tr")).to_have_count(9)
        await message.click()
        await page.mouse.click(*point)
        await expect(message).to_contain_text("did nothing")
        assert await reserved(service, *POOLS) == [0, 0, 0, 0, 0, 1, 0, 0, 0, 0]

        # A moment later, the visitor has seen it.
        await page.evaluate("window.clockMs += 1000")
        await page.mouse.click(*point)
        await expect(message).to_contain_text("Reserved 1 unit of pool-07")

        # An open hold stays in sight, and its buttons stay in place.
        row = await hold(page, "pool-00", 600)
        confirm = row.get_by_role("button", name="Confirm")
        point = await centre(confirm)
        for id in ("pool-01", "pool-02"):
            await click(page, f"Reserve {id}")
            await expect(message).to_contain_text(f"Reserved 1 unit of {id}")
            await expect(row).to_be_in_viewport(ratio=0.99)
            assert await centre(confirm) == point
        await page.screenshot(path=tmp_path / "phone.png")
        assert await page.evaluate(LAYOUT_FAULTS) == []
        assert faults == []


@pytest.mark.parametrize("size", [pytest.param(LAPTOP, marks=pytest.mark.heavy), PHONE], ids=["laptop", "phone"])
async def test_a_hold_keeps_its_place_when_it_expires(tmp_path, size):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        for id in POOLS:
            await service.pool(id)
        page, faults = await open_page(browser, service.base, size)
        row = await hold(page, "pool-00", 600)
        extend = await centre(row.get_by_role("button", name="Extend"))
        release = await centre(row.get_by_role("button", name="Release"))
        await service.post("change", {"reservation_id": await row.locator(".reference").inner_text(), "hold_s": 1})
        await expect(row.locator(".badge")).to_have_text("expired")
        assert await centre(row.get_by_role("button", name="Dismiss")) == release
        await page.screenshot(path=tmp_path / "expired.png")
        await page.evaluate("window.clockMs += 1000")
        await page.mouse.click(*extend)
        await page.mouse.click(*release)
        await expect(page.locator("#holds")).to_be_hidden()
        await page.mouse.click(*release)
        assert await page.evaluate("sessionStorage.undecided") == "[]"
        assert await reserved(service, *POOLS) == [0] * 10
        assert faults == []


async def test_the_form_changes_only_what_was_entered_for_its_pool(tmp_path):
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
            await expect(message).to_contain_text("has a capacity of")
            return (await service.get(f"/rpc/pools/{await page.get_by_label('Id', exact=True).input_value()}")).body

        assert (await saved(pool="gpu", labels="kind=gpu", region="south"))["labels"] == {"kind": "gpu"}
        disk = await saved(pool="disk", capacity="9")
        assert disk.items() >= {"capacity": 9, "labels": {"kind": "ssd, fast"}, "region": "north"}.items()

        # Another client restocks while the visitor removes the labels.
        await press(page, "Edit disk")
        await expect(page.get_by_label("Labels")).to_have_value("kind=ssd, fast")
        await service.pool("disk", 20)
        assert (await saved(labels="")).items() >= {"capacity": 20, "labels": {}, "region": "north"}.items()

        await service.reserve("disk", 5)
        await saved(capacity="3")
        await expect(message).to_contain_text("5 units reserved, which is more than its capacity")
        await service.pool("disk", closed=True)
        await saved(capacity="30")
        await expect(message).to_contain_text("is closed")

        for name, text, advice in (
            ("labels", "fast", "kind=gpu"),
            ("labels", "a b=c", "name"),
            ("pool", "a b", "spaces"),
        ):
            await save(**{name: text})
            field = page.locator(f"#create [name={name}]")
            assert advice in await field.evaluate("field => field.validationMessage")

        # The largest numbers fit.
        await saved(pool="big", labels="", capacity="1000000000")
        for id in POOLS:
            await service.pool(id, 1_000_000_000)
        await page.get_by_label("Units to reserve").fill("1000000")
        await page.get_by_label("Seconds to hold").fill("2592000")
        await expect(page.locator("#total-remaining")).to_have_text("11,000,000,008")
        for size in (LAPTOP, PHONE):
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
            ("search", ["Previous", "Next"]),
            ("shop", ["Hold", "Reserve", "Previous", "Next", "Look up"]),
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
                await press(page, "Reserve gpu")
                await expect(page.locator("#held li")).to_have_count(1)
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
        row = await hold(page, "pool-05", 600)
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/reservations")
        await move(id, "pool-03")
        await press(page, "Release 2 units of pool-02")
        await expect(message).to_contain_text("has moved")
        await service.post("confirm", {"reservation_id": await row.locator(".reference").inner_text()})
        await row.get_by_role("button", name="Release").press("Enter")
        await expect(message).to_contain_text("has been confirmed")
        assert await reserved(service, "pool-03", "pool-05") == [2, 1]
        await page.evaluate("window.tamper = null")
        await expect(page.locator("#held li")).to_have_count(2)
        await press(page, "Release 2 units of pool-03")
        await expect(message).to_contain_text("Released 2 units of pool-03")
        await look_up("pool-00~ann")
        await expect(message).to_contain_text("is released")
        assert faults == []


async def test_the_time_that_is_left_is_true_after_a_lost_reply_and_while_disconnected(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu")
        await service.pool("disk")
        page, faults = await open_page(browser, service.base)
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/res")
        await page.get_by_label("Seconds to hold").fill("1")
        await press(page, "Hold gpu")

        async def has_expired():
            return (await service.get("/rpc/pools/gpu")).body["version"] == 3

        await until(has_expired, within_s=60)
        await page.reload()
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/reservations")
        await press(page, "Retry")
        await expect(page.locator("#message")).to_contain_text("already up")

        timer = (await hold(page, "disk", 50)).get_by_role("timer")
        await page.evaluate(DISCONNECT)
        await expect(page.locator("#connection")).to_have_text("Disconnected")
        await expect(timer).not_to_have_text(await timer.inner_text())
        assert faults == []
