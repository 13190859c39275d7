"""Pages and traces show every value, stay small, and say what they cannot see."""

import json
import math
import re
import shutil
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Rejected, Run, State, applies, command, step, workflow
from actorkit._node.admin import lineage
from actorkit._node.admin.cluster import ClusterActivity
from actorkit._node.admin.entities import count_entities
from actorkit._node.admin.lineage import read_lineage
from actorkit._node.admin.values import decoded
from actorkit._node.console import source
from actorkit._node.console.pages import limits, overview
from actorkit._node.console.rendering import url
from actorkit._node.console.tree import brief
from actorkit.journal.archive import archive_journal
from actorkit.limits import Limit, Rule
from actorkit.testing.systems import ALONE
from tests.node.console.bank import ConAccount, con_queue
from tests.node.console.kit import reaches
from tests.node.console.visitor import Visitor, links
from tests.replication.kit import cli
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

EMPTY = [{}, [], "", 0, False, None]
KEEP = timedelta(days=1)
UNREADABLE = set()
"""Names at which a shelf's replay fails, as after a deploy with a bug."""


class GapPut(Event):
    values: dict[str, Any]
    padding: int = 0


class Shelf(State):
    values: dict[str, Any] = msgspec.field(default_factory=dict)
    padding: str = ""

    @applies(GapPut)
    def put(self, event: GapPut) -> None:
        assert UNREADABLE.isdisjoint(event.values)
        self.values, self.padding = event.values, "x" * event.padding


class GapShelf(PersistentActor[Shelf, GapPut], name="gap-shelf"):
    __keep__ = KEEP

    @command
    def renew(self) -> None:
        self.delete()
        self.emit(GapPut({"new": True}))

    @command
    def put(self, values: dict[str, Any], padding: int = 0) -> None:
        self.emit(GapPut(values, padding))

    @command
    def order(self, run: str) -> None:
        self.emit(GapPut({}))
        self.send(self.get(gap_pay, run).start())


@step
async def gap_empty(place: int) -> Any:
    return EMPTY[place]


