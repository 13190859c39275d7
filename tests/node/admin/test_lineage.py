"""`actorkit trace`: the effects of a request or an event, and its causes."""

import asyncio
import json
import sqlite3
from contextlib import closing
from datetime import timedelta

import asyncpg
import msgspec
import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Rejected,
    Run,
    State,
    applies,
    command,
    context,
    step,
    workflow,
)
from actorkit._node.admin.lineage import DEPTH_MAX, read_lineage
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError
from actorkit.journal.postgres.links import LINKS, READ_LINKED
from actorkit.journal.sqlite import links as sqlite_links
from actorkit.journal.urls import journal_from_url
from tests.support.waiting import until


class LinMarked(Event):
    label: str


class LinMarks(State):
    count: int = 0

    @applies(LinMarked)
    def marked(self, event: LinMarked) -> None:
        self.count += 1


class LinPlan(msgspec.Struct, frozen=True):
    """A command to make, and the commands that it causes."""

    label: str
    entity: str
    events: int = 1
    by_reminder: bool = False
    then: "tuple[LinPlan, ...]" = ()


class LinBoard(PersistentActor[LinMarks, LinMarked]):
    @command
    def follow(self, plan: LinPlan) -> None:
        for n, each in enumerate(plan.then):
            call = self.get(LinBoard, each.entity).follow(each)
            if each.by_reminder:
                self.remind(each.label, call, after=timedelta(0))
            else:
                self.send(call)
            if n < plan.events - 1:
                self.emit(LinMarked(plan.label))
        self.emit(LinMarked(plan.label))

    @command
    def mark(self, label: str, times: int = 1) -> None:
        if label == "bad":
            raise Rejected("a bad label")
        self.emit(*[LinMarked(label)] * times)

    @command
    def place(self) -> None:
        self.emit(LinMarked("placed"))
        self.send(self.get(lin_ship, "s").start())
        self.send(self.get(LinBoard, "strict").mark("bad"))
        self.remind("expire", self.mark("expired"), after=timedelta(days=1))

    @command
    def tick(self, left: int) -> None:
        self.emit(LinMarked("tick"))
        if left:
            self.remind("tick", self.tick(left - 1), after=timedelta(0))


class LinApproval(msgspec.Struct):
    pass


@step
async def lin_charge() -> int:
    return 5


@workflow
async def lin_pack(run: Run) -> None:
    await run.get(LinBoard, "stock").mark("packed")


@workflow
async def lin_ship(run: Run) -> None:
    stock = run.get(LinBoard, "stock")
    await lin_charge()
    await run.do(stock.mark("held"), undo=lambda _: stock.mark("released"))
    await run.wait(LinApproval)
    await run.get(lin_pack, "p")()
    await stock.mark("bad")


