"""Projections over partitions that fail, or that are read at different moments."""

import asyncio
import random
from contextvars import ContextVar
from itertools import accumulate

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit import ActorSystem, atomically
from actorkit.projection import Projection, Projections, Table, key, on
from actorkit.projection.logs.cursors import Cursor
from actorkit.projection.logs.partition_reader import PartitionReader
from actorkit.projection.running.health import Health
from actorkit.transactions.shares import transaction_id
from tests.partitions.operated import SHARDS, Database, journal_of
from tests.partitions.outages import Added, Tally, begun, faults, ids_in, outage, promptly
from tests.projection.kit import projector_of
from tests.support.tiers import slow, slow_after
from tests.support.waiting import until
from tests.transactions.consumer import Consumer

pytestmark = pytest.mark.thorough


class Totals(Table):
    id: str = key()
    total: int = 0

    @on(Added)
    def added(self, event: Added) -> None:
        self.total += event.amount


class NewTotals(Table, name="totals", version=2):
    id: str = key()
    total: int = 0

    @on(Added)
    def added(self, event: Added) -> None:
        self.total += 100 * event.amount


class InOrder(Projection, ordered=True):
    rows = sa.Table("in_order", sa.MetaData(), sa.Column("total", sa.Integer))

    @on(Added)
    async def added(self, event: Added, db: AsyncConnection) -> None:
        await db.execute(self.rows.insert().values(total=event.amount))


async def total(projections, table):
    async with projections.engine.connect() as db:
        return await db.scalar(sa.select(sa.func.sum(sa.column("total"))).select_from(sa.table(table)))


async def test_a_routine_check_reads_only_the_partitions_of_its_own_shards(tmp_path, monkeypatch):
    store, (_, other) = journal_of()
    async with (
        ActorSystem(store, shards=SHARDS, entities=[Tally]) as system,
        Projections(system, f"sqlite:///{tmp_path}/tables.db", [Totals]) as projections,
    ):
        for number in (0, 1):
            await system.get(Tally, *ids_in(number, 1)).add(1)
        await projections.caught_up(Totals)
        projector = projector_of(projections, "totals")
        health = Health(projector._source, projector._progress, projector._letters, projector._output, 1, lambda: [0])
        await health.check()
        await system.get(Tally, *ids_in(0, 1)).add(1)
        await projections.caught_up(Totals)
        forward, called = Database._forward, set()

        def note(self, method, /, *args, **options):
            if is_checking.get():
                called.add(self)
            return forward(self, method, *args, **options)

        is_checking = ContextVar("is_checking", default=False)
        is_checking.set(True)
        monkeypatch.setattr(Database, "_forward", note)
        await health.check(is_routine=True)
        assert other not in called
        await health.check()
        assert other in called


@pytest.mark.heavy_cases("frozen")
@pytest.mark.parametrize("fault", ["down", slow("frozen")])
async def test_only_ordered_projections_stop_and_all_name_the_partition(tmp_path, fault):
    store, (_, database) = journal_of()
    (live,), (dead,), ordered = ids_in(0, 1), ids_in(1, 1), InOrder()
    async with (
        ActorSystem(store, shards=SHARDS, entities=[Tally]) as system,
        Projections(system, f"sqlite:///{tmp_path}/tables.db", [Totals, ordered]) as projections,
    ):
        await system.get(Tally, dead).add(1)
        await asyncio.gather(projections.caught_up(Totals), projections.caught_up(ordered))
        with outage(database, fault):
            await system.get(Tally, live).add(2)
            await projections.reached(Totals, live, deadline_s=60)
            assert "Partition 1" in await projections.problem(Totals)
            assert "Partition 1" in await projections.problem(ordered)
            assert (await total(projections, "totals"), await total(projections, "in_order")) == (3, 1)
        await system.get(Tally, dead).add(4)
        await until(lambda: not system.partition_problems)
        await asyncio.gather(projections.caught_up(Totals), projections.caught_up(ordered))
        assert (await total(projections, "totals"), await total(projections, "in_order")) == (7, 7)
        assert await projections.problem(Totals) == ""


