"""The page in Chromium. With ``CONSOLE_SCREENSHOTS=docs/images``, the last test renews the README's picture."""

import os
import re
import shlex
import signal
import sys
from contextlib import AsyncExitStack

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import expect

from tests.capacity_service.browser import (
    INSTRUMENTS,
    LAPTOP,
    LOSE_REPLIES,
    PHONE,
    TOKEN,
    click,
    close_panel,
    offer,
    open_page,
    press,
    sell,
)
from tests.capacity_service.ports import three_free_ports
from tests.capacity_service.processes import spawn
from tests.capacity_service.service import serving, settings
from tests.node.console.kit import LAYOUT_FAULTS, PATIENCE_S, chromium, screenshots
from tests.replication.kit import cli
from tests.support.haproxy import haproxy, reserved_port
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MARKUP = "<img src=x onerror=window.pwned=1>"
# The page names the interpreter by its full path, which does not belong in the README's picture.
SHORTEN_INTERPRETER = """path => { window.tamper = async (url, send) => {
    const response = await send();
    return new Response((await response.text()).replaceAll(path, ".venv/bin/python"), response);
}}"""
SHOW_DISK_AS_MARKUP = """markup => { window.tamper = async (url, send) => {
    const response = await send();
    return new Response((await response.text()).replaceAll('"disk"', `"${markup}"`), response);
}}"""
HANG = """start => { window.tamper = (url, send, { signal }) => {
    if (url.startsWith(start)) return new Promise((_, reject) => signal.addEventListener("abort", reject));
}}"""
BLOCK_STORAGE = """
Object.defineProperty(window, "sessionStorage", { get() { throw new DOMException("Denied", "SecurityError"); } });
"""
CLOCK_A_DAY_AHEAD = "{ const now = Date.now; Date.now = () => now() + 86_400_000; }"
COUNT_COMMANDS = """() => {
    window.keys = new Set();
    window.tamper = (url, send, init) => { if (init.method === "POST") keys.add(init.headers["Idempotency-Key"]); };
}"""
# A minute passes in a hidden tab, and the page's timers run before and after the visitor returns.
KEEP_INTERVALS = "window.intervals = []; window.setInterval = (call) => intervals.push(call);"
LEAVE_AND_RETURN = """() => {
    const show = (hidden) => {
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    };
    const look = () => {
        for (const call of intervals) call();
        return document.getElementById("connection").textContent + document.getElementById("offline").textContent;
    };
    const now = Date.now;
    show(true);
    Date.now = () => now() + 60_000;
    const whileHidden = look();
    show(false);
    return [whileHidden, look()];
}"""