@pytest.fixture(params=["memory", "sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def url(request, tmp_path):
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        return f"{server.url}&schema={server.new_schema()}"
    return "memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/j.db"


def line(node):
    labels = [event.fields["label"] for event in node.events if event.name == "LinMarked"]
    return " ".join([node.via, f"{node.entity}.{node.command}", *labels[:1], *{node.status} - {"done"}])


def outline(lineage):
    return [("  " * depth) + line(node) for depth, node in lineage.walk() if node.via != "run"]


async def shop(system):
    with context(user="ann", request="r-1"):
        await system.get(LinBoard, "order").place()
    with context(request="r-other"):
        await system.get(LinBoard, "stock").mark("unrelated")
    run = system.get(lin_ship, "s")

    async def waits():
        return (await run.status()).waits and await system.store.read_rejected(after=0, limit=1)

    await until(waits)
    with context(user="bob", request="r-2"):
        await run.signal(LinApproval())
    with pytest.raises(Rejected):
        await run.result()


AFTER_THE_SIGNAL = [
    "step lin_pack/p.start",
    "  step LinBoard/stock.mark packed",
    "step LinBoard/stock.mark rejected",
    "step LinBoard/stock.mark released",
]


async def test_a_request_is_traced_through_messages_reminders_and_runs(url):
    async with ActorSystem(url, shards=4) as system:
        await shop(system)
        lineage = await read_lineage(system.store, "r-1")
        assert outline(lineage) == [
            "call LinBoard/order.place placed",
            "  message lin_ship/s.start",
            "    step LinBoard/stock.mark held",
            *(f"    {each}" for each in AFTER_THE_SIGNAL),
            "  reminder LinBoard/order.mark pending",
            "  message LinBoard/strict.mark dead-lettered",
        ]
        assert not lineage.truncated
        assert {node.context["user"] for _, node in lineage.walk()} == {"ann"}
        steps = [step for _, node in lineage.walk() for event in node.events for step in event.fields.get("steps", ())]
        assert "lin_charge#1" in steps

        signalled = outline(await read_lineage(system.store, "r-2"))
        assert signalled == ["call lin_ship/s.signal", *(f"  {each}" for each in AFTER_THE_SIGNAL)]

        packed = await read_lineage(system.store, "LinBoard/stock/3")
        assert [line(node) for node in packed.causes] == [
            "call LinBoard/order.place placed",
            "message lin_ship/s.start",
            "step lin_pack/p.start",
        ]
        assert outline(packed) == ["step LinBoard/stock.mark packed"]
        assert outline(await read_lineage(system.store, "LinBoard/stock")) == ["step LinBoard/stock.mark released"]
        assert outline(await read_lineage(system.store, "lin_ship/s"))[0] == "message lin_ship/s.start"
        for unknown in ("r-3", "", "LinBoard/stock/0", "LinBoard/stock/99", f"a/b/{10**30}", "/", "\ud800", "a/\0"):
            assert await read_lineage(system.store, unknown) is None


def plans():
    def make(then):
        entities = st.sampled_from(["a", "b:1", "c/2"])
        return st.builds(LinPlan, st.just(""), entities, st.integers(1, 3), st.booleans(), then)

    return st.recursive(make(st.just(())), lambda inner: make(st.lists(inner, max_size=3).map(tuple)), max_leaves=8)


def labelled(plan, label):
    then = tuple(labelled(each, f"{label}.{n}") for n, each in enumerate(plan.then))
    return msgspec.structs.replace(plan, label=label, then=then)


def paths(plan, above=()):
    yield (*above, plan.label)
    for each in plan.then:
        yield from paths(each, (*above, plan.label))


def paths_in(node, above=()):
    path = (*above, node.events[0].fields["label"] if node.events else "pending")
    yield path
    for child in node.children:
        yield from paths_in(child, path)


@pytest.mark.slow
@settings(max_examples=12, deadline=None)
@given(st.lists(plans(), min_size=1, max_size=3))
def test_the_lineage_of_concurrent_requests_is_the_tree_that_was_planned(tmp_path_factory, drawn):
    async def check(system, plan):
        with context(request=plan.label):
            await system.get(LinBoard, plan.entity).follow(plan)

        async def complete():
            lineage = await read_lineage(system.store, plan.label)
            found = sorted(paths_in(*lineage.roots))
            return lineage if found == sorted(paths(plan)) else None

        for _, node in (await until(complete)).walk():
            of_event = await read_lineage(system.store, node.events[-1].id)
            assert of_event.roots == [node]
            chain = tuple(each.events[0].fields["label"] for each in [*of_event.causes, node])
            assert chain in set(paths(plan))

    async def scenario():
        async with ActorSystem(f"sqlite:///{tmp_path_factory.mktemp('j')}/j.db", shards=2) as system:
            await asyncio.gather(*(check(system, labelled(plan, f"r{n}")) for n, plan in enumerate(drawn)))

    asyncio.run(scenario())


async def test_a_long_chain_and_a_large_command_are_cut_off_with_a_way_to_go_on(url):
    async with ActorSystem(url, shards=2) as system:
        await system.get(LinBoard, "t").tick(DEPTH_MAX + 5)
        await until(lambda: system.store.read_stream("LinBoard/t", after=DEPTH_MAX + 5, limit=1))
        deep = await read_lineage(system.store, "LinBoard/t/1")
        *_, (depth, last) = deep.walk()
        assert (deep.truncated, depth + 1, last.truncated) == (True, DEPTH_MAX, True)
        rest = await read_lineage(system.store, last.id)
        assert (rest.truncated, len(outline(rest))) == (False, 7)
        newest = await read_lineage(system.store, "LinBoard/t")
        assert (len(newest.causes), newest.earlier_cause) == (DEPTH_MAX, "LinBoard/t/5")
        short = await read_lineage(system.store, "LinBoard/t/1", limit=3)
        assert (short.truncated, len(outline(short))) == (True, 3)

        await system.get(LinBoard, "big").mark("before")
        await system.get(LinBoard, "big").mark("many", 300)
        large = await read_lineage(system.store, "LinBoard/big/277", limit=10)
        assert (large.roots[0].id, len(large.roots[0].events), large.truncated) == ("LinBoard/big/2", 10, True)


@pytest.fixture(scope="module")
def traced(tmp_path_factory):
    path = tmp_path_factory.mktemp("lineage") / "j.db"

    async def write():
        url = f"sqlite:///{path}"
        async with ActorSystem(url, shards=4), ActorSystem(url) as second:
            await second.served()
            await shop(second)
            with context(request="hostile", user="\x1b[2J"):
                await second.get(LinBoard, "x\ny").mark("\x1b[31m")

    asyncio.run(write())
    return path


def cli(path, *arguments):
    return CliRunner().invoke(main, [*arguments, "--journal", f"sqlite:///{path}"])


def test_the_command_prints_a_tree_of_what_two_nodes_did(traced):
    shown = cli(traced, "trace", "r-1").stdout
    assert shown.startswith("call LinBoard/order.place ")
    assert shown.count("user='ann'") == 1
    for part in ("|- message lin_ship/s.start", "LinMarked(label='packed')", "pending, due", "dead-lettered: a bad"):
        assert part in shown
    assert cli(traced, "trace", "LinBoard/stock/3").stdout.startswith("Caused by:\n  call LinBoard/order.place")
    assert "incomplete" in cli(traced, "trace", "r-1", "--limit", "2").stdout
    listed = json.loads(cli(traced, "trace", "r-1", "--json").stdout)
    assert listed["roots"][0]["children"][0]["entity"] == "lin_ship/s"
    hostile = cli(traced, "trace", "hostile").stdout
    assert "\x1b" not in hostile
    assert len(hostile.splitlines()) == 2
    missing = cli(traced, "trace", "r-404")
    assert missing.exit_code == 1
    assert "r-404" in missing.stderr


def test_a_copy_has_the_index_and_deleted_records_leave_it(traced, tmp_path):
    copy = tmp_path / "copy.db"
    assert CliRunner().invoke(main, ["journal", "copy", f"sqlite:///{traced}", f"sqlite:///{copy}"]).exit_code == 0
    shown = cli(copy, "trace", "r-1").stdout
    assert "packed" in shown
    assert shown == cli(traced, "trace", "r-1").stdout
    with closing(sqlite3.connect(copy)) as db:
        db.execute("DELETE FROM record")
        assert db.execute("SELECT count(*) FROM link").fetchone() == (0,)


def test_sqlite_reads_by_the_index(traced):
    with closing(sqlite3.connect(traced)) as db:
        plan = [row[-1] for row in db.execute(f"EXPLAIN QUERY PLAN {sqlite_links.READ_LINKED}", (b"", 0, 1))]
    assert [line.split()[0] for line in plan] == ["SEARCH"] * 3


@pytest.mark.slow
async def test_journal_upgrade_builds_the_index_of_a_large_postgresql_journal(postgres):
    schema = postgres.new_schema()
    url = f"{postgres.url}&schema={schema}"
    db = await asyncpg.connect(postgres.url, server_settings={"search_path": schema})
    try:
        async with ActorSystem(url, shards=2) as system:
            await shop(system)
            await db.execute("DROP INDEX record_link")
            large = db.transaction()
            await large.start()
            await db.execute(f"UPDATE shard SET head = 1000000; {LINKS}")
            assert await db.fetchval("SELECT to_regclass('record_link')") is None
            await large.rollback()
            with pytest.raises(ConfigurationError, match="journal upgrade"):
                await read_lineage(system.store, "r-1")
            store = journal_from_url(url)
            await store.upgrade()
            await store.close()
            assert len(outline(await read_lineage(system.store, "r-1"))) == 9
        await db.execute("SET enable_seqscan = off")
        assert "record_link" in str(await db.fetch(f"EXPLAIN {READ_LINKED}", b"", 0, 1))
    finally:
        await db.close()
