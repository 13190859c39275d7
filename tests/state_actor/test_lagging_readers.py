"""Readers that are behind the journal, while retention removes the records that they have yet to read."""

import asyncio

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem, Deleted, writes
from actorkit.errors import DeclarationError
from actorkit.projection import AtLeastOnce, Projections, ProjectionSettings, Table, key, on, projector
from actorkit.projection.reading import ShardReader
from tests.state_actor.kit import Count, Counter, Ledger, trimmed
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
    class Farewells(AtLeastOnce, entities=[Counter]):
        @on(Deleted)
        async def deleted(self, event: Deleted) -> None: ...

    async with ActorSystem("memory://", operations="") as system:
        with pytest.raises(DeclarationError, match=r"Farewells.*Counter.*send a message"):
            Projections(system, f"sqlite:///{tmp_path}/tables.db", [Farewells()])
