"""In Chromium, on PostgreSQL with three nodes: lost nodes on the overview, and Back on a list that has changed."""

import signal
from contextlib import AsyncExitStack

import pytest
from playwright.async_api import expect

import actorkit
from actorkit import ActorSystem
from actorkit._node.admin.cluster import lost_nodes
from tests.node.console.bank import ConAccount, con_queue
from tests.node.console.kit import chromium, open_page, reaches
from tests.node.console.site import Site
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(600), pytest.mark.short_lease]


async def back_keeps_each_tick_on_its_run(site, page):
    async def start(id):
        await site.system.get(con_queue, id).start("tenant")
        await reaches(site.system.get(con_queue, id), "waiting")

    for id in "abc":
        await start(id)
    await site.go("/runs/action", action="terminate", workflow="con_queue")
    await page.get_by_role("button", name="Select none").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("Terminate 0 runs?")
    await page.get_by_role("button", name="Select all").click()
    await page.get_by_role("checkbox", name="con_queue/b").uncheck()
    await page.get_by_role("link", name="Cluster").click()
    await start("d")
    await page.go_back()
    await expect(page.get_by_role("checkbox", name="con_queue/d")).not_to_be_checked()
    await expect(page.get_by_role("heading", level=1)).to_have_text("Terminate 2 runs?")
    await site.look("bulk")
    await page.get_by_role("button", name="Terminate the selected runs").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("2 runs terminated")
    await site.look("results")
    ended = [id for id in "abcd" if (await site.system.get(con_queue, id).status()).phase == "refused"]
    assert ended == ["a", "c"]


async def back_keeps_each_tick_on_its_dead_letter(site, page):
    store = site.system.store
    for name in "xyz":
        await site.system.get(ConAccount, "shop").charge(name, 5, "fee")

    async def are_rejected():
        return len(await store.read_rejected(after=0, limit=9)) == 3

    await until(are_rejected)
    first, second, third = (each.id for each in await store.read_rejected(after=0, limit=9))
    await site.go("/dead-letters")
    await page.get_by_role("checkbox", name=f"Message {second} ").check()
    await page.get_by_role("link", name="Cluster").click()
    await store.drop_rejected(first)
    await page.go_back()
    await expect(page.locator("#messages").get_by_role("checkbox")).to_have_count(2)
    page.once("dialog", lambda dialog: dialog.accept())
    await page.locator("#messages").get_by_role("button", name="Drop selected").click()
    await expect(page.locator(".callout")).to_contain_text("were dropped")
    assert [each.id for each in await store.read_rejected(after=0, limit=9)] == [third]


async def a_time_from_the_timeline_finds_its_event_on_a_phone(site, page):
    ann, other = site.system.get(ConAccount, "ann"), site.system.get(ConAccount, "w" * 80)
    with actorkit.context(request="r" * 80):
        await ann.deposit(1, "n" * 80)
        await ann.deposit(1)
        await ann.plan_fee("f" * 80)
        await site.system.atomically(ann.withdraw(1), other.deposit(1))
    await site.go("/entity", id="con-account/ann", version=2)
    shown = await page.locator("#events .selected time").inner_text()
    await site.go("/entity", id="con-account/ann")
    await site.look("entity")
    await page.get_by_label("Time in UTC").fill(shown.replace(" ", "T").rstrip("0").removesuffix("."))
    await page.get_by_role("button", name="Go to time").click()
    await expect(page.locator("#events .selected time")).to_have_text(shown)
    await site.go("/projections")
    await site.look("projections")


async def a_frozen_node_is_listed_until_it_returns(site, _):
    site.nodes["n2"].process.send_signal(signal.SIGSTOP)
    await site.overview_lists("n2")
    site.nodes["n2"].process.send_signal(signal.SIGCONT)
    await site.is_up("n1", "n2", "n3")
    await site.overview_lists()


async def a_killed_node_outlasts_a_deploy_under_new_names_until_it_is_dismissed(site, page):
    site.nodes["n3"].process.kill()
    await site.overview_lists("n3")
    await site.look("overview")
    await site.go("/cluster")
    await expect(page.get_by_role("row", name="n3")).to_contain_text("lost")
    await site.look("cluster")
    before = await lost_nodes(site.system.store)

    await site.start("n4")
    await site.start("n5")
    await site.is_up("n1", "n2", "n4", "n5")
    for name in "n1", "n2":
        site.nodes[name].process.terminate()
        await site.nodes[name].process.wait()
    await site.sign_in("n4")
    await site.overview_lists("n3")
    assert await lost_nodes(site.system.store) == before
    await page.get_by_role("button", name="Dismiss: Node n3").click()
    await expect(page.locator(".callout")).to_contain_text("dismissed")
    await expect(page.locator("main")).not_to_contain_text("was lost")


async def a_console_of_its_own_lists_and_dismisses_a_loss_from_before_its_start(site, page):
    site.nodes["n5"].process.kill()
    await site.overview_lists("n5")
    await site.start("console", "_actorkit_main", "console", "--journal", site.journal, "--listen", "127.0.0.1:0")
    await site.sign_in("console")
    await page.get_by_role("button", name="Dismiss: Node n5").click()
    await expect(page.locator(".callout")).to_contain_text("dismissed")
    assert await lost_nodes(site.system.store) == []


async def test_the_overview_names_lost_nodes_and_back_moves_no_tick(postgres, tmp_path):
    async with AsyncExitStack() as stack:
        site = Site(tmp_path, f"{postgres.url}&schema={postgres.new_schema()}", stack)
        for name in "n1", "n2", "n3":
            await site.start(name)
        site.system = await stack.enter_async_context(ActorSystem(site.journal, client=True, operations=""))
        await site.is_up("n1", "n2", "n3")
        site.page, faults = await open_page(await stack.enter_async_context(chromium()))
        await site.sign_in("n1")
        for step in (
            back_keeps_each_tick_on_its_run,
            back_keeps_each_tick_on_its_dead_letter,
            a_time_from_the_timeline_finds_its_event_on_a_phone,
            a_frozen_node_is_listed_until_it_returns,
            a_killed_node_outlasts_a_deploy_under_new_names_until_it_is_dismissed,
            a_console_of_its_own_lists_and_dismisses_a_loss_from_before_its_start,
        ):
            await step(site, site.page)
            assert faults == [], step.__name__
