"""Two systems on one SQLite file, each with a connection of its own."""

import asyncio
from pathlib import Path

import pytest

from actorkit import ActorSystem, Rejected
from actorkit.clock import SystemClock
from actorkit.errors import NamespaceMismatch
from actorkit.journal.sqlite import SqliteJournal
from tests.persistence.actors import Account, Broke
from tests.persistence.kit import Nodes
from tests.support.waiting import spin_until

pytestmark = [pytest.mark.thorough, pytest.mark.short_lease]


async def system(nodes: Nodes, file: Path, **changes: object) -> ActorSystem:
    how = {"shards": 2, "deadline_default_s": 20.0, "append_timeout_s": 10.0, **changes}
    return await nodes.start(SqliteJournal(file), clock=SystemClock(), **how)  # type: ignore[arg-type]


async def test_a_system_that_was_taken_for_gone_forgets_and_joins_again(nodes: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "journal.db"
    first = await system(nodes, file)
    account = first.get(Account, "a")
    assert await account.put.options(idempotency_key="k")(1) == 1
    second = await system(nodes, file)
    await second.served()
    assert await second.get(Account, "a").put(2) == 3
    former = first.clustering.cluster.owner
    await second.store.leave(former)
    put, balance = asyncio.ensure_future(account.put(4)), asyncio.ensure_future(account.balance())
    assert (await put, await balance) == (7, 7)
    assert await account.put.options(idempotency_key="k")(1) == 1
    assert await second.get(Account, "a").balance() == 7
    await spin_until(lambda: first.clustering.cluster.owner not in ("", former))
    await second.stop()
    assert await account.balance() == 7


async def test_keys_refusals_and_events_survive_a_restart(nodes: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "journal.db"
    first = await system(nodes, file, snapshot_every_events=3)
    account = first.get(Account, "a")
    replies = [await account.put.options(idempotency_key=f"k{number}")(1) for number in range(10)]
    with pytest.raises(Broke):
        await account.take.options(idempotency_key="refused")(100)
    await first.stop()
    second = await system(nodes, file, keys_in_memory=2)
    account = second.get(Account, "a")
    assert await account.put(100) == 110
    assert [await account.put.options(idempotency_key=f"k{number}")(1) for number in range(10)] == replies
    with pytest.raises(Rejected) as refused:
        await account.take.options(idempotency_key="refused")(100)
    assert refused.value.details == {"left": 10}
    assert await account.balance() == 110


async def test_another_number_of_shards_is_refused(nodes: Nodes, tmp_path: Path) -> None:
    await system(nodes, tmp_path / "journal.db")
    with pytest.raises(NamespaceMismatch):
        await system(nodes, tmp_path / "journal.db", shards=3)


async def test_a_thousand_commands_on_many_entities_share_commits(nodes: Nodes, tmp_path: Path) -> None:
    first = await system(nodes, tmp_path / "journal.db")
    ids = [f"a{number}" for number in range(50)]
    replies = await asyncio.gather(*(first.get(Account, id).put(1) for _ in range(20) for id in ids))
    assert sorted(replies) == sorted(list(range(1, 21)) * 50)
    assert first.writer.batches < 200
    await first.stop()
    second = await system(nodes, tmp_path / "journal.db")
    assert [await second.get(Account, id).balance() for id in ids] == [20] * 50
