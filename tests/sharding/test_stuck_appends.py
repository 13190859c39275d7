"""P8, P10: a planned leave does not wait without limit for a store that does not answer."""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit._node.config import SystemSettings
from actorkit.journal.sqlite import SqliteJournal
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from tests.node.purses import Purse
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough

DRAIN_S = 0.3


@asynccontextmanager
async def two(tmp_path: Path) -> AsyncGenerator[tuple[ActorSystem, ActorSystem, FaultyJournal]]:
    """Two nodes, and the way on which the first one reaches the store."""
    settings = SystemSettings(sharding=tuned(ShardingSettings, handoff_drain_s=DRAIN_S))
    journals = [FaultyJournal(SqliteJournal(tmp_path / "a.db")) for _ in range(2)]
    leaving, staying = (
        ActorSystem(
            journal,
            name=f"n{number}",
            shards=8,
            entities=(Purse,),
            settings=settings,
        )
        for number, journal in enumerate(journals)
    )
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        for system in (leaving, staying):
            await stack.enter_async_context(system)
        await asyncio.gather(*(system.served() for system in (leaving, staying)))
        yield leaving, staying, journals[0]


async def one_at(system: ActorSystem) -> str:
    """The id of an entity that this node owns."""
    statuses = {status.shard: status.owner for status in await system.shards()}
    for number in range(1000):
        if statuses[shard_of(f"purse/{number}", 8)] == str(system.node):
            return f"{number}"
    raise AssertionError("it owns nothing")


@pytest.mark.verifies("P8")
@pytest.mark.parametrize("fault", [BatchFault.HANG, BatchFault.HANG_LOST])
async def test_an_append_that_hangs_is_left_behind_and_its_command_acts_once_at_the_next_owner(
    tmp_path: Path, fault: BatchFault
) -> None:
    async with two(tmp_path) as (leaving, staying, journal):
        id = await one_at(leaving)
        journal.faults.append(fault)
        calls = [asyncio.ensure_future(leaving.get(Purse, id).put.options(deadline_s=30)(1))]
        while not journal.hung:
            await asyncio.sleep(0)
        calls.append(asyncio.ensure_future(staying.get(Purse, id).put.options(deadline_s=30)(1)))
        began_s = time.monotonic()
        await leaving.leave()
        assert time.monotonic() - began_s < 10, "the limit is handoff_drain_s and what moving takes"
        assert "n0" not in {status.owner.partition("#")[0] for status in await staying.shards()}
        assert sorted(await asyncio.gather(*calls)) == [1, 2]
        await journal.release_hung()
        assert await staying.get(Purse, id).put(1) == 3, "what arrives late is not stored"
        assert sorted(status.head for status in await staying.shards()) == [0] * 7 + [3]


async def test_an_append_that_was_stored_without_an_answer_is_found_by_the_next_owner(tmp_path: Path) -> None:
    async with two(tmp_path) as (leaving, staying, journal):
        id = await one_at(leaving)
        journal.faults.append(BatchFault.HANG)
        call = asyncio.ensure_future(leaving.get(Purse, id).put.options(deadline_s=30)(1))
        while not journal.hung:
            await asyncio.sleep(0)
        # The store has it, and the node is not told.
        assert await journal.inner.append(journal.batches[-1])
        await leaving.leave()
        assert await call == 1
        assert await staying.get(Purse, id).put(1) == 2
        await journal.release_hung()
