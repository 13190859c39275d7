"""The removal of a state costs the same, however many entities and kept keys there are. The tests count, not time."""

import asyncio
import json
import sqlite3
from collections import Counter as Counts
from contextlib import closing

import pytest

from actorkit import ActorSystem
from actorkit.errors import JournalCorrupt, JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore
from actorkit.journal.postgres.oldest import _READ_OLDEST as POSTGRES_READ
from actorkit.journal.records import OldestQuery
from actorkit.journal.sqlite import removal as sqlite_removal
from actorkit.journal.sqlite.oldest import _READ_OLDEST as SQLITE_READ
from actorkit.journal.sqlite.statements import look_up
from actorkit.persistence.extension.stream_starts import STATE_RECORD
from actorkit.readmodel.recovery.checkpoint_writer import CheckpointWriter
from actorkit.sharding.retention.latest_states import StateSweeper
from actorkit.sharding.retention.trimming import Trimmer
from actorkit.testing.forwarding import ForwardingStore
from tests.sharding.retention.kit import faults_of
from tests.state_actor.kit import HOUR_OF_KEYS, Counter, versions

pytestmark = pytest.mark.thorough

READS = "read_stream", "recent.read_stream", "read_outcomes", "read_oldest"


class Counting(ForwardingStore):
    """Counts the calls of each operation, and the outcomes that were read."""

    def __init__(self, inner):
        super().__init__(inner)
        self.counts = Counts()

    async def _forward(self, method, /, *args, **options):
        found = await super()._forward(method, *args, **options)
        self.counts[method] += 1
        if method == "read_outcomes":
            self.counts["outcomes"] += len(found)
        return found


@pytest.fixture
def sweeps_on_demand(monkeypatch, no_delay):
    monkeypatch.setattr(StateSweeper, "_first_s", 1e6)


async def add(system, ids, keys):
    counters = [system.get(Counter, str(id)) for id in range(ids)]
    for key in keys:
        await asyncio.gather(*(each.add.options(idempotency_key=str(key), deadline_s=60)(1) for each in counters))


async def sweep_states(system):
    for sweeper in system.retention._sweepers:
        if isinstance(sweeper, StateSweeper):
            await sweeper.sweep()


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
@pytest.mark.heavy_cases("postgresql")
async def test_a_sweep_of_many_entities_with_keys_takes_one_read_and_one_commit(journal):
    store = Counting(journal)
    async with ActorSystem(store, shards=4, operations="") as system:
        await add(system, 600, "a")
        await sweep_states(system)
        await add(system, 600, "bc")
        store.counts.clear()
        await sweep_states(system)
        assert system.counters.records_removed == 1200
        assert sum(store.counts[name] for name in READS) == 1
        assert store.counts["remove_records"] == 1
        assert await versions(store, "599") == [3]
        assert await faults_of(store) == []


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
async def test_a_new_owner_reads_only_the_entities_that_have_a_record_to_remove(database, monkeypatch):
    async with ActorSystem(database.url, shards=4, operations="") as first:
        await add(first, 60, "ab")
        await sweep_states(first)
        # The node ends without a last sweep, as in a crash.
        await first.retention.close()
        first.retention._sweepers.clear()
        await add(first, 2, "c")

    planned = []
    next_states = Trimmer.next_states

    async def noted(trimmer, shard, epoch, oldest, *args, **options):
        planned.append(oldest.events[0].stream)
        return await next_states(trimmer, shard, epoch, oldest, *args, **options)

    monkeypatch.setattr(Trimmer, "next_states", noted)
    async with ActorSystem(database.url, entities=[Counter], operations="") as second:
        await second.served()
        await second.get(Counter, "0").read()
        await sweep_states(second)
        assert sorted(planned) == ["state.counter/0", "state.counter/1"]
        assert await versions(second.store, "0") == [3]
        assert await versions(second.store, "1") == [3]


async def test_inherited_keys_expire_and_are_not_read_before(actor_system):
    store = Counting(MemoryJournal())
    first = await actor_system(Counter, journal=store, settings=HOUR_OF_KEYS)
    await add(first, 40, "ab")
    await asyncio.sleep(60)
    await first.stop()

    second = await actor_system(Counter, journal=store, settings=HOUR_OF_KEYS)
    await second.get(Counter, "0").read()
    store.counts.clear()
    await second.retention.sweep()
    assert store.counts["read_oldest"] == 0
    assert store.counts["read_outcomes"] == 0
    assert await store.count_keys("state.counter/39", since_us=0) == 2

    await asyncio.sleep(4200)
    assert await store.count_keys("state.counter/39", since_us=0) == 0
    assert await faults_of(store) == []


class WithoutBeginnings(MemoryJournal):
    async def read_beginnings(self, streams):
        raise JournalUnavailable("injected")