async def test_a_visitor_signs_in_creates_reserves_and_releases_while_nodes_stop(tmp_path):
    (tmp_path / "tokens").write_text(TOKEN)
    port = three_free_ports()
    nodes = [
        settings(tmp_path, name=name, http=f"127.0.0.1:{port + number}", http_tokens=tmp_path / "tokens")
        for number, name in enumerate(("n1", "n2"))
    ]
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
        await expect(page.locator("#create input:invalid")).to_have_value(MARKUP)
        await page.get_by_label("Id", exact=True).fill("gpu")
        await page.get_by_label("Labels").fill(f"note={MARKUP}, floor=2")
        await press(page, "Save pool")
        gpu = page.locator("#pools tr", has_text="gpu")
        await expect(gpu).to_contain_text(f"note={MARKUP}")

        # The service rejects markup in an id, and the page does not rely on that.
        await page.evaluate(SHOW_DISK_AS_MARKUP, MARKUP)
        await n1.pool("disk")
        await expect(page.locator("#pools span.id")).to_have_text([MARKUP, "gpu"])
        await expect(page.locator("#latest .id").first).to_have_text(MARKUP)

        await sell(page, "gpu", 5)
        await expect(gpu).to_contain_text("3 of 8")
        await expect(message).to_contain_text("Reserved 5 units of gpu")
        await close_panel(page)
        await expect(gpu.get_by_role("button", name="Choose")).to_be_focused()
        await offer(page, "gpu", 5)
        await expect(page.locator("#choice")).to_have_text("This pool has 3 left.")
        for scheme, size in (("dark", PHONE), ("light", LAPTOP)):
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size(size)
            assert await page.evaluate(LAYOUT_FAULTS) == []

        # n2 joins after the page has loaded. Then n1 executes a command, but its reply is lost.
        n2 = await second.enter_async_context(serving(nodes[1], token=TOKEN))
        await expect(page.locator("#nodes li", has_text="n2")).to_contain_text("view lag ≤")
        await page.evaluate(LOSE_REPLIES, f"{n1.base}/rpc/reserve")
        await sell(page, "gpu")
        await close_panel(page)
        await expect(page.locator("#held .id")).to_have_text(["5 units of gpu", "1 unit of gpu"])
        assert (await n2.get("/rpc/pools/gpu")).body["reserved"] == 6

        # The node that the page reads from freezes.
        for frozen, other in ((n2, "n1"), (n1, "n2")):
            await page.evaluate(HANG, f"{frozen.base}/page/state")
            await expect(page.locator("#connection")).to_have_text(f"Live from {other}")
        await page.evaluate("window.tamper = null")

        await first.aclose()
        await expect(page.locator("#nodes .badge")).to_have_text(["gone", "up"])
        authorizations = []

        async def other_program(request):
            authorizations.append(request.headers.get("Authorization"))
            return web.json_response({})

        async with RawTestServer(other_program, port=port):
            await until(lambda: len(authorizations) >= 2, within_s=PATIENCE_S)
            await press(page, "Open 5 units of gpu")
            await press(page, "Release")
            await close_panel(page)
            await expect(gpu).to_contain_text("7 of 8")
            await expect(page.locator("#connection")).to_have_text("Live from n2")
            await expect(page.get_by_role("link", name="API")).to_have_attribute("href", f"{n2.base}/openapi.json")
        assert set(authorizations) == {None}

        await second.aclose()
        await expect(page.get_by_role("alert")).to_contain_text("The numbers are from")
        await expect(page.locator("#connection")).to_have_text("Disconnected")
        assert faults == []


