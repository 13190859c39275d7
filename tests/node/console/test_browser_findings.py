"""In Chromium, on PostgreSQL: a rolling deploy of a table, old rejections, what-ifs, and the death of all nodes."""

import asyncio
import json
import math
import signal
from contextlib import AsyncExitStack, suppress

import pytest
from playwright.async_api import expect

from actorkit import ActorSystem, Rejected
from tests.cli.kit import command
from tests.node.console.bank import ConAccount, con_pack, con_queue
from tests.node.console.kit import chromium, open_page, reaches, screenshots
from tests.node.console.release import ConGauge, ConHall
from tests.node.console.site import Site
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(600), pytest.mark.short_lease]


async def start(site, name, release):
    await site.start(name, "tests.node.console.release", site.journal, site.database, name, release)


async def shows(site, path, text):
    async def is_shown():
        await site.go(path)
        return text in await site.page.locator("main").inner_text()

    await until(is_shown)


async def an_edited_handler_leaves_nothing_that_needs_attention(site, page):
    await site.system.get(ConAccount, "ann").deposit(13)
    await shows(site, "", "Projection con_totals has 1 dead letter")
    for name, others in ("n1", ["n2"]), ("n2", ["n1"]):
        site.nodes[name].process.terminate()
        await site.nodes[name].process.wait()
        await start(site, name, "fixed")
        await site.is_up(name, *others)
        await site.system.get(ConAccount, name).deposit(1)
        await site.sign_in("n1")
    await shows(site, "/projections", "replaced")
    await expect(page.get_by_role("row", name="con_totals version 2")).to_contain_text("readers see this")
    await expect(page.get_by_role("row", name="con_totals version 2")).to_contain_text("Built because")
    await expect(page.get_by_role("row", name="con_totals version 1").get_by_role("button")).to_have_count(0)
    await site.look("versions")
    await shows(site, "", "Nothing needs attention")
    await site.go("/dead-letters")
    await expect(page.locator("main")).to_contain_text("No events wait")
    await site.go("/cluster")
    await expect(page.get_by_role("region", name="Members").get_by_role("rowheader")).to_have_text(["n1", "n2"])


async def an_old_rejection_is_found_by_paging_and_by_its_time(site, page):
    hall, account = site.system.get(ConHall, "h"), site.system.get(ConAccount, "ann")
    await hall.sell("")
    for number, why in enumerate(["the customer", *["w" * 200] * 75]):
        with suppress(Rejected):
            await hall.sell.options(idempotency_key=f"k{number}")(why)
        with suppress(Rejected):
            await account.withdraw.options(idempotency_key=f"k{number}")(999, why)
    for name in "con-hall/h", "con-account/ann":
        await site.go("/entity", id=name)
        await site.look(f"rejections-of-{name.partition('/')[0]}")
        for _ in range(2):
            await expect(page.locator("main")).not_to_contain_text("the customer")
            await page.get_by_role("link", name="Earlier rejections").click()
            await page.wait_for_load_state()
        shown = await page.locator(".rejected", has_text="the customer").locator("time").inner_text()
        await site.go("/rejections" if name == "con-hall/h" else "/entity", id=name)
        await page.get_by_label("Time in UTC").fill(shown.replace(" ", "T").rstrip("0").removesuffix("."))
        await page.get_by_role("button", name="Go to time").click()
        await expect(page.locator(".rejected")).to_contain_text(["the customer"])
        await site.look(f"time-of-{name.partition('/')[0]}")


async def an_aborted_transaction_names_the_entity_that_rejected(site, page):
    bob, poor = (site.system.get(ConAccount, id) for id in ("bob", "poor"))
    with pytest.raises(Rejected):
        await site.system.atomically(bob.deposit(5), poor.withdraw(5, "a gift"), idempotency_key="t")
    await site.go("/entity", id="con-account/bob")
    await expect(page.locator(".rejected")).to_contain_text("aborted by con-account/poor: not enough for a gift")
    await expect(page.locator(".rejected")).to_contain_text("in transaction tx:")
    await site.look("aborted")
    await page.get_by_role("link", name="con-account/poor").click()
    await expect(page.locator(".rejected")).to_contain_text("rejected not enough for a gift")


