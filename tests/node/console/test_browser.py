"""Drives every page and action in Chromium, on three nodes of which one dies.

The steps share one cluster and change it, so they are one test: parallel workers would reorder separate tests.
"""

import json
import os
import re
from types import SimpleNamespace

import pytest
from playwright.async_api import expect

from actorkit import ActorSystem
from actorkit._node.console.rendering import url
from actorkit._util.terminal import printable
from actorkit.operations.access import operator_token
from tests.node.console.bank import HOSTILE, ConAccount, con_buggy, con_divide, con_order, con_queue
from tests.node.console.kit import (
    LAPTOP,
    LAYOUT_FAULTS,
    PHONE,
    chromium,
    fill,
    open_page,
    process,
    reaches,
    screenshots,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.short_lease]

SHOWN = printable(HOSTILE)
ACCOUNT, ORDER, BUGGY = (f"{type}/{HOSTILE}" for type in ("con-account", "con_order", "con_buggy"))
PAGES = {
    "overview": url(),
    "entities": url("/entities"),
    "entity": url("/entity", id="con-account/ann"),
    "entity-hostile": url("/entity", id=ACCOUNT),
    "what-if": url("/what-if", id="con-account/ann", edits='[{"op":"drop","version":2}]', op="change", at=1),
    "what-if-hostile": url("/what-if", id=ACCOUNT, op="change", at=1),
    "trace": url("/trace", of="req-1"),
    "trace-hostile": url("/trace", of=HOSTILE),
    "search": url("/search", q="<img"),
    "runs": url("/runs", phase=["held", "waiting"]),
    "run": url("/run", id="con_order/o-1"),
    "run-refused": url("/run", id="con_refused/r-1"),
    "run-hostile": url("/run", id=BUGGY),
    "run-action": url("/runs/action", action="terminate", phase="held"),
    "run-fork": url("/runs/action", action="fork", id=ORDER),
    "run-signal": url("/runs/action", action="signal", id=ORDER),
    "projections": url("/projections"),
    "schedules": url("/schedules"),
    "limits": url("/limits"),
    "limit": url("/limit", name="con-desk"),
    "dead-letters": url("/dead-letters"),
    "cluster": url("/cluster"),
    "missing": url("/entity", id=f"con-account/{'w' * 256}"),
    "sign-in": url("/sign-in"),
}


@pytest.fixture
async def bank(tmp_path_factory):
    """Three nodes with the sample data, a client, and a page that is signed in at the first node."""
    directory = tmp_path_factory.mktemp("bank")
    journal = f"sqlite:///{directory}/journal.db"

    def node(name):
        return process(directory / f"{name}.log", "-m", "tests.node.console.node", str(directory), name)

    async with (
        chromium() as browser,
        node("n1") as n1,
        node("n2") as n2,
        node("n3") as n3,
        ActorSystem(journal, client=True, operations="") as system,
    ):

        async def all_own_shards():
            return len({shard.owner for shard in await system.shards()} - {""}) == 3

        await until(all_own_shards)
        await fill(system, directory / "fix")
        page, faults = await open_page(browser)
        token = operator_token(system.store.secret)
        await page.goto(n1.origin + url("/sign-in"))
        await sign_in(page, token)
        nodes = {"n1": n1, "n2": n2, "n3": n3}
        yield SimpleNamespace(
            directory=directory,
            journal=journal,
            browser=browser,
            nodes=nodes,
            system=system,
            token=token,
            page=page,
            faults=faults,
            go=lambda path: page.goto(n1.origin + path),
        )


async def sign_in(page, token):
    await page.get_by_label("Your name").fill("Zoë")
    await page.get_by_label("Token").fill(token)
    await page.get_by_role("button", name="Sign in").click()
    await expect(page.get_by_role("button", name="Sign out")).to_be_visible()


async def reload_until(page, locator, count=1):
    async def is_there():
        await page.reload()
        return await locator.count() == count

    await until(is_there)


def logged_actions(node):
    lines = (json.loads(line) for line in node.log.read_text().splitlines() if line.startswith("{"))
    return [(line["who"], line["action"], line["targets"]) for line in lines if line["event"] == "console.action"]


