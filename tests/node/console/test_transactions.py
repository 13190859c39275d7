"""The history, the trace and the console show a transaction as one thing."""

import asyncio
import json
import os
import re
from contextlib import suppress
from types import SimpleNamespace

import pytest
import pytest_asyncio

import actorkit
from actorkit import ActorSystem, CallError, Rejected, atomically
from actorkit._node.admin.lineage import read_lineage
from actorkit._node.console.rendering import url
from actorkit._util.terminal import printable
from actorkit.errors import JournalUnavailable
from actorkit.journal.records import Refused
from actorkit.journal.urls import journal_from_url
from actorkit.operations import activity
from actorkit.testing.faulty_journal import FaultyJournal, Spoil
from actorkit.testing.forwarding import ForwardingStore
from tests.cli.kit import command
from tests.node.console.bank import HOSTILE
from tests.node.console.kit import LAPTOP, LAYOUT_FAULTS, PHONE, chromium, open_page, screenshots
from tests.node.console.purses import Purse, purse_moves
from tests.node.console.visitor import Visitor, bearer, links
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bank(tmp_path_factory):
    journal = f"sqlite:///{tmp_path_factory.mktemp('purses')}/journal.db"
    async with ActorSystem(journal, shards=4, operations="127.0.0.1:0") as system:
        ann, bob, rate, hostile = (system.get(Purse, id) for id in ("ann", "bob", "rate", HOSTILE))
        await ann.put(100)
        with actorkit.context(request="paid"):
            await atomically(ann.take(5), bob.put(1, times=5), rate.cents(), bob.tip("cy"), hostile.put(1))
        with actorkit.context(request="declined"), pytest.raises(Rejected):
            await atomically(bob.put(1), ann.take(1_000), idempotency_key="too much")
        await atomically(ann.take(1), bob.put(1), idempotency_key="mine")
        await system.get(purse_moves, HOSTILE).start("ann", HOSTILE)
        await system.get(purse_moves, HOSTILE).result()
        await until(system.get(Purse, "cy").cents)
        yield SimpleNamespace(system=system, store=system.store, journal=journal)


async def printed(journal, *arguments):
    result = await command(*arguments, "--journal", journal)
    assert result.exit_code == 0, result.output
    return result.stdout


def outline(lineage):
    return [
        (depth, node.via, node.entity, node.command, node.status, [event.version for event in node.events])
        for depth, node in lineage.walk()
    ]


PAID = [
    (0, "call", "", "take+put+cents+tip+put", "done", []),
    (1, "transaction", "purse/ann", "take", "done", [2]),
    (1, "transaction", "purse/bob", "put+tip", "done", [1, 2, 3, 4, 5]),
    (2, "message", "purse/cy", "put", "done", [1]),
    (2, "reminder", "purse/bob", "put", "pending", []),
    (1, "transaction", "purse/rate", "cents", "done", []),
    (1, "transaction", f"purse/{HOSTILE}", "put", "done", [1]),
]


async def test_the_history_names_the_other_entities_and_their_versions(bank):
    text = await printed(bank.journal, "history", "purse/ann", "--at", "2")
    assert re.search(r"^    by take in transaction tx:\S+$", text, re.MULTILINE)
    assert [line.strip() for line in text.splitlines() if line.startswith("    with ")] == [
        "with purse/bob versions 1 to 5",
        "with purse/rate (no events)",
        f"with purse/{printable(HOSTILE)} version 1",
    ]
    assert "transaction" not in await printed(bank.journal, "history", "purse/ann", "--at", "1")


async def test_each_event_has_the_transaction_in_json_and_only_a_callers_key(bank):
    events = [json.loads(line) for line in (await printed(bank.journal, "history", "purse/bob", "--json")).splitlines()]
    declined = events.pop(5)
    assert declined["key"] == "too much"
    assert declined["rejection"]["code"] == "rejected"
    visitor = Visitor(bank.system)
    assert json.loads((await visitor.get("/entities/purse/bob")).html)["events"] == events
    assert [event.get("key") for event in events] == [None] * 5 + ["mine"]
    paid = events[0]["transaction"]
    assert [event["transaction"] for event in events[:5]] == [paid] * 5
    assert paid["id"] == events[0]["command"] != events[5]["transaction"]["id"]
    assert paid["entities"][1:3] == [
        {"entity": "purse/bob", "calls": ["put", "tip"], "status": "stored", "first_version": 1, "last_version": 5},
        {
            "entity": "purse/rate",
            "calls": ["cents"],
            "status": "unchanged",
            "first_version": None,
            "last_version": None,
        },
    ]
    page = await visitor.get(url("/entity", id="purse/bob", version=2, format="json"))
    assert json.loads(page.html)["transaction"] == paid


