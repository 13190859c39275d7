"""The console and the operations port on a partitioned journal."""

import asyncio
import json
import re
from types import SimpleNamespace

import pytest

import actorkit
from actorkit import ActorSystem, atomically
from actorkit._node.admin.lineage import read_lineage
from actorkit._node.admin.messages import resolve_rejected
from actorkit._node.console import caching
from actorkit._node.console.rendering import url
from actorkit.errors import JournalUnavailable
from actorkit.limits.listing import list_limits
from actorkit.projection import Projections
from actorkit.schedules.listing import list_schedules
from actorkit.workers.listing import list_pools
from tests.node.console.bank import SCHEDULES, ConAccount, ConTotals, con_queue
from tests.node.console.kit import LAPTOP, LAYOUT_FAULTS, PHONE, chromium, open_page, screenshots
from tests.node.console.visitor import Visitor, bearer
from tests.partitions.filled import ANN, BANNER, BOB, PAGES, SECTIONS, fill, letters
from tests.partitions.operated import SHARDS, journal_of
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
async def bank():
    journal, databases = journal_of()
    async with ActorSystem(journal, shards=SHARDS, operations="127.0.0.1:0", schedules=SCHEDULES) as system:
        await fill(system)
        yield SimpleNamespace(system=system, home=databases[0], other=databases[1], get=Visitor(system).get)
        databases[0].fault = databases[1].fault = ""


@pytest.mark.heavy_cases("frozen")
@pytest.mark.parametrize("fault", ["down", pytest.param("frozen", marks=pytest.mark.slow)])
async def test_every_page_loads_and_names_the_missing_partition(bank, fault):
    """As in cockroachdb/cockroach#15342, where the page of problems hung on a silent node."""
    bank.other.fault = fault
    for path in PAGES:
        page = await bank.get(path)
        assert (page.status, BANNER in page.text) == (200, True), (path, page.text)
    listed = (await bank.get(url("/entities"))).text
    assert (ANN in listed, BOB in listed) == (True, False)
    assert "Partition 1 is unavailable" in (await bank.get(url())).text.partition("Needs attention")[2]
    shown = json.loads((await bank.get(url("/entity", id=f"con-account/{ANN}", version=3, format="json"))).html)
    assert [each["status"] for each in shown["transaction"]["entities"]] == ["stored", "unreadable"]

    for path in url("/entity", id=f"con-account/{BOB}"), "/cluster/shards", "/entities/con-account":
        page = await bank.get(path)
        assert (page.status, "Partition 1" in page.text) == (503, True), path
    assert (await bank.get(f"/entities/con-account/{ANN}")).status == 200
    await until(lambda: bank.system.partition_problems)
    ready = await bank.get("/health/ready")
    assert (ready.status, list(json.loads(ready.html)["partition_problems"])) == (200, ["1"])


@pytest.mark.heavy_cases("frozen")
@pytest.mark.parametrize("fault", ["down", pytest.param("frozen", marks=pytest.mark.slow)])
async def test_a_node_still_shows_what_is_wrong_without_home(bank, fault):
    bank.home.fault = fault
    for path in url(), url("/cluster"), url("/entity", id=f"con-account/{BOB}"):
        page = await bank.get(path)
        assert (page.status, "leave out partition 0" in page.text) == (200, True), (path, page.text)


async def test_the_page_of_an_entity_whose_transaction_is_in_doubt(bank):
    ann, bob = bank.system.get(ConAccount, ANN), bank.system.get(ConAccount, BOB)
    bank.other.fails_at = "append"
    call = asyncio.ensure_future(atomically(ann.withdraw(1), bob.deposit(1)))
    await until(lambda: bank.other.fault)
    page = await bank.get(url("/entity", id=f"con-account/{ANN}"))
    bank.other.fault = ""
    await asyncio.gather(call, return_exceptions=True)
    assert (page.status, BANNER in page.text) == (200, True), page.text