async def every_page_is_readable_in_light_and_dark_on_a_laptop_and_a_phone(bank, page):
    directory = screenshots(bank.directory / "screenshots")
    await bank.go(PAGES["dead-letters"])
    await reload_until(page, page.get_by_text("Traceback of dead letter"))
    faults = []
    for name, path in PAGES.items():
        assert (await bank.go(path)).status == (404 if name == "missing" else 200), name
        if "hostile" in name:
            await expect(page.locator("main")).to_contain_text(SHOWN)
        for size, scheme in ((PHONE, "dark"), (LAPTOP, "light")):
            await page.set_viewport_size(size)
            await page.emulate_media(color_scheme=scheme)
            faults += [f"{name}, {scheme}: {fault}" for fault in await page.evaluate(LAYOUT_FAULTS)]
            if "CONSOLE_SCREENSHOTS" in os.environ:
                await page.screenshot(path=directory / f"{name}-{size['width']}.png", full_page=True)
    assert faults == []


async def the_keyboard_finds_an_entity_and_moves_through_its_versions(bank, page):
    await bank.go(url())
    await page.keyboard.press("/")
    await page.keyboard.type("ann")
    await page.keyboard.press("Enter")
    await page.get_by_role("link", name="ann", exact=True).press("Enter")
    state = page.locator("#state")
    await expect(state).to_contain_text("cents 120")
    await expect(page.get_by_role("region", name="Pending reminders")).to_contain_text("in 29 d")
    for _ in range(3):
        await page.get_by_role("slider").press("ArrowLeft")
    await expect(page).to_have_url(re.compile(r"version=1$"))
    await expect(state).to_contain_text("cents 100")
    await expect(page.locator("#events .selected")).to_contain_text("user clerk-7")
    await page.get_by_role("link", name="2 ConDeposited").click()
    await expect(page.get_by_role("slider")).to_have_value("2")
    await expect(page.locator("#events .selected .changes")).to_contain_text("cents was 100 → is 150")
    await page.reload()
    await expect(state).to_contain_text("cents 150")

    await page.get_by_label("Time in UTC").fill("2001-01-01T00:00")
    await page.get_by_role("button", name="Go to time").click()
    await expect(state).to_contain_text("Before the first event")


async def the_theme_switch_is_remembered(bank, page):
    await bank.go(url())
    await page.get_by_role("button", name="Switch between light and dark").click()
    await page.reload()
    await expect(page.locator("html")).to_have_css("color-scheme", "dark")
    await page.get_by_role("button", name="Switch between light and dark").click()
    await expect(page.locator("html")).to_have_css("color-scheme", "light")


async def what_if_edits_a_copy_of_an_entity_with_a_hostile_id(bank, page):
    await bank.go(url("/entities", type="con-account"))
    await page.get_by_role("link", name="<img").click()
    await page.get_by_role("link", name="What if…").click()
    await page.get_by_role("link", name="Change event 1").click()
    fields = page.get_by_label("Fields as JSON")
    assert json.loads(await fields.input_value()) == {"cents": 13, "note": HOSTILE}
    await fields.fill('{"cents": "many"}')
    await page.get_by_role("button", name="Replay").click()
    await expect(page.get_by_role("alert")).to_contain_text("$.cents")
    await fields.fill(json.dumps({"cents": 20, "note": HOSTILE}))
    await page.get_by_role("button", name="Replay").click()
    cents = page.locator("#differences").get_by_role("row").nth(1)
    await expect(cents).to_have_text("cents 13 20", use_inner_text=True)

    await page.get_by_role("link", name="Insert after event 1").click()
    await page.get_by_role("combobox").select_option("ConWithdrawn")
    await fields.fill((await fields.input_value()).replace("0", "15"))
    await page.get_by_role("button", name="Replay").click()
    await expect(cents).to_have_text("cents 13 5", use_inner_text=True)
    await page.get_by_role("link", name="Drop event 1").click()
    await expect(page.get_by_role("alert")).to_contain_text("overdrawn")
    assert await bank.system.get(ConAccount, HOSTILE).deposit(0, times=0) == 13


async def a_request_is_traced_from_the_search_box(bank, page):
    await bank.go(url())
    await page.get_by_role("searchbox").fill("req-1")
    await page.keyboard.press("Enter")
    await page.locator(".lineage li li").get_by_role("link", name="con-account/bob").click()
    await page.get_by_role("link", name="Trace").click()
    await expect(page.locator("#causes")).to_contain_text("con-account/ann pay")