@pytest.mark.parametrize("id", ["paid", "purse/ann/2", "purse/bob/1", "purse/bob/3", f"purse/{HOSTILE}/1"])
async def test_the_request_and_every_event_lead_to_the_same_tree(bank, id):
    lineage = await read_lineage(bank.store, id)
    assert outline(lineage) == PAID
    assert lineage.roots[0].transaction.startswith("tx:")
    assert (lineage.causes, lineage.truncated, lineage.notes) == ([], False, [])


@pytest.mark.parametrize("id", ["paid", "purse/bob/3"])
@pytest.mark.parametrize("limit", [1, 4, 7])
async def test_a_limit_cuts_events_but_never_entities(bank, id, limit):
    lineage = await read_lineage(bank.store, id, limit=limit)
    (root,) = lineage.roots
    assert [child.entity for child in root.children] == [row[2] for row in PAID if row[0] == 1]
    assert sum(len(node.events) for _, node in lineage.walk()) <= limit
    assert lineage.truncated
    assert any(child.truncated for child in root.children)


async def test_a_message_leads_back_to_the_transaction_and_its_sender(bank):
    lines = (await printed(bank.journal, "trace", "purse/cy/1")).splitlines()
    assert lines[1].startswith("  call transaction tx:")
    assert [line for line in lines if re.match(r"  [|`]- ", line)] == [
        "  |- purse/ann.take",
        "  |- purse/bob.put+tip  (the cause)",
        "  |- purse/rate.cents",
        f"  `- purse/{printable(HOSTILE)}.put",
    ]


async def test_a_stored_rejection_names_the_entity_that_rejected(bank):
    lineage = await read_lineage(bank.store, "declined")
    assert outline(lineage) == [
        (0, "call", "", "put+take", "rejected", []),
        (1, "transaction", "purse/bob", "put", "aborted", []),
        (1, "transaction", "purse/ann", "take", "rejected", []),
    ]
    assert "too little" in lineage.roots[0].reason
    assert "|- purse/bob.put  aborted\n`- purse/ann.take  rejected" in await printed(bank.journal, "trace", "declined")


async def test_a_run_shows_each_transaction_as_one_step_and_links_to_it(bank):
    lineage = await read_lineage(bank.store, f"purse_moves/{HOSTILE}")
    steps = [node for node in lineage.roots[0].children if node.via == "step"]
    assert [[event.fields for child in step.children for event in child.events] for step in steps] == [
        [{"cents": -1}, {"cents": 1}],
        [{"cents": -2}, {"cents": 2}],
    ]
    visitor = Visitor(bank.system)
    found = links(await visitor.get(url("/run", id=f"purse_moves/{HOSTILE}")), "Open the transaction")
    targets = [(await visitor.get(link)).headers["Location"] for link in found]
    assert targets == [url("/trace", of=step.id) for step in steps]
    for place in (0, 99):
        assert (await visitor.get(url("/run", id=f"purse_moves/{HOSTILE}", transaction=place))).status == 404


async def test_the_pages_link_the_entities_and_keep_hostile_text_as_text(bank):
    visitor = Visitor(bank.system)
    page = await visitor.get(url("/entity", id="purse/ann", version=2))
    wanted = {
        url("/entity", id="purse/bob", version=5),
        url("/entity", id=f"purse/{HOSTILE}", version=1),
        url("/trace", of="purse/ann/2"),
    }
    assert wanted <= set(links(page))
    assert "purse/rate (no events)" in page.text
    for link in (
        *wanted,
        url("/trace", of="purse/cy/1"),
        url("/trace", of="declined"),
        url("/what-if", id="purse/ann"),
    ):
        answer = await visitor.get(link)
        assert answer.status == 200
        assert "transaction" in answer.text.lower()
        assert not re.search('<img src=x|onerror="|[\x00\u202e]', answer.html + page.html), link
    assert "6 commands in 5 entities" in (await visitor.get(url("/trace", of="paid"))).text


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(300)
async def test_a_browser_goes_from_a_run_to_its_transaction_and_through_its_entities(bank, tmp_path):
    origin = bank.system.console_url.removesuffix("/console")
    async with chromium() as browser:
        page, faults = await open_page(browser, extra_http_headers=bearer(bank.system))

        async def check(name):
            assert printable(HOSTILE) in await page.locator("main").text_content()
            for size, scheme in ((PHONE, "dark"), (LAPTOP, "light")):
                await page.set_viewport_size(size)
                await page.emulate_media(color_scheme=scheme)
                assert await page.evaluate(LAYOUT_FAULTS) == [], (name, scheme)
                if "CONSOLE_SCREENSHOTS" in os.environ:
                    await page.screenshot(path=screenshots(tmp_path) / f"{name}-{size['width']}.png", full_page=True)

        await page.goto(origin + url("/run", id=f"purse_moves/{HOSTILE}"))
        await check("transaction-step")
        await page.get_by_role("link", name="Open the transaction").first.click()
        await page.locator("#effects").get_by_role("link", name="purse/ann").click()
        await page.wait_for_url(origin + url("/entity", id="purse/ann", version=4))
        await check("transaction-entity")
        for name, id in (("transaction-trace", "paid"), ("transaction-cause", "purse/cy/1")):
            await page.goto(origin + url("/trace", of=id))
            await check(name)
        assert faults == []