async def a_what_if_keeps_a_long_text_and_an_infinite_number(site, page):
    for value in 1.0, math.inf:
        await site.system.get(ConGauge, "g").measure(value)
    await site.go("/what-if", id="con-gauge/g", op="change", at=2)
    fields = json.loads(await page.get_by_label("Fields as JSON").input_value())
    await page.get_by_label("Fields as JSON").fill(json.dumps(fields | {"note": "a b " * 1_900}))
    await page.get_by_role("button", name="Replay").click()
    await expect(page.locator("#differences .path")).to_have_text(["note"])
    await page.get_by_label("Drop event 1").click()
    await expect(page.get_by_label("Remove edit 2")).to_be_visible()
    await site.look("what-if-long")
    await page.get_by_label("Change event 2").click()
    assert len(await page.get_by_label("Fields as JSON").input_value()) > 7_500
    await page.get_by_label("Remove edit 1").click()
    await expect(page.get_by_role("link", name="Remove edit 1")).to_be_visible()


async def back_after_a_fork_says_that_the_form_was_sent(site, page):
    await site.system.get(con_pack, "p")("book")
    await site.go("/runs/action", action="fork", id="con_pack/p")
    await expect(page.locator("#sent")).to_be_hidden()
    await page.get_by_role("button", name="Fork the run").click()
    await expect(page.locator(".callout")).to_contain_text("new fork")
    await page.go_back()
    await expect(page.locator("#sent")).to_be_visible()
    await site.look("sent")


async def a_bulk_action_says_that_its_node_has_died(site, page):
    runs = [site.system.get(con_queue, f"q{number}") for number in range(201)]
    await asyncio.gather(*(run.start("tenant") for run in runs))
    await reaches(runs[-1], "waiting")
    await site.go("/runs/action", action="pause", workflow="con_queue")
    # The action now waits for the runs of the other node.
    site.nodes["n2"].process.send_signal(signal.SIGSTOP)
    await page.get_by_role("button", name="Pause the selected runs").click(no_wait_after=True)
    await expect(page.locator(".progress").last).to_contain_text("of 201 runs")
    warning = page.get_by_text("Reload this page").filter(visible=True)
    await expect(warning).to_have_count(0)
    for node in site.nodes.values():
        node.process.kill()
    await expect(warning).to_have_count(1)
    await page.screenshot(path=screenshots(site.directory) / "interrupted.png")


async def the_last_node_owns_nothing_after_its_death(site, page):
    """No client is left either, which would remove the node."""

    async def owners():
        listed = json.loads((await command("shards", "--json", "--journal", site.journal)).stdout)
        return {shard["owner"].partition("#")[0] for shard in listed["shards"]}

    async def owns_all():
        return await owners() == {"n3"}

    await start(site, "n3", "fixed")
    await until(owns_all)
    site.nodes["n3"].process.kill()
    await site.start("console", "_actorkit_main", "console", "--journal", site.journal, "--listen", "127.0.0.1:0")
    await site.sign_in("console")
    assert "No node is running" in await page.locator("main").inner_text()
    await site.go("/cluster")
    assert "4 shards, 4 without an owner" in await page.locator("main").inner_text()
    await site.look("cluster")
    assert await owners() == {""}


async def test_the_console_finds_what_has_happened_and_raises_no_false_alarm(postgres, tmp_path):
    async with AsyncExitStack() as stack:
        site = Site(tmp_path, f"{postgres.url}&schema={postgres.new_schema()}", stack)
        postgres.make_database("findings")
        site.database = postgres.url.replace("/postgres?", "/findings?")
        for name in "n1", "n2":
            await start(site, name, "buggy")
        site.page, faults = await open_page(await stack.enter_async_context(chromium()))
        async with ActorSystem(site.journal, client=True, operations="") as site.system:
            await site.is_up("n1", "n2")
            await site.sign_in("n1")
            for step in (
                an_edited_handler_leaves_nothing_that_needs_attention,
                an_old_rejection_is_found_by_paging_and_by_its_time,
                an_aborted_transaction_names_the_entity_that_rejected,
                a_what_if_keeps_a_long_text_and_an_infinite_number,
                back_after_a_fork_says_that_the_form_was_sent,
                a_bulk_action_says_that_its_node_has_died,
            ):
                await step(site, site.page)
                assert faults == [], step.__name__
        await the_last_node_owns_nothing_after_its_death(site, site.page)