async def one_run_is_signalled_cancelled_terminated_and_rewound(bank, page):
    system = bank.system

    async def open_form(run, action):
        await bank.go(url("/run", id=run))
        await page.get_by_role("link", name=f"{action}…").click()
        return page.get_by_role("button", name=f"{action} the run")

    button = await open_form(ORDER, "Signal")
    await button.click()
    await expect(page.get_by_role("alert")).to_contain_text("got null - at $.by")
    await page.get_by_role("button", name="Go back").click()
    await page.get_by_label("Value as JSON").fill('{"by": "Zoë"}')
    await button.click()
    assert await system.get(con_order, HOSTILE).result() == "Zoë"
    await expect(page.locator("#phase")).to_have_text("done")

    await (await open_form("con_order/o-1", "Cancel")).click()
    await expect(page.locator("[data-kind=compensation]")).to_contain_text("Compensates con-account/shop.withdraw#1")

    button = await open_form("con_order/o-2", "Terminate")
    await page.get_by_label("Reason").fill("fraud")
    await button.click()
    await expect(page.get_by_role("table")).to_contain_text("not compensated: con-account/shop.deposit")
    await page.get_by_role("link", name="con_order/o-2").click()
    await expect(page.locator("#phase")).to_have_text("terminated stuck")
    await expect(page.locator(".callout")).to_contain_text("fraud")

    (bank.directory / "fix").touch()
    await (await open_form("con_divide/d-1", "Rewind")).click()
    assert await system.get(con_divide, "d-1").result() == 5
    (bank.directory / "fix").unlink()
    await page.get_by_role("link", name="con_divide/d-1").click()
    await expect(page.locator(".dropped")).to_contain_text("con_rate")
    assert ("Zoë", "run.terminate", ["con_order/o-2"]) in logged_actions(bank.nodes["n1"])


async def a_bulk_action_touches_only_the_runs_that_it_showed(bank, page):
    system, fix = bank.system, bank.directory / "fix"
    await bank.go(url("/runs"))
    await page.get_by_role("combobox", name="Workflow").select_option("con_buggy")
    await page.get_by_role("checkbox", name="held").check()
    await page.get_by_role("button", name="Filter").click()
    await page.get_by_role("link", name="Terminate…").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("Terminate 3 runs?")
    late = system.get(con_buggy, "late")
    await late.start(str(fix), "late")
    await reaches(late, "held")
    await page.get_by_role("checkbox", name="con_buggy/b-2").uncheck()
    await page.get_by_role("button", name="Terminate the selected runs").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("2 runs terminated")
    phases = [(await system.get(con_buggy, id).status()).phase for id in ("b-1", HOSTILE, "b-2", "late")]
    assert phases == ["refused", "refused", "held", "held"]

    fix.touch()
    await bank.go(url())
    await page.get_by_role("link", name="2 con_buggy runs are held").click()
    await page.get_by_role("link", name="Retry…").click()
    await page.get_by_role("button", name="Retry the selected runs").click()
    assert [await system.get(con_buggy, id).result() for id in ("b-2", "late")] == ["fixed", "fixed"]

    await bank.go(url("/limits"))
    await page.get_by_role("link", name="con-desk").click()
    await expect(page.get_by_role("link", name="con_queue/")).to_have_count(2)
    await bank.go(url("/runs/action", action="signal", workflow="con_queue"))
    await page.get_by_role("textbox", name="Signal").fill("str")
    await page.get_by_label("Value as JSON").fill('"next"')
    await page.get_by_role("button", name="Signal the selected runs").click()
    assert [await system.get(con_queue, id).result() for id in ("q-1", "q-2")] == ["next", "next"]


async def dead_letters_are_retried_and_dropped(bank, page):
    poor = bank.system.get(ConAccount, "poor")
    await poor.deposit(8)
    await bank.go(url("/dead-letters"))
    messages, events = page.locator("#messages"), page.locator("form.events")
    await expect(messages).to_contain_text(f"not enough for {SHOWN}")
    await messages.get_by_role("button", name="Select all").click()
    await messages.get_by_role("button", name="Retry selected").click()
    await expect(messages).to_contain_text("No rejected messages")

    async def is_charged():
        return await poor.deposit(0, times=0) == 3

    await until(is_charged)
    await events.get_by_role("checkbox").check()
    page.once("dialog", lambda dialog: dialog.accept())
    await events.get_by_role("button", name="Drop selected").click()
    await expect(page.locator(".callout")).to_contain_text("are being dropped")
    await reload_until(page, events.get_by_text("No events wait"))