@pytest.mark.usefixtures("sweeps_on_demand")
async def test_a_sweep_that_cannot_read_the_beginnings_still_reads_many_entities_at_once(actor_system):
    store = Counting(WithoutBeginnings())
    system = await actor_system(Counter, journal=store)
    await add(system, 40, "a")
    await asyncio.sleep(1)
    await sweep_states(system)
    await add(system, 40, "b")
    await asyncio.sleep(1)
    store.counts.clear()
    await sweep_states(system)
    assert system.counters.records_removed == 40
    assert store.counts["read_oldest"] == 1
    assert sum(store.counts[name] for name in READS) == 1


class Damaged(ForwardingStore):
    """Fails each read that touches one entity, as a damaged page of a database does."""

    stream = "state.counter/0"

    async def _forward(self, method, /, *args, **options):
        is_read = method in READS or method == "read_beginnings"
        if is_read and (args[0] == self.stream or (not isinstance(args[0], str) and self.stream in args[0])):
            raise JournalCorrupt("A page is damaged.")
        return await super()._forward(method, *args, **options)


@pytest.mark.usefixtures("sweeps_on_demand")
async def test_an_inherited_entity_that_cannot_be_read_stops_no_other(actor_system):
    store = MemoryJournal()
    first = await actor_system(Counter, journal=store)
    await add(first, 5, "ab")
    first.retention._sweepers.clear()
    await first.stop()

    second = await actor_system(Counter, journal=Damaged(store))
    await second.get(Counter, "1").read()
    await asyncio.sleep(60)
    await second.retention.sweep()
    assert await versions(store, "0") == [1, 2]
    assert second.counters.records_removed == 4
    assert second.retention.failing == 1


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
async def test_the_states_of_transactions_go_without_a_read_of_the_kept_outcomes(journal):
    store = Counting(journal)
    async with ActorSystem(store, shards=4, operations="") as system:
        for key in "abcde":
            await system.atomically(*(system.get(Counter, id).add(1) for id in "xy"), idempotency_key=key)
        await asyncio.gather(*(system.get(Counter, id).add(1) for id in "xy"))
        await sweep_states(system)
        assert store.counts["read_outcomes"] == 0
        assert await versions(store, "x") == [6]
        assert await versions(store, "y") == [6]


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
async def test_a_large_state_among_small_ones_is_read_alone(journal):
    store = Counting(journal)
    async with ActorSystem(store, shards=4, operations="") as system:
        await add(system, 50, "a")
        await sweep_states(system)
        await add(system, 50, "b")
        await system.get(Counter, "7").note("n" * 200_000)
        store.counts.clear()
        await sweep_states(system)
        assert store.counts["read_stream"] == 1
        assert system.counters.records_removed == 51


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
async def test_sqlite_runs_few_statements_for_many_removals(tmp_path, monkeypatch):
    remove_all = sqlite_removal._remove_all
    statements = []

    def traced(db, removals):
        db.set_trace_callback(statements.append)
        try:
            return remove_all(db, removals)
        finally:
            db.set_trace_callback(None)

    async with ActorSystem(f"sqlite:///{tmp_path}/journal.db", operations="") as system:
        await add(system, 500, "a")
        await sweep_states(system)
        await add(system, 500, "b")
        monkeypatch.setattr(sqlite_removal, "_remove_all", traced)
        await sweep_states(system)
        assert system.counters.records_removed == 500
    # A trigger reports its statement again for each row.
    assert 0 < len(set(statements)) < 15


async def sqlite_steps(database, query):
    """The instructions that SQLite executes for the read."""
    steps = []
    ((_, statement, parameters),) = look_up(SQLITE_READ, [("state.counter/0", 2)])
    with closing(sqlite3.connect(database.place)) as db:
        db.set_progress_handler(lambda: steps.append(1), 1)
        db.execute(statement, (*parameters, *query)).fetchall()
    return len(steps)


async def postgres_rows(system, query):
    """The rows that the steps of PostgreSQL's plan return or drop."""
    read = system.store.parts.oldest._read
    explain = f"EXPLAIN (ANALYZE, FORMAT JSON) {POSTGRES_READ}"
    ((text,),) = await read(explain, [b"state.counter/0"], [2], query.type.encode(), *query[1:])
    plans = [json.loads(text)[0]["Plan"]]
    for plan in plans:
        plans += plan.get("Plans", ())
    return sum((plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)) * plan["Actual Loops"] for plan in plans)


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
async def test_the_read_does_not_pass_kept_keys_or_other_entities(database):
    costs = []
    async with ActorSystem(database.url, shards=1, operations="") as system:
        for ids, keys in ((3, range(5)), (30, range(5, 50))):
            await add(system, ids, keys)
            await sweep_states(system)
            await system.get(Counter, "0").add(1)
            oldest_key = await system.store.find_key("state.counter/0", "0", since_us=0)
            query = OldestQuery(STATE_RECORD, 1 << 60, b"tx:", oldest_key.time_us + 1, 1000)
            if database.engine == "SQLite":
                costs.append(await sqlite_steps(database, query))
            else:
                costs.append(await postgres_rows(system, query))
    assert 0 < costs[1] <= costs[0]