@step
async def gap_large(size: int, rejects: bool) -> dict[str, str]:
    if rejects:
        raise Rejected("<" * size)
    return {f"{number}{'<' * (size // 50)}": '"' * (size // 50) for number in range(25)}


@workflow
async def gap_empties(run: Run) -> dict[str, int]:
    for place in range(len(EMPTY)):
        await gap_empty(place)
    return {}


@workflow
async def gap_heavy(run: Run, steps: int, size: int) -> None:
    for number in range(steps):
        try:
            await gap_large(size, number % 10 == 0)
        except Rejected:
            pass


@workflow(keep=KEEP)
async def gap_pay(run: Run) -> None:
    await run.get(ConAccount, run.id).deposit(5)


@workflow(keep=KEEP)
async def gap_loop(run: Run, round: int) -> None:
    await run.wait(str)
    run.again(gap_loop, round + 1)


@workflow
async def gap_limited(run: Run) -> None:
    async with Limit(f"gap-{run.id}", total=Rule(at_once=1))(run):
        pass


def node(journal, clock=None, **options):
    entities, clock = [ConAccount, GapShelf], clock or MovableClock()
    if journal == "memory://":
        options["settings"] = ALONE  # large values must not cost the node its lease on a busy machine
    return ActorSystem(journal, shards=2, entities=entities, clock=clock, operations="127.0.0.1:0", **options)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def journal(request, tmp_path):
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        return f"{server.url}&schema={server.new_schema()}"
    return f"sqlite:///{tmp_path}/j.db"


async def ordered(system, request, run):
    with actorkit.context(request=request):
        await system.get(GapShelf, run).order(run)
    await reaches(system.get(gap_pay, run), "done")


async def archive(system, clock, to):
    now = datetime.fromtimestamp(clock.wall_us() / 1e6, UTC)
    await archive_journal(system.store, to=to, older_than=timedelta(days=30), now=now)


async def test_every_empty_value_is_shown():
    async with node("memory://") as system:
        visitor, shown = Visitor(system), [json.dumps(each) for each in EMPTY]
        await system.get(gap_empties, "r")()
        text = (await visitor.get(url("/run", id="gap_empties/r"))).text
        assert re.findall(r"returned (\S+)", text) == [*shown, "{}"]
        with actorkit.context(user=""):
            await system.get(GapShelf, "s").put(dict(zip(["", *"bcdef"], EMPTY, strict=True)))
        text = (await visitor.get(url("/entity", id="gap-shelf/s"))).text
        assert 'values {"":{},"b":[],"c":"","d":0,"e":false,"f":null}' in text
        assert re.findall(r'(?:""|\b[b-f]) (\S+) \(changed\)', text) == shown
        assert 'user ""' in text


def test_odd_values_are_not_taken_for_others():
    assert brief({"a": [math.nan, -math.inf, None]}) == '{"a":[nan,-inf,null]}'
    assert decoded(msgspec.msgpack.encode({(1, 2): {None: 0}})) == {"(1, 2)": {"None": 0}}
    assert brief(decoded(b"\xc1\x00")) == "<2 bytes, cannot be decoded>"
    assert brief("2 bytes") == '"2 bytes"'


async def test_odd_ids_are_visible_and_lead_to_their_own_pages():
    ids = [" ", "  ", "\u200b", "a", "a ", "a\nb", "a\r\nb", "..", ".", "/", "a/1", "a//", "%2F", "+", "f (x) #@:'&=?"]
    async with node("memory://") as system:
        visitor = Visitor(system)
        for cents, id in enumerate(ids, 100):
            await system.get(ConAccount, id).deposit(cents)
        listing = await visitor.get(url("/entities", type="con-account"))
        rows = re.findall(r'<td><a class="id" href="[^"]*">(.*?)</a>', listing.html)
        assert len({row.strip() for row in rows} - {"", "\u200b"}) == len(ids)
        for cents, id in enumerate(ids, 100):
            link = url("/entity", id=f"con-account/{id}")
            assert link in links(listing)
            assert (await visitor.get(url("/search", q=f"con-account/{id}"))).headers["Location"] == link
            page = await visitor.get(link)
            trace = await visitor.get(next(each for each in links(page) if "/trace" in each))
            assert f"cents {cents}" in page.text
            assert f"cents {cents}" in trace.text
        assert "also the name of an entity" in (await visitor.get(url("/trace", of="con-account/a/1"))).text
        with actorkit.context(request="con-account/a"):
            await system.get(ConAccount, "b").deposit(77)
        page = await visitor.get(url("/entity", id="con-account/b"))
        assert "cents 77" in (await visitor.get(links(page, "con-account/a<")[0])).text


async def test_pages_of_large_values_are_small():
    async with node("memory://") as system:
        visitor = Visitor(system)
        await system.get(gap_heavy, "r")(200, 30_000)
        for number in range(20):
            await system.get(GapShelf, "keys").put({f"k{number}{'k' * 200_000}": {"<" * 100_000: 1}})
        await system.get(GapShelf, "huge").put({}, 20_000_000)
        pages = {
            url("/run", id="gap_heavy/r"): 1_000_000,
            url("/trace", of="gap_heavy/r"): 400_000,
            url("/entity", id="gap-shelf/keys"): 100_000,
            url("/what-if", id="gap-shelf/keys", op="change", at=20): 100_000,
            url("/entity", id="gap-shelf/huge"): 100_000,
        }
        for page, most in pages.items():
            answer = await visitor.get(page)
            assert (answer.status, len(answer.html) < most) == (200, True), (page, len(answer.html))
        run = await visitor.get(url("/run", id="gap_heavy/r"))
        assert "bytes, not shown>" in run.text
        wholes = links(run, "Open as JSON")
        assert len(wholes) > 190
        assert {len(json.loads((await visitor.get(link)).html)) for link in wholes[:10]} == {25, 30_000}
        assert "too large to compare" in (await visitor.get(url("/entity", id="gap-shelf/huge"))).text
        for page in (url("/entity", id="gap-shelf/huge", format="json"), url("/what-if", id="gap-shelf/huge")):
            assert "actorkit history" in (await visitor.get(page)).text


async def test_a_trace_names_the_archive_only_where_it_may_hide_commands(journal, tmp_path):
    clock = MovableClock()
    async with node(journal, clock) as system:
        with actorkit.context(request="old"):
            await system.get(ConAccount, "ann").deposit(9)
            await system.get(ConAccount, "ann").pay("bob", 1)
        await until(lambda: system.store.read_stream("con-account/bob", after=0, limit=1))
        assert (await read_lineage(system.store, "old")).notes == []
        clock.skip(days=100)
        for id in ("ann", "bob"):
            await system.get(ConAccount, id).deposit(1)
        await archive(system, clock, tmp_path / "cold")
        assert (await read_lineage(system.store, "con-account/ann/3")).notes == []
        (note,) = (await read_lineage(system.store, "con-account/ann/2")).notes
        assert "archive is not searched" in note
        assert note.replace("`", "") in (await Visitor(system).get(url("/trace", of="con-account/ann/2"))).text
        for page in (url("/trace", of="old"), url("/search", q="old")):
            assert "has an archive, which is not searched" in (await Visitor(system).get(page)).text
    assert f"Note: {note}" in (await cli("trace", "con-account/ann/2", "--journal", journal)).stdout
    assert json.loads((await cli("trace", "con-account/ann/2", "--json", "--journal", journal)).stdout)["notes"] == [
        note
    ]
    assert "archive" in (await cli("trace", "old", "--journal", journal)).stderr


async def test_an_archive_that_is_away_is_not_an_empty_history(tmp_path):
    clock, journal = MovableClock(), f"sqlite:///{tmp_path}/j.db"
    async with node(journal, clock) as system:
        await system.get(ConAccount, "ann").deposit(1, times=3)
        await system.get(gap_empties, "r")()
        await system.get(gap_limited, "r")()
        await system.get(gap_limited, "r").replace()
        await system.get(gap_limited, "r").result()
        clock.skip(days=100)
        await archive(system, clock, tmp_path / "cold")
    shutil.move(tmp_path / "cold", tmp_path / "away")
    async with node(journal, clock) as system:
        visitor = Visitor(system)
        pages = url("/entity", id="con-account/ann"), url("/run", id="gap_empties/r"), url("/trace", of="gap_empties/r")
        for page in pages:
            answer = await visitor.get(page)
            assert (answer.status, "rchive" in answer.text) == (503, True), answer.text
        assert "The limits cannot be read" in (await visitor.get(url())).text
        assert "ann 3 ConDeposited" in (await visitor.get(url("/entities", type="con-account"))).text
        shutil.move(tmp_path / "away", tmp_path / "cold")
        assert [(await visitor.get(page)).status for page in pages] == [200] * 3


async def test_a_removed_run_is_not_taken_for_no_run_or_for_its_successor(journal):
    clock = MovableClock()
    async with node(journal, clock) as system:
        visitor = Visitor(system)
        await ordered(system, "first", "o")
        assert (await read_lineage(system.store, "first")).notes == []

        async def is_removed():
            clock.skip(days=3)
            await system.retention.sweep()
            return not await system.store.read_stream("gap_pay/o", after=0, limit=1)

        await until(is_removed)
        assert "Retention has removed records" in (await visitor.get(url("/trace", of="first"))).text
        assert "retention has removed it" in (await visitor.get(url("/run", id="gap_pay/o"))).text
        assert "Retention has removed records" in (await visitor.get(url("/search", q="gap_pay/o"))).text
        await ordered(system, "second", "o")
        causes = links(await visitor.get(url("/entity", id="con-account/o")), "gap_pay/o")
        assert [(await visitor.get(link)).status for link in causes] == [303, 404]
        assert "The cause gap_pay/o/1 is gone" in (await visitor.get(url("/trace", of="con-account/o/1"))).text
        clock.skip(minutes=1)
        await system.get(ConAccount, "o").deposit(1)
        assert (await read_lineage(system.store, "con-account/o/3")).notes == []
    assert "which retention has removed" in (await cli("trace", "con-account/o/1", "--journal", journal)).stdout


async def test_trimmed_histories_say_so():
    clock = MovableClock()
    async with node("memory://", clock) as system:
        visitor, run, shelf = Visitor(system), system.get(gap_loop, "l"), "gap-shelf/t"
        await run.start(0)
        for round in (1, 2):
            await reaches(run, "waiting")
            clock.skip(days=3)
            await run.signal("go")

            async def has_come_round(round=round):
                return f"round {round}" in (await visitor.get(url("/run", id="gap_loop/l"))).text

            await until(has_come_round)
            await system.get(GapShelf, "t").put({})
            await system.get(GapShelf, "t").renew()
        await reaches(run, "waiting")
        clock.skip(days=3)
        await system.retention.sweep()
        previous = await visitor.get(links(await visitor.get(url("/run", id="gap_loop/l")), "Previous history")[0])
        assert (previous.status, "Retention has removed it" in previous.text) == (404, True)
        (first,) = await system.store.read_stream(shelf, after=0, limit=1)
        assert first.sequence > 1
        assert (
            f"removed the events before version {first.sequence}" in (await visitor.get(url("/entity", id=shelf))).text
        )
        assert "changes are not known" in (await visitor.get(url("/entity", id=shelf, version=first.sequence))).text
        for version in (0, first.sequence - 1):
            answer = await visitor.get(url("/entity", id=shelf, version=version))
            assert (answer.status, f"before {first.sequence}" in answer.text) == (404, True)
        edits = f'[{{"op":"drop","version":{first.sequence}}}]'
        assert "Retention has removed" in (await visitor.get(url("/what-if", id=shelf, edits=edits))).text


async def test_a_rejected_call_to_a_workflow_without_runs_is_no_entity(tmp_path):
    async with node(f"sqlite:///{tmp_path}/j.db") as system:
        with pytest.raises(Rejected):
            await system.get(gap_loop, "x").signal.options(idempotency_key="k")("go")
        await system.get(ConAccount, "ann").deposit(1)
        assert [each.type for each in await count_entities(system.store)] == ["con-account"]


@pytest.mark.slow
@pytest.mark.short_lease
async def test_a_node_that_does_not_answer_needs_attention(tmp_path, monkeypatch):
    fetch = ClusterActivity._fetch

    async def fails_for_one(self, session, node):
        await fetch(self, session, node)
        if node.member.name == silent.node.name:
            node.problem = "does not answer"

    monkeypatch.setattr(ClusterActivity, "_fetch", fails_for_one)
    journal = f"sqlite:///{tmp_path}/j.db"
    async with node(journal, name="first") as system, node(journal, name="silent") as silent:

        async def is_reported():
            return "Node silent does not answer" in (await Visitor(system).get(url())).text

        await until(is_reported)
        assert "Nothing needs attention" not in (await Visitor(system).get(url())).text


async def test_lists_and_searches_that_are_cut_off_say_so(monkeypatch):
    for module in (source, overview, limits):
        monkeypatch.setattr(module, "CHECKED_MAX", 2)
    for bound in ("_PENDING_MAX", "_REJECTED_MAX"):
        monkeypatch.setattr(lineage, bound, 1)
    async with node("memory://") as system:
        visitor, ann = Visitor(system), system.get(ConAccount, "ann")
        for id in "abc":
            await system.get(gap_limited, id)()
            await ann.plan_fee(id)
            await ann.charge("poor", 1, id)
        await until(lambda: system.store.read_rejected(after=1, limit=1))
        text = (await visitor.get(url())).text
        assert "Only the first 2 limits were checked" in text
        assert "they were not checked" in text
        assert "Only the first 2 limits are shown" in (await visitor.get(url("/limits"))).text
        assert "No further rejected messages" in (await visitor.get(url("/dead-letters", after=99))).text
        assert (await read_lineage(system.store, "con-account/ann")).notes == [
            "Only 1 of the pending messages and reminders of con-account/ann were searched.",
            "Only the oldest 1 dead letters were searched.",
        ]


async def test_a_what_if_can_drop_the_event_that_breaks_the_replay(tmp_path):
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=2, operations="127.0.0.1:0") as system:
        for name in "first", "breaks", "last":
            await system.get(GapShelf, "s").put({name: 1})
        UNREADABLE.add("breaks")
        try:
            visitor = Visitor(system)
            assert "The stored event 2 raises" in (await visitor.get(url("/what-if", id="gap-shelf/s"))).text
            assert "State after the edits" in (await visitor.get(url("/what-if", id="gap-shelf/s", drop=2))).text
        finally:
            UNREADABLE.clear()


async def test_show_more_shows_more_of_a_trace_until_the_command_line_must(tmp_path, monkeypatch):
    monkeypatch.setattr("actorkit._node.console.pages.trace._EVENTS", 2)
    monkeypatch.setattr("actorkit._node.console.pages.trace._MORE_EVENTS", 4)
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=2, operations="127.0.0.1:0") as system:
        with actorkit.context(request="many"):
            for id in "abcde":
                await system.get(ConAccount, id).deposit(1)
        visitor = Visitor(system)
        first = await visitor.get(url("/trace", of="many"))
        assert "2 commands" in first.text
        more = await visitor.get(links(first, "Show more<")[0])
        assert "4 commands" in more.text
        assert "actorkit trace --limit" in more.text