@pytest.mark.slow
@faults
@pytest.mark.heavy_cases("frozen")
async def test_a_new_version_starts_during_an_outage_but_is_shown_only_when_whole(tmp_path, fault):
    """A reader of healthy shards failed to start in https://github.com/vitessio/vitess/issues/15916."""
    store, (_, database) = journal_of()
    (live,), (dead,), url = ids_in(0, 1), ids_in(1, 1), f"sqlite:///{tmp_path}/tables.db"
    async with ActorSystem(store, shards=SHARDS, entities=[Tally]) as system:
        await begun(system.get(Tally, id).add(1) for id in (live, dead))
        async with Projections(system, url, [Totals]) as projections:
            await projections.caught_up(Totals)
        with outage(database, fault):
            async with Projections(system, url, [NewTotals]) as projections:
                await until(lambda: total(projections, "totals_2"))
                # Queries still read the old version, so no write can be confirmed.
                with pytest.raises(TimeoutError):
                    await projections.reached(NewTotals, live, deadline_s=0.2)
                assert "Partition 1" in await projections.problem(NewTotals)
                assert await total(projections, "totals") == 2
                database.fault = ""
                await until(lambda: not system.partition_problems)
                await projections.caught_up(NewTotals)
                assert await total(projections, "totals") == 200


@faults
async def test_a_batch_does_not_wait_for_a_silent_partition(actor_system, fault):
    store, (_, database) = journal_of()
    system = await actor_system(Tally, journal=store, shards=SHARDS)
    await begun(system.get(Tally, *ids_in(n, 1)).add(1) for n in (0, 1))
    reader, cursors = PartitionReader(store, 100, 2), dict.fromkeys(range(SHARDS), Cursor(0))
    with outage(database, fault):
        (first,) = await promptly(reader.next(range(SHARDS), cursors))
    (second,) = await until(lambda: reader.next(range(SHARDS), cursors | {first.shard: first.last}))
    assert (first.shard % 2, second.shard % 2) == (0, 1)


@pytest.mark.parametrize("shards", [range(SHARDS), range(0, SHARDS, 2)], ids=["both partitions", "one partition"])
async def test_a_batch_is_full_whichever_partitions_the_node_has(actor_system, shards):
    store, _ = journal_of()
    system = await actor_system(Tally, journal=store, shards=SHARDS)
    await begun(system.get(Tally, id).add(1) for n in (0, 1) for id in ids_in(n, 20))
    reader = PartitionReader(store, 10, 2)
    pages = await reader.next(shards, dict.fromkeys(shards, Cursor(0)))
    reader.close()
    assert sum(page.last.position - page.after.position for page in pages) == 10


@pytest.mark.parametrize("seed", slow_after(2, range(10), long_after=4))
async def test_the_merge_keeps_causes_first_and_transactions_whole(actor_system, monkeypatch, seed):
    """Every call to a partition takes a random time, so no reading of the heads is one moment."""
    chance, forward = random.Random(seed), Database._forward

    async def delayed(self, method, /, *args, **options):
        await asyncio.sleep(chance.random() * (0.05 if "read_leases" in method else 0.005))
        return await forward(self, method, *args, **options)

    async def count_up():
        for number in range(1, 61):
            await system.get(Tally, f"c{chance.randrange(9)}").add(number)

    async def transfer():
        for _ in range(15):
            one, other = (system.get(Tally, f"t{n}") for n in chance.sample(range(9), 2))
            await atomically(one.add(1), other.add(-1))

    def amounts(events, *, transferred):
        decode = Tally.entity_type.codec.decode
        return [decode(e.type, e.version, e.payload).amount for e in events if bool(transaction_id(e)) == transferred]

    monkeypatch.setattr(Database, "_forward", delayed)
    store, _ = journal_of(4)
    system = await actor_system(Tally, journal=store, shards=SHARDS)
    consumer, writing = Consumer(store, chance.choice([3, 100])), asyncio.gather(count_up(), transfer(), transfer())
    while not writing.done() or await consumer.step() or await consumer.step():
        await consumer.step()
        if chance.random() < 0.2:
            consumer.restart()
    await writing
    events = [event for batch in consumer.batches for event in batch]
    assert amounts(events, transferred=False) == list(range(1, 61))
    assert list(accumulate(amounts(events, transferred=True)))[1::2] == [0] * 30
    assert not any(sum(amounts(batch, transferred=True)) for batch in consumer.batches)