async def test_the_public_listings_raise(bank):
    system, bank.other.fault = bank.system, "down"
    runs = system.runs(), system.runs(con_queue), system.runs(attributes={"customer": "acme"})
    for listing in *runs, *(each(system.store) for each in (list_limits, list_pools, list_schedules)):
        with pytest.raises(JournalUnavailable, match="Partition 1"):
            await anext(aiter(listing))
    for call in system.shards(), read_lineage(system.store, "req-1"):
        with pytest.raises(JournalUnavailable, match="Partition 1"):
            await call


async def test_a_partial_count_is_not_reused_after_the_outage(bank, monkeypatch):
    """As in viccon/sturdyc#21, where a partial answer was cached as if the rest did not exist."""
    monkeypatch.setattr(caching, "_REUSE_MIN_S", 120)
    for bank.other.fault, count in ("down", 1), ("down", 1), ("", 2):
        await until(lambda: bank.other.fault or not bank.system.partition_problems)
        text = (await bank.get(url())).text
        assert (f"con-account {count}" in text, BANNER in text) == (True, count == 1)


async def test_a_missing_partition_does_not_look_like_a_restored_journal(bank, tmp_path):
    async with Projections(bank.system, f"sqlite:///{tmp_path}/tables.db", [ConTotals]) as projections:
        await projections.caught_up(ConTotals)
        bank.other.fault = "down"
        text = (await bank.get(url("/projections"))).text
        assert ("con_totals" in text, BANNER in text, "restored" in text) == (True, True, False)
        bank.other.fault = ""


async def test_dead_letters_cross_partitions_and_keep_their_lineage(actor_system):
    journal, _ = journal_of()
    system = await actor_system(ConAccount, journal=journal, shards=SHARDS, settings=actorkit.SystemSettings())
    await fill(system)

    async def outcomes():
        await journal.sweep()
        lineage = await read_lineage(journal, "req-2")
        assert not lineage.notes
        return [(node.entity.partition("/")[2], node.via, node.status) for depth, node in lineage.walk() if depth]

    assert await outcomes() == [(ANN, "message", "dead-lettered"), (BOB, "message", "dead-lettered")]
    first = [each.id for each in await letters(system, 2)]
    assert await resolve_rejected(journal, first, "retry") == []
    again = {each.target.partition("/")[2]: each.id for each in await until(lambda: letters(system, 2))}
    assert await resolve_rejected(journal, [*first, 0, -1, 2**70], "drop") == [*first, 0, -1, 2**70]

    before = await system.get(ConAccount, BOB).deposit(2000)
    await resolve_rejected(journal, [again[ANN]], "drop")
    await resolve_rejected(journal, [again[BOB]], "retry")

    async def is_done():
        return await outcomes() == [(BOB, "message", "done")]

    await until(is_done)
    assert await system.get(ConAccount, BOB).deposit(0) == before - 1000


async def test_one_database_shows_no_partitions():
    async with ActorSystem("memory://", shards=1, operations="127.0.0.1:0") as system:
        for path in *map(url, SECTIONS), "/health/ready":
            assert not re.search("partition|incomplete", (await Visitor(system).get(path)).html, re.IGNORECASE)


@pytest.mark.slow
@pytest.mark.heavy
async def test_the_banner_appears_in_an_open_page(bank, tmp_path):
    from playwright.async_api import expect  # noqa: PLC0415

    async with chromium() as browser:
        page, faults = await open_page(browser, extra_http_headers=bearer(bank.system))
        await page.goto(f"{bank.system.console_url}/cluster")
        await expect(page.locator("#incomplete")).to_be_hidden()
        bank.other.fault = "frozen"
        await expect(page.get_by_text(BANNER)).to_be_visible()
        await expect(page.get_by_role("row").filter(has_text="db1")).to_contain_text("unavailable")
        for scheme, size in ("light", LAPTOP), ("dark", PHONE):
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size(size)
            await page.screenshot(path=screenshots(tmp_path) / f"partitions-{scheme}.png", full_page=True)
            assert await page.evaluate(LAYOUT_FAULTS) == []
        assert faults == []