async def test_an_entity_whose_archive_is_away_does_not_fail_the_trace(bank):
    class WithoutBob(ForwardingStore):
        async def read_stream(self, stream, *, after, limit):
            if stream == "purse/bob":
                raise JournalUnavailable("The archive is away.")
            return await bank.store.read_stream(stream, after=after, limit=limit)

    lineage = await read_lineage(WithoutBob(bank.store), "purse/ann/2")
    assert [child.status for child in lineage.roots[0].children] == ["done", "unreadable", "done", "done"]


async def test_events_that_retention_has_removed_are_marked(tmp_path):
    journal, clock = f"sqlite:///{tmp_path}/journal.db", MovableClock()
    async with ActorSystem(journal, shards=1, clock=clock, operations="127.0.0.1:0") as system:
        await atomically(system.get(Purse, "a").put(1), system.get(Purse, "b").put(1))
        await system.get(Purse, "b").discard()
        await system.get(Purse, "b").put(7)
        clock.skip(days=2)
        await system.retention.sweep()
        assert outline(await read_lineage(system.store, "purse/a/1"))[1:] == [
            (1, "transaction", "purse/a", "put", "done", [1]),
            (1, "transaction", "purse/b", "put", "removed", []),
        ]
        assert "purse/b.put  removed by retention" in await printed(journal, "trace", "purse/a/1")
        assert "with purse/b version 1 (removed by retention)" in await printed(journal, "history", "purse/a")
        page = await Visitor(system).get(url("/entity", id="purse/a"))
        assert "purse/b #1 (removed by retention)" in page.text
        assert url("/entity", id="purse/b") in links(page)


@pytest.mark.slow
async def test_a_promise_is_shown_until_it_is_stored_and_its_blocked_entity_needs_attention(tmp_path, monkeypatch):
    monkeypatch.setattr(activity, "SAMPLE_S", 0.05)
    journal = f"sqlite:///{tmp_path}/journal.db"
    store = FaultyJournal(journal_from_url(journal))
    store.on_append = lambda _: Spoil(lambda append: append.fulfils, Refused("no room"))
    async with ActorSystem(store, shards=4, operations="127.0.0.1:0") as system:
        visitor = Visitor(system)
        moving = asyncio.ensure_future(atomically(system.get(Purse, "a").put(1, 2), system.get(Purse, "b").put(1)))
        await until(lambda: system.region.services.blocked)
        assert outline(await read_lineage(store, "purse/b/1"))[1:] == [
            (1, "transaction", "purse/a", "put", "promised", [1, 2]),
            (1, "transaction", "purse/b", "put", "done", [1]),
        ]
        assert "with purse/a versions 1 to 2 (committed, but not" in await printed(journal, "history", "purse/b")
        held = await command("history", "purse/a", "--journal", journal)
        assert (held.exit_code, "to version 2" in held.stderr) == (0, True)
        assert "takes this entity to version 2" in (await visitor.get(url("/entity", id="purse/a"))).text

        async def is_listed():
            return re.search("purse/a is blocked.*no room", (await visitor.get(url())).text)

        await until(is_listed)
        store.on_append = None
        with suppress(CallError):
            await moving
        await until(lambda: store.read_stream("purse/a", after=0, limit=1))
        assert {node.status for _, node in (await read_lineage(store, "purse/b/1")).walk()} == {"done"}