@pytest.mark.parametrize("engine", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def test_a_large_count_skips_the_search_for_deleted_entities_and_says_so(request, tmp_path, monkeypatch, engine):
    journal = f"sqlite:///{tmp_path}/j.db"
    if engine == "postgres":
        server = request.getfixturevalue("postgres")
        journal = f"{server.url}&schema={server.new_schema()}"
    async with ActorSystem(journal, shards=2, operations="127.0.0.1:0") as system:
        for id in "abc":
            await system.get(ConAccount, id).deposit(1)
        await system.get(ConAccount, "a").close()
        assert await system.store.browser.count_streams() == {"con-account": 2}
        for module in f"journal.{engine}.browsing", "_node.admin.entities":
            monkeypatch.setattr(f"actorkit.{module}.COUNTED_EXACTLY_MAX", 2)
        assert "con-account up to 3" in (await Visitor(system).get(url())).text


async def test_a_paused_run_that_holds_a_permit_is_marked(tmp_path):
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=2, operations="127.0.0.1:0") as system:
        for id in "ab":
            await system.get(con_queue, id).start("tenant")
            await reaches(system.get(con_queue, id), "waiting")
        await system.get(con_queue, "a").pause()
        await reaches(system.get(con_queue, "a"), "paused")
        visitor = Visitor(system)
        assert "con_queue/a paused It keeps its permit" in (await visitor.get(url("/limit", name="con-desk"))).text
        assert "a paused run has a permit" in (await visitor.get(url("/limits"))).text