@pytest.mark.heavy
async def test_the_page_works_behind_haproxy(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service, AsyncExitStack() as stack:
        await service.pool("gpu", 8)
        ports = dict.fromkeys((8080, 8081, 8082), int(service.base.rpartition(":")[2]))
        ports[8001] = reserved_port(stack)
        url = await stack.enter_async_context(haproxy(tmp_path, "capacity_service", ports))
        page, faults = await open_page(browser, url)
        await sell(page, "gpu")
        await expect(page.locator("#pools")).to_contain_text("7 of 8")
        assert faults == []


async def test_repeated_clicks_and_a_reload_reserve_once_and_the_list_follows_the_service(tmp_path):
    node = settings(tmp_path, http=f"127.0.0.1:{three_free_ports()}")
    async with chromium() as browser:
        async with serving(node) as service:
            await service.pool("gpu", 8)
            page, faults = await open_page(browser, service.base)
            held = page.locator("#held .id")
            await sell(page, "gpu")

            # The replies are lost. The visitor clicks again, reloads, and retries.
            await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/reserve")
            await offer(page, "gpu", 3)
            await expect(page.locator("#sell")).to_be_enabled()
            await page.locator("#sell").evaluate("button => { button.click(); button.click(); }")
            await expect(page.locator("#pools")).to_contain_text("4 of 8")
            await page.reload()
            await expect(page.locator("#undecided li")).to_have_text([re.compile("reserve 3 units of gpu")])
            await press(page, "Open the request to reserve 3 units of gpu")
            await press(page, "Retry")
            await expect(held).to_have_text(["1 unit of gpu", "3 units of gpu"])
            await expect(page.locator("#undecided li")).to_have_count(0)
            assert (await service.get("/rpc/pools/gpu")).body["reserved"] == 4

            # Another client releases.
            for each in await page.evaluate("JSON.parse(sessionStorage.held)"):
                await service.release(each["reservation_id"], quantity=1)
            await expect(held).to_have_text(["2 units of gpu"])

        async with serving(settings(tmp_path, http=node.http, journal=f"sqlite:///{tmp_path}/empty.db")):
            await expect(page.get_by_text("There are no pools yet")).to_be_visible()
            await expect(held).to_have_count(0)
        assert faults == []


@pytest.mark.heavy
async def test_a_visitor_with_a_wrong_clock_holds_confirms_and_sees_a_hold_run_out(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu", 12)
        page, faults = await open_page(browser, service.base)
        await page.add_init_script(CLOCK_A_DAY_AHEAD)
        message = page.locator("#message")

        paid = await sell(page, "gpu", 2, hold_s=600)
        await press(page, "Confirm")
        await expect(paid.locator(".badge")).to_have_text("confirmed")
        await expect(paid.get_by_role("timer")).to_be_hidden()
        waiting = await sell(page, "gpu", 3, hold_s=600)

        abandoned = await sell(page, "gpu", 4, hold_s=1)
        await expect(abandoned.locator(".badge")).to_have_text("expired")
        await expect(message).to_contain_text("4 units of gpu has expired")
        await expect(page.locator("#reservation").get_by_role("button")).to_have_text(["Dismiss"])
        await expect(page.locator("#pools")).to_contain_text("7 of 12")

        # Neither a rejected hold nor a reload restarts a countdown. Another client has been faster.
        await offer(page, "gpu", 7, hold_s=600)
        await service.reserve("gpu", 1, reservation_id="faster")
        await page.locator("#sale").evaluate("form => form.requestSubmit()")
        await expect(message).to_contain_text("Cannot hold 7 units")
        await service.release("gpu~faster")
        await page.reload()
        await expect(waiting).to_be_visible()
        assert 300 < int((await waiting.get_by_role("timer").inner_text()).split()[0]) < 600
        for scheme, size in (("dark", PHONE), ("light", LAPTOP)):
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size(size)
            await page.screenshot(path=tmp_path / f"holds-{scheme}.png", full_page=True)
            assert await page.evaluate(LAYOUT_FAULTS) == []
        await press(page, "Open 4 units of gpu")
        await press(page, "Dismiss")
        await expect(abandoned).to_have_count(0)

        # Another client confirms.
        reservation_id = await page.evaluate("JSON.parse(sessionStorage.held)[1].reservation_id")
        await service.post("confirm", {"reservation_id": reservation_id})
        await expect(waiting.locator(".badge")).to_have_text("confirmed")

        # The page has not learned of an expiry, and the visitor confirms too late.
        await page.evaluate(LOSE_REPLIES, f"{service.base}/rpc/reservations")
        late = await sell(page, "gpu", 5, hold_s=1)
        await expect(late.get_by_role("timer")).to_have_text("0 s left")
        await press(page, "Confirm")
        await expect(message).to_contain_text("Cannot confirm")
        await expect(page.locator("#pools")).to_contain_text("7 of 12")
        assert faults == []


@pytest.mark.heavy
@pytest.mark.parametrize("size", [LAPTOP, PHONE], ids=["laptop", "phone"])
async def test_a_visitor_holds_extends_and_confirms_among_pools_with_real_names(tmp_path, size):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        for day in range(1, 11):
            dates = {"starts_at": f"2030-08-{day:02}T15:00:00Z", "ends_at": f"2030-08-{day + 1:02}T11:00:00Z"}
            await service.pool(f"seaside-hotel:double:2030-08-{day:02}", 12, **dates)
        page, faults = await open_page(browser, service.base)
        await page.set_viewport_size(size)
        ids = page.locator("#pools span.id")
        await expect(ids).to_have_count(10)
        assert await ids.evaluate_all("ids => ids.map((id) => id.getClientRects().length)") == [1] * 10
        await expect(page.locator("#pools .dates").first).to_have_text("2030-08-01 15:00 to 2030-08-02 11:00 UTC")
        for day in (1, 2, 10):
            name = f"seaside-hotel:double:2030-08-{day:02}"
            row = await sell(page, name, hold_s=600)
            await close_panel(page)
            await expect(page.get_by_role("button", name=f"Open 1 unit of {name}")).to_be_in_viewport(ratio=0.99)
            await page.screenshot(path=tmp_path / f"hold-{day}.png")
        assert await page.evaluate(LAYOUT_FAULTS) == []

        await click(page, f"Open 1 unit of {name}")
        await page.get_by_label("more seconds").fill("600")
        await click(page, "Extend")
        await expect(row.get_by_role("timer")).to_contain_text("1,1")
        await click(page, "Confirm")
        await expect(row.locator(".badge")).to_have_text("confirmed")
        id = await row.locator(".reference").inner_text()
        assert (await service.get(f"/rpc/reservations/{id}")).body["confirmed"]
        assert faults == []


@pytest.mark.heavy
async def test_blocked_storage_a_password_in_the_address_a_held_key_and_a_hidden_tab(tmp_path):
    async with chromium() as browser, serving(settings(tmp_path)) as service:
        await service.pool("gpu", 8)
        page = await browser.new_page()
        page.set_default_timeout(PATIENCE_S * 1000)
        await page.add_init_script(INSTRUMENTS + BLOCK_STORAGE + KEEP_INTERVALS)
        await page.goto(service.base.replace("//", "//kiosk:password@"))
        await expect(page.locator("#connection")).to_have_text("Live from n1")
        await expect(page.locator("#replay")).to_have_text(f"actorkit demo replay --url {service.base}")

        await sell(page, "gpu", hold_s=600)
        await page.evaluate(COUNT_COMMANDS)
        extend = page.get_by_role("button", name="Extend")
        await extend.focus()
        await page.keyboard.down("Enter")
        await expect(page.locator("#message")).to_contain_text(re.compile("for 6[1-6]. seconds"))
        await page.keyboard.down("Enter")
        await page.keyboard.up("Enter")
        await extend.dispatch_event("click", {"detail": 3})
        assert await page.evaluate("keys.size") == 1

        assert await page.evaluate(LEAVE_AND_RETURN) == ["Paused", "Paused"]
        await expect(page.locator("#connection")).to_have_text("Live from n1")


@pytest.mark.heavy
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
            await demo.stdout.readuntil(b" serves ")
        browser = await stack.enter_async_context(chromium())
        page, faults = await open_page(browser, re.search(r"Open (\S+)", terminal)[1])
        await expect(page.locator("#nodes .badge")).to_have_text(["up"] * 3)
        command = shlex.split(await page.locator("#replay").inner_text())
        assert shlex.join(command) in terminal
        await start(*command[command.index("replay") :])

        async def sales():
            """The replay creates all pools first. From the first sale on, the table's rows stay the same."""
            pools, events = await page.locator("#total-pools, #total-events").all_inner_texts()
            return int(events.replace(",", "")) - int(pools.replace(",", ""))

        async def more_sales(count):
            goal = await sales() + count

            async def is_reached():
                return await sales() >= goal

            await until(is_reached, within_s=120)

        is_for_readme = "CONSOLE_SCREENSHOTS" in os.environ
        await more_sales(15_000 if is_for_readme else 100)
        await expect(page.locator("#pools .glance")).to_have_count(10)
        await expect(page.locator("#pools .owner").get_by_text("n1").first).to_be_visible()
        os.kill(int(re.search(r"kill -9 (\d+) \(n1\)", terminal)[1]), signal.SIGKILL)

        await expect(page.locator("#nodes .badge")).to_have_text(["gone", "up", "up"])
        await expect(page.get_by_text("moved from n1").first).to_be_visible()
        await expect(page.locator("#pools .owner")).to_have_text([re.compile("n[23]")] * 10)
        await more_sales(5_000 if is_for_readme else 100)
        await expect(page.locator("#connection")).to_have_text(re.compile("Live from n[23]"))
        await page.evaluate(SHORTEN_INTERPRETER, sys.executable)
        await expect(page.locator("#replay")).not_to_contain_text(sys.executable)
        await page.set_viewport_size({"width": 1280, "height": 814})
        await page.evaluate("document.activeElement.blur()")
        await page.screenshot(path=screenshots(tmp_path) / "demo.png")

        assert faults == []
        await page.get_by_role("link", name="Open the console").click()
        token = await cli("journal", "token", f"sqlite:///{tmp_path}/capacity.db")
        await page.get_by_label("Your name").fill("Ann")
        await page.get_by_label("Token").fill(token.stdout.strip())
        await page.get_by_role("button", name="Sign in").click()
        await expect(page.get_by_role("heading", name="Overview")).to_be_visible()
        rest = await demo.stderr.readuntil(b"n1 exited")
        assert b'"level": "info"' not in rest
        assert b" --log-level warning " in await demo.stderr.readline()