async def a_projection_and_a_schedule_are_paused_and_resumed(bank, page):
    await bank.go(url("/projections"))
    await page.get_by_role("button", name="Pause con_totals").click()
    await expect(page.get_by_role("row", name="con_totals")).to_contain_text("paused")
    await page.get_by_role("button", name="Resume con_totals").click()
    await expect(page.get_by_role("row", name="con_totals")).to_contain_text("running")

    await page.get_by_role("link", name="Schedules").click()
    row = page.get_by_role("row", name="con-yearly")
    await row.get_by_role("button", name="Pause").click()
    await expect(row).to_contain_text("paused")
    await row.get_by_role("button", name="Resume").click()
    await expect(row).to_contain_text("active")
    await page.wait_for_load_state()
    page.once("dialog", lambda dialog: dialog.accept())
    await row.get_by_role("button", name="Trigger").click()
    await expect(page.locator(".callout")).to_contain_text("An extra run was triggered")
    await reload_until(page, row.get_by_text("done"))


async def the_cluster_page_follows_a_death_and_a_drain(bank, page):
    await bank.go(url())
    await expect(page.get_by_role("img", name="Command latency")).to_be_visible()
    await page.get_by_role("link", name="Cluster").click()
    rows = {name: page.get_by_role("row").filter(has=page.get_by_role("rowheader", name=name)) for name in bank.nodes}
    await expect(rows["n3"]).to_contain_text("up")
    bank.nodes["n3"].process.kill()
    await expect(rows["n3"]).to_contain_text("lost")

    await rows["n2"].get_by_role("link", name="Drain").click()
    await page.get_by_role("button", name="Drain the node").click()
    await expect(page.locator(".callout")).to_contain_text("handing over its shards")
    assert await bank.nodes["n2"].process.wait() == 0
    await reload_until(page, rows["n1"].get_by_role("cell", name="16", exact=True).first)
    assert ("Zoë", "node.drain", ["n2"]) in logged_actions(bank.nodes["n1"])


async def a_console_of_its_own_acts_through_a_node_and_outlives_the_cluster(bank, _):
    system, node = bank.system, bank.nodes["n1"]
    await system.get(con_queue, "last").start("tenant")
    tables = f"sqlite:///{bank.directory}/tables.db"
    command = "-m", "_actorkit_main", "console", "--journal", bank.journal, "--database", tables
    async with process(bank.directory / "console.log", *command, "--listen", "127.0.0.1:0") as console:
        page, faults = await open_page(bank.browser)
        await page.goto(console.origin + url("/run", id="con_queue/last"))
        await sign_in(page, bank.token)
        await page.get_by_role("link", name="Cancel…").click()
        await page.get_by_role("button", name="Cancel the run").click()
        await reaches(system.get(con_queue, "last"), "refused")

        await bank.go(url("/cluster"))
        await bank.page.get_by_role("link", name="Drain n1").click()
        await bank.page.get_by_role("button", name="Drain the node").click()
        await expect(bank.page.get_by_role("heading", level=1)).to_have_text("n1 is leaving")
        assert await node.process.wait() == 0

        await page.goto(console.origin)
        await expect(page.get_by_role("link", name="No node is running")).to_be_visible()
        await page.goto(console.origin + url("/entity", id="con-account/ann"))
        await expect(page.locator("#state")).to_contain_text("cents 120")
        await page.goto(console.origin + url("/projections"))
        await expect(page.get_by_role("rowheader")).to_contain_text("con_totals")
        console.process.terminate()
        assert await console.process.wait() == 0
        await expect(page.locator("#offline")).to_contain_text("does not answer")
        assert [fault for fault in faults if fault != f"{console.origin}/"] == []


@pytest.mark.heavy
async def test_every_page_and_action_on_three_nodes(bank):
    for step in (
        every_page_is_readable_in_light_and_dark_on_a_laptop_and_a_phone,
        the_keyboard_finds_an_entity_and_moves_through_its_versions,
        the_theme_switch_is_remembered,
        what_if_edits_a_copy_of_an_entity_with_a_hostile_id,
        a_request_is_traced_from_the_search_box,
        one_run_is_signalled_cancelled_terminated_and_rewound,
        a_bulk_action_touches_only_the_runs_that_it_showed,
        dead_letters_are_retried_and_dropped,
        a_projection_and_a_schedule_are_paused_and_resumed,
        the_cluster_page_follows_a_death_and_a_drain,
        a_console_of_its_own_acts_through_a_node_and_outlives_the_cluster,
    ):
        await step(bank, bank.page)
        assert bank.faults == [], step.__name__
