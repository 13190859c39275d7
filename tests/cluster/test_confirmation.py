"""For how long a node may take itself for a member: the shell between membership and a store that is slow or away."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs

from actorkit._base.ids import NodeId
from actorkit.clock import SystemRandomness
from actorkit.cluster.cluster import Cluster, MembersChanged
from actorkit.cluster.settings import ClusterSettings
from actorkit.cluster.tasks import ClusterTask
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from tests.persistence.kit import LoopClock
from tests.support.waiting import spin_until

SETTINGS = ClusterSettings()
SURELY_S = SETTINGS.lease_s * (1 - SETTINGS.clock_rate_error)


class Store(MemoryJournal):
    """Answers announcements after their delays."""

    def __init__(self) -> None:
        super().__init__()
        self.delays: deque[tuple[float, float]] = deque()
        """For the next announcements: how long until it is carried out, and from then until it is answered."""
        self.asked: list[float] = []
        self.is_away = False

    async def heartbeat(self, *args: Any, **how: Any) -> Any:
        self.asked.append(asyncio.get_running_loop().time())
        if self.is_away:
            raise JournalUnavailable("it is away")
        until_done_s, until_answered_s = self.delays.popleft() if self.delays else (0.0, 0.0)
        await asyncio.sleep(until_done_s)
        answer = await super().heartbeat(*args, **how)
        await asyncio.sleep(until_answered_s)
        return answer


@pytest.fixture
async def store() -> Store:
    store = Store()
    await store.open(1)
    return store


def started(store: Store, name: str) -> Cluster:
    remoting: Any = SimpleNamespace(address="", register=lambda *_: None, send=lambda *_, **__: False)
    owner: Any = SimpleNamespace(confirmed=lambda: None, excluded=lambda: None)
    cluster = Cluster(
        remoting,
        store,
        node=NodeId(name, "1"),
        clock=LoopClock(),
        randomness=SystemRandomness(),
        fatal=lambda error: None,
        settings=SETTINGS,
    )
    cluster.start(owner)
    return cluster


@pytest.fixture
async def cluster(store: Store) -> AsyncIterator[Cluster]:
    cluster = started(store, "a")
    await cluster.joined()
    store.asked.clear()
    yield cluster
    await cluster.stop()


@pytest.mark.verifies("P5")
async def test_a_confirmation_counts_from_before_it_was_asked_for(cluster: Cluster, store: Store) -> None:
    store.delays.append((0.0, SETTINGS.announce_s - 0.1))
    await spin_until(lambda: store.asked)
    [asked_s] = store.asked
    await asyncio.sleep(SETTINGS.announce_s - 0.05)
    store.is_away = True
    await asyncio.sleep(asked_s + SURELY_S - 0.01 - asyncio.get_running_loop().time())
    assert cluster.valid()
    await asyncio.sleep(0.02)
    assert not cluster.valid()


@pytest.mark.verifies("an unreachable journal")
async def test_an_announcement_that_hangs_is_sent_again_before_the_lease_has_run_out(
    cluster: Cluster, store: Store
) -> None:
    store.delays.append((1_000.0, 0.0))
    for _ in range(100):
        await asyncio.sleep(0.05)
        assert cluster.valid()


async def test_one_that_was_taken_for_gone_is_no_member_until_it_has_joined_again(
    cluster: Cluster, store: Store
) -> None:
    former = cluster.owner
    await store.leave(former)
    cluster.look()
    await spin_until(lambda: cluster.owner != former)
    assert not cluster.valid()
    await cluster.joined()
    assert cluster.valid()
    assert cluster.owner not in ("", former)


@pytest.mark.parametrize(("says_it_leaves", "level"), [(True, "info"), (False, "warning")])
async def test_a_leave_that_no_heartbeat_has_shown_is_no_warning(cluster, store, says_it_leaves, level):
    other = started(store, "b")
    await spin_until(lambda: len(cluster.members) == 2)
    with capture_logs() as lines:
        if says_it_leaves:
            cluster._notified(MembersChanged(leaver=other.myself.node))
        await other.stop()
        await spin_until(lambda: len(cluster.members) == 1)
    assert [line["log_level"] for line in lines if line["event"] == "cluster.member_gone"] == [level]


async def test_a_store_that_is_away_is_said_to_be_once(cluster: Cluster, store: Store) -> None:
    store.is_away = True
    with capture_logs() as lines:
        await asyncio.sleep(150)
    assert [line["event"] for line in lines] == ["cluster.not_announced"]
    assert not cluster.valid()
    store.is_away = False
    await spin_until(cluster.valid)


@pytest.mark.verifies("P5")
async def test_a_late_answer_counts_from_when_it_was_asked_for(cluster: Cluster, store: Store) -> None:
    store.delays.append((0.0, 1.7))
    await spin_until(lambda: store.asked)
    store.is_away = True
    await asyncio.sleep(store.asked[0] + SURELY_S - 0.01 - asyncio.get_running_loop().time())
    assert cluster.valid()
    await asyncio.sleep(0.02)
    assert not cluster.valid()


async def test_heartbeats_do_not_pile_up_behind_the_lock_of_their_row(cluster: Cluster, store: Store) -> None:
    heartbeat = store.heartbeat
    row = asyncio.Lock()

    async def commit_slowly(*args: Any, **how: Any) -> Any:
        async with row:
            await asyncio.sleep(1.2)
            return await heartbeat(*args, **how)

    store.heartbeat = commit_slowly
    store.asked.clear()
    for _ in range(600):
        await asyncio.sleep(0.1)
        assert cluster.valid()
    assert len(store.asked) <= 50


@pytest.mark.verifies("P5")
async def test_a_late_copy_of_the_first_heartbeat_does_not_hide_a_removal(cluster: Cluster, store: Store) -> None:
    former = cluster.owner
    await store.leave(former)
    await store.heartbeat(former, b"", joins=True)
    await asyncio.sleep(2)
    assert cluster.owner not in ("", former)


async def test_a_task_reads_the_claims_of_others_after_its_own_is_stored(cluster: Cluster, store: Store) -> None:
    """Two nodes that read before their claims are stored would both run the task."""
    events = []
    heartbeat = store.heartbeat

    async def record_claims(member: str, record: bytes, **how: Any) -> Any:
        is_claim = b"starting" in record
        if is_claim:
            events.append("sent")
        answer = await heartbeat(member, record, **how)
        if is_claim:
            events.append("stored")
        return answer

    async def task(fence: int) -> None:
        events.append("started")

    store.heartbeat = record_claims
    store.asked.clear()
    store.delays.extend([(0.0, 1.5), (0.0, 0.6)])
    await spin_until(lambda: len(store.asked) == 2)
    running = ClusterTask(cluster, store, LoopClock(), "task", partial(task))
    await spin_until(lambda: "started" in events)
    await running.stop()
    assert events[:4] == ["sent", "stored", "sent", "stored"]
