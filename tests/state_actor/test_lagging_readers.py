"""Readers that are behind the journal, while retention removes the records that they have yet to read."""

import asyncio
from itertools import product

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem, Deleted, PersistentActor, command, writes
from actorkit.errors import DeclarationError
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, ProjectionSettings, Table, key, on
from actorkit.projection.logs.reading import ShardReader
from actorkit.projection.running import projector
from actorkit.sharding.retention import latest_states
from tests.state_actor.kit import Booked, Count, Counter, Ledger, Sum, trimmed
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio]


class Totals(Table, name="state_latest"):
    id: str = key()
    total: int = 0

    @on(Count)
    def stored(self, state: Count) -> None:
        self.total = state.total


@pytest.mark.parametrize("has_token", [False, True])
async def test_a_wait_for_a_table_does_not_end_at_a_removed_state(tmp_path, monkeypatch, no_delay, has_token):
    may_read = asyncio.Semaphore(0)
    has_heads = asyncio.Event()
    next_batch = ShardReader.next
    heads_of = projector.heads_of

    async def slow_batch(self, *args):
        await may_read.acquire()
        return await next_batch(self, *args)

    async def noted_heads(*args):
        heads = await heads_of(*args)
        if asyncio.current_task().get_name() == "waiting":
            has_heads.set()
        return heads

    monkeypatch.setattr(ShardReader, "next", slow_batch)
    monkeypatch.setattr(projector, "heads_of", noted_heads)
    monkeypatch.setattr(projector, "_SHORT_WAIT_S", 0.5)
    settings = ProjectionSettings(events_max=2)
    async with ActorSystem("memory://", shards=1, operations="") as system:
        with writes() as written:
            await system.get(Counter, "a").add(1)
        await system.get(Ledger, "l").add(1)
        async with Projections(system, f"sqlite:///{tmp_path}/tables.db", [Totals], settings=settings) as projections:

            async def read():
                await projections.caught_up(Totals, written.token if has_token else None, deadline_s=60)
                async with projections.engine.connect() as db:
                    return (await db.execute(sa.text("SELECT * FROM state_latest"))).all()

            waiting = asyncio.create_task(read(), name="waiting")
            await has_heads.wait()
            await system.get(Counter, "a").add(1)
            await until(lambda: trimmed(system, "a"))
            await asyncio.wait([waiting], timeout=0.5)
            # This batch reaches the heads that the reader waits for, and has no state.
            may_read.release()
            await asyncio.wait([waiting], timeout=0.5)
            monkeypatch.setattr(may_read, "acquire", lambda: asyncio.sleep(0))
            may_read.release()
            assert await waiting == [("a", 2)]


async def test_a_sink_cannot_follow_deletions_that_a_new_state_removes(tmp_path):
    class Farewells(AtLeastOnce, name="farewells", entities=[Counter]):
        @on(Deleted)
        async def deleted(self, event: Deleted) -> None: ...

    async with ActorSystem("memory://", operations="") as system:
        with pytest.raises(DeclarationError, match=r"Farewells.*Counter.*send a message"):
            Projections(system, f"sqlite:///{tmp_path}/tables.db", [Farewells()])


class Account(PersistentActor[Sum, Booked], name="state.account"):
    """Its name sorts before the counter's, and the ledger's after it. So each kind commits some transactions."""

    @command
    def add(self, n: int) -> None:
        self.emit(Booked(n))


class Bookings(Projection, name="state_bookings", ordered=True):
    lines = sa.Table("bookings", sa.MetaData(), sa.Column("n", sa.Integer))

    @on(Booked)
    async def booked(self, event: Booked, cause: Cause, db) -> None:
        await db.execute(sa.insert(self.lines).values(n=event.n))


@pytest.mark.parametrize(("events_max", "is_trimmed"), [(1, True), (2, False), (2, True), (100, False)])
async def test_an_ordered_reader_applies_a_transaction_with_states_once(tmp_path, monkeypatch, events_max, is_trimmed):
    settings = ProjectionSettings(events_max=events_max)
    bookings = Bookings()
    async with ActorSystem("memory://", shards=2, operations="") as system:
        for n, (kind, id) in enumerate(product([Account, Ledger] * 2, "abc")):
            await system.atomically(system.get(Counter, id).add(1), system.get(kind, "x").add(n))
        if is_trimmed:
            monkeypatch.setattr(latest_states, "STATES_KEPT_S", 0.0)
            await until(lambda: trimmed(system, "c"))
        async with Projections(system, f"sqlite:///{tmp_path}/tables.db", [bookings], settings=settings) as projections:
            await projections.caught_up(bookings, deadline_s=60)
            async with projections.engine.connect() as db:
                assert sorted(await db.scalars(sa.select(Bookings.lines))) == list(range(12))