@pytest.mark.parametrize("keys_at_once", [1, 150])
async def test_an_expired_key_is_read_once_and_in_few_reads(actor_system, keys_at_once):
    store = Counting(MemoryJournal())
    system = await actor_system(Counter, journal=store, settings=HOUR_OF_KEYS, shards=1)
    add_one = system.get(Counter, "a").add
    for step in range(60):
        await asyncio.gather(*(add_one.options(idempotency_key=f"{step}-{n}")(1) for n in range(keys_at_once)))
        await asyncio.sleep(100)
    expired = 60 * keys_at_once - await store.count_keys("state.counter/a", since_us=0)
    assert expired >= 19 * keys_at_once
    # The sweep for leftovers reads one page.
    assert store.counts["outcomes"] <= expired + 101
    assert store.counts["read_outcomes"] <= 20


async def test_a_sweep_whose_bulk_read_fails_removes_the_same_records(actor_system):
    class Failing(MemoryJournal):
        async def read_oldest(self, limits, query):
            raise JournalUnavailable("injected")

    system = await actor_system(Counter, journal=Failing(), settings=HOUR_OF_KEYS)
    await add(system, 40, "abc")
    await system.atomically(*(system.get(Counter, id).add(1) for id in "01"), idempotency_key="k")
    await system.get(Counter, "0").add(1)
    await asyncio.sleep(600)
    assert await versions(system.store, "0") == [5]
    assert await system.store.count_keys("state.counter/0", since_us=0) == 4
    await asyncio.sleep(3600)
    assert await system.store.count_keys("state.counter/0", since_us=0) == 0
    assert await faults_of(system.store) == []


@pytest.mark.usefixtures("sweeps_on_demand")
async def test_each_partition_takes_one_read_and_one_commit(actor_system):
    databases = [Counting(MemoryJournal()) for _ in range(2)]
    store = PartitionedStore([Partition(n, each, f"db{n}") for n, each in enumerate(databases)])
    system = await actor_system(Counter, journal=store, shards=4)
    await add(system, 200, "a")
    # Virtual time must pass, or a sweep would not find these states old enough.
    await asyncio.sleep(1)
    await sweep_states(system)
    await asyncio.sleep(1)
    await add(system, 200, "b")
    await asyncio.sleep(1)
    for database in databases:
        database.counts.clear()
    await sweep_states(system)
    assert system.counters.records_removed == 200
    for database in databases:
        assert sum(database.counts[name] for name in READS) == 1
        assert database.counts["remove_records"] == 1


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
@pytest.mark.parametrize("damage", ["payload = x'80'", "type = x'ff'", "type = CAST(x'ff' AS TEXT)", "time_us = 'x'"])
async def test_a_damaged_state_keeps_the_one_before_it_and_stops_no_other_entity(tmp_path, damage):
    path = tmp_path / "journal.db"
    async with ActorSystem(f"sqlite:///{path}", shards=1, operations="") as system:
        await add(system, 5, "ab")
        with closing(sqlite3.connect(path, isolation_level=None, timeout=60)) as db:
            stream = "SELECT id FROM stream WHERE name = 'state.counter/0'"
            db.execute(f"UPDATE record SET {damage} WHERE sequence = 2 AND stream = ({stream})")
        await sweep_states(system)
        assert await versions(system.store, "0") == [1, 2]
        assert system.counters.records_removed == 4


@pytest.mark.asyncio
@pytest.mark.usefixtures("sweeps_on_demand")
@pytest.mark.parametrize("states", [1, 5])
@pytest.mark.parametrize("then", [0, 7])
async def test_the_copies_of_a_deleted_state_are_erased_once(journal, monkeypatch, states, then):
    erased = []

    async def erase(writer, stream, sequence):
        erased.append((stream, sequence))

    monkeypatch.setattr(CheckpointWriter, "erase", erase)
    async with ActorSystem(journal, shards=1, operations="") as system:
        counter = system.get(Counter, "a")
        for _ in range(states):
            await counter.add(1)
        await counter.close(then=then)
        await sweep_states(system)
        assert erased == [("state.counter/a", states + 1)]
        await counter.add(1)
        await sweep_states(system)
        assert len(await versions(journal, "a")) == 1
        assert len(erased) == 1
