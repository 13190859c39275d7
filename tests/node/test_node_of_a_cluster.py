"""ActorSystem as a node of a cluster: two systems of one process, over real sockets, on one journal."""

import asyncio
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from actorkit import ActorSystem, PersistentActor, Unavailable, command
from actorkit.journal.protocols import Append
from actorkit.journal.records import AppendResult
from tests.node.purses import Purse, two
from tests.persistence.actors import AccountState, Put
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def owners(system: ActorSystem) -> set[str]:
    return {status.owner.partition("#")[0] for status in await system.shards()}


async def test_a_node_that_leaves_hands_over_its_shards_and_goes_on_answering(tmp_path: Path) -> None:
    async with two(tmp_path) as (leaving, staying):
        for number in range(20):
            assert await leaving.get(Purse, f"p{number}").put(1) == 1
        assert await owners(staying) == {"n0", "n1"}
        calls = [asyncio.ensure_future(leaving.get(Purse, f"p{number}").put(1)) for number in range(20)]
        await leaving.leave()
        # The last ones may not have been taken yet.
        assert "n0" not in await owners(staying)
        assert await asyncio.gather(*calls) == [2] * 20
        assert [await leaving.get(Purse, f"p{number}").put(1) for number in range(20)] == [3] * 20
        # Once more is no harm, and neither is stopping after it.
        await leaving.leave()
        await leaving.stop()
        assert [await staying.get(Purse, f"p{number}").put(1) for number in range(20)] == [4] * 20


async def test_a_node_that_stops_waits_for_the_answers_of_others(tmp_path: Path) -> None:
    async with two(tmp_path) as (stopping, staying):
        append, may_append = staying.store.append, asyncio.Event()

        async def append_later(batch: Sequence[Append]) -> list[AppendResult]:
            await may_append.wait()
            return await append(batch)

        staying.store.append = append_later  # type: ignore[method-assign]
        calls = [asyncio.ensure_future(stopping.get(Purse, f"p{number}").put(1)) for number in range(20)]
        stop = asyncio.ensure_future(stopping.stop())
        while any(shard.epoch for shard in stopping.region.shards):
            await asyncio.sleep(0.01)
        stopped, _ = await asyncio.wait([stop], timeout=0.1)
        assert not stopped
        may_append.set()
        assert await asyncio.gather(*calls) == [1] * 20
        await stop


async def test_the_read_model_shows_what_others_have_written_and_how_old_it_may_be(tmp_path: Path) -> None:
    async with two(tmp_path) as systems:
        for number in range(10):
            await systems[number % 2].get(Purse, f"p{number}").put(7)
        for system in systems:
            while system.ready is not None:
                await asyncio.sleep(0.01)
            for number in range(10):
                await system.view(Purse.balance).wait_for(f"p{number}", version=1, deadline_s=20)
            while system.ready is not None:
                await asyncio.sleep(0.005)
            assert 0 < system.read_model_age_s < 20
        assert [member.labels["http"] for member in systems[0].members] == ["0", "1"]


async def test_a_system_that_is_alone_has_nobody_to_hand_anything_over_to(tmp_path: Path) -> None:
    async with ActorSystem(entities=(Purse,)) as system:
        assert await system.get(Purse, "p").put(1) == 1
        await system.leave()
        assert await system.get(Purse, "p").put(1) == 2
        assert [member.node for member in system.members] == [system.node]
        async with asyncio.timeout(10):
            # It is computed anew only some milliseconds after somebody has asked.
            while system.read_model_age_s:
                await asyncio.sleep(0.005)


async def test_systems_with_other_journals_are_other_clusters(tmp_path: Path) -> None:
    stranger = ActorSystem(f"sqlite:///{tmp_path}/another.db", name="stranger", entities=(Purse,))
    async with two(tmp_path) as systems, stranger:
        await stranger.served()
        assert [member.node.name for member in stranger.members] == ["stranger"]
        assert [member.node.name for member in systems[0].members] == ["n0", "n1"]


async def test_systems_without_a_name_are_told_apart(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/a.db"
    async with asyncio.timeout(30), ActorSystem(url, entities=(Purse,)) as first, ActorSystem(url) as second:
        await asyncio.gather(first.served(), second.served())
        assert len(await owners(first)) == 2


@pytest.mark.slow
@pytest.mark.short_lease
@pytest.mark.heavy
async def test_what_is_done_to_a_copy_of_a_journal_is_not_done_to_the_original_that_is_in_use(tmp_path: Path) -> None:
    async with two(tmp_path) as systems:
        assert [await systems[0].get(Purse, f"p{number}").put(1) for number in range(20)] == [1] * 20
        with (
            closing(sqlite3.connect(tmp_path / "a.db")) as original,
            closing(sqlite3.connect(tmp_path / "copy.db")) as copy,
        ):
            original.backup(copy)
        async with ActorSystem(f"sqlite:///{tmp_path}/copy.db", name="copy", entities=(Purse,)) as other:
            await until(lambda: other.ready is None)  # The copy lists members whose leases must expire.
            assert [await other.get(Purse, f"p{number}").put(1) for number in range(20)] == [2] * 20
        assert [await systems[0].get(Purse, f"p{number}").put(1) for number in range(20)] == [2] * 20


async def test_a_system_that_owns_nothing_asks_the_others(tmp_path: Path) -> None:
    async with two(tmp_path), ActorSystem(f"sqlite:///{tmp_path}/a.db", name="job", owns=False) as job:
        assert [await job.get(Purse, f"p{number}").put(1) for number in range(20)] == [1] * 20
        assert await owners(job) == {"n0", "n1"}


async def test_where_all_systems_own_nothing_a_call_says_so(tmp_path: Path) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/a.db", owns=False) as job:
        with pytest.raises(Unavailable, match=r"no node.* owns"):
            await job.get(Purse, "p").put.options(deadline_s=1.0)(1)


async def test_a_client_whose_nodes_are_all_down_is_told_so(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/a.db"
    async with ActorSystem(url):
        pass
    async with ActorSystem(url, client=True, owns=False) as client:
        with pytest.raises(Unavailable, match=r"\bdown\b") as caught:
            await client.get(Purse, "p").put.options(deadline_s=1.0)(1)
    assert "owns=False" not in str(caught.value)


async def test_a_call_that_its_owner_does_not_know_says_at_which_node(tmp_path: Path) -> None:
    class Other(PersistentActor[AccountState, Put], name="twice"):
        pass

    class Twice(PersistentActor[AccountState, Put], name="twice"):
        @command
        def put(self, amount: int) -> None:
            self.emit(Put(amount))

    job = ActorSystem(f"sqlite:///{tmp_path}/a.db", name="job", owns=False, entities=(Twice,))
    async with two(tmp_path), job:
        with pytest.raises(Unavailable, match=r"node n\d\b.* 2 .*'twice'"):
            await job.get(Twice, "p").put(1)
    del Other
