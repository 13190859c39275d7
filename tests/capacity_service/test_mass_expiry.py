"""Many holds that are overdue at once, as after an outage. A late reminder frees them together."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Rejected
from actorkit.clock import SystemClock
from actorkit.journal.sqlite.backup import back_up, restore
from actorkit.testing import ActorSystems, SimulatedClusters, given
from actorkit.testing.checkers import read_contents
from examples.capacity_service.changes import change_reservation
from examples.capacity_service.checks.invariants import check_holds_ended, pools_of
from examples.capacity_service.domain import Confirmed, Expired, Held, PoolChange, PoolCreated, PoolNotFound
from examples.capacity_service.entity import Pool, PoolSettings
from examples.capacity_service.http.times import to_us
from tests.support.waiting import spin_until, until

CAPACITY = 1_000_000
NOON = datetime(2100, 1, 1, 12, tzinfo=UTC)


async def pool_with_holds(system: Any, count: int, hold_s: int = 60, pool_id: str = "p") -> Any:
    pool = system.get(Pool, pool_id)
    await pool.change(PoolChange(capacity=CAPACITY))
    await asyncio.gather(*(pool.hold(1, f"h{number}", hold_s) for number in range(count)))
    return pool


async def until_reserved(pool: Any, units: int, within_s: float = 30) -> None:
    async def is_reached() -> bool:
        return bool((await pool.describe()).reserved == units)

    await until(is_reached, f"{units} units are reserved", within_s=within_s)


async def reminders(system: ActorSystem) -> set[str]:
    store: Any = system.store
    page = await store.read_due(range(store.shards), until_us=1 << 62, limit=10_000, skip=())
    return {due.name for due in page.items}


async def check_journal(store: Any) -> None:
    """Every hold has ended once, none early, and every record of a pool is an event, as write tokens need."""
    contents = await read_contents(store)
    pools, violations = pools_of(record for stream in contents.streams.values() for record in stream)
    assert pools
    assert not violations + check_holds_ended(pools)


def expired_by(part: str, now: datetime, *events: Held | Confirmed) -> list[str]:
    then = given(Pool, PoolCreated(CAPACITY), *events).at(to_us(now)).when(lambda pool: pool.expire(part))
    return [event.part for event in then.events if isinstance(event, Expired)]


def test_a_late_reminder_frees_other_holds_but_none_that_can_still_be_confirmed() -> None:
    ends_ms = {"a": 0, "b": 249, "c": 250, "d": 5_000}
    holds = [Held(part, 1, NOON + timedelta(milliseconds=ms)) for part, ms in ends_ms.items()]
    assert expired_by("a", NOON, *holds) == ["a"]
    assert expired_by("a", NOON + timedelta(milliseconds=248), *holds) == ["a"]
    assert expired_by("a", NOON + timedelta(milliseconds=4_999), *holds) == ["c", "b", "a"]
    assert expired_by("a", NOON + timedelta(seconds=6), *holds, Confirmed("b")) == ["d", "c", "a"]


def test_a_command_frees_a_bounded_number_and_a_cancelled_reminder_none() -> None:
    holds = [Held(f"h{number}", 1, NOON) for number in range(300)]
    later = NOON + timedelta(days=3_000)
    assert len(expired_by("h0", later, *holds)) == 11
    assert expired_by("h0", later, *holds, Confirmed("h0")) == []
    assert expired_by("forgotten", later, *holds) == []


async def test_overdue_holds_are_freed_together_and_leave_no_reminder(actor_system: ActorSystems) -> None:
    system = await actor_system(Pool)
    pool = await pool_with_holds(system, 100)
    await pool.hold(7, "later", 600)
    await system.stop()
    actor_system.clock.jump(61)
    with mock.patch.object(Pool, "emit", autospec=True, side_effect=Pool.emit) as emit:
        system = await actor_system(Pool, journal=system.store)
        await until_reserved(system.get(Pool, "p"), 7)
    assert len([call for call in emit.call_args_list if call.args[1:]]) == 10
    assert await reminders(system) == {"later"}
    version = 1 + 101 + 100
    await system.view(Pool.availability).wait_for("p", version=version, deadline_s=5)
    assert (await system.state_at(Pool, "p", version=version - 1)).state.reserved == 8
    assert (await system.get(Pool, "p").confirm("later")).version == version + 1
    await check_journal(system.store)


@pytest.mark.thorough
@pytest.mark.heavy_cases("1", "2")
@pytest.mark.parametrize("seed", range(3))
async def test_each_unconfirmed_hold_keeps_a_reminder_of_its_own(actor_system: ActorSystems, seed: int) -> None:
    """Release 0.5 relies on that. Ids are used again here, so an old reminder could end a new hold."""
    random = Random(seed)
    system = await actor_system(Pool)
    pool = await pool_with_holds(system, 0)
    await pool_with_holds(system, 0, pool_id="q")
    steps: list[Callable[[str], Awaitable[object]]] = [
        lambda part: pool.hold(2, part, random.choice([1, 2, 5])),
        lambda part: pool.confirm(part),
        lambda part: pool.release(part, random.choice([1, None])),
        lambda part: pool.resize(part, 3),
        lambda part: change_reservation(system, "p", part, to_pool_id="q"),
        lambda part: system.atomically(pool.release(part, None), system.get(Pool, "none").reserve(1, None)),
    ]
    with mock.patch.object(Pool, "settings", PoolSettings(released_memory_s=0)):
        for _ in range(8):
            for _ in range(40):
                try:
                    [step] = random.choices(steps, weights=[5, 1, 1, 1, 1, 1])
                    await step(f"h{random.randrange(30)}")
                except Rejected:
                    continue
            unconfirmed: set[str] = set()
            for pool_id in "pq":
                state = (await system.state_at(Pool, pool_id, time_us=1 << 60)).state
                parts = [part for part, known in state.reservations.items() if known.expires_at is not None]
                assert sorted(part for slot in state.ending.values() for part in slot) == sorted(parts)
                assert all(state.ending.values())
                unconfirmed.update(parts)
            assert await reminders(system) == unconfirmed
            await system.stop()
            actor_system.clock.jump(random.choice([1.5, 3]))
            system = await actor_system(Pool, journal=system.store)
            pool = system.get(Pool, "p")

        async def has_none() -> bool:
            return not await reminders(system)

        await until(has_none, "all holds have ended")
    await check_journal(system.store)


@pytest.mark.thorough
@pytest.mark.heavy
async def test_a_large_slot_is_undone_without_reloading_the_pool(actor_system: ActorSystems) -> None:
    system = await actor_system(Pool)
    pool = await pool_with_holds(system, 600)
    # An undo log copies only small containers, so the pool also gets many slots.
    await asyncio.gather(*(pool.hold(1, f"alone{number}", 1_000 + number) for number in range(600)))
    with capture_logs() as logs:
        for call in (pool.confirm("h7"), pool.release("h8", None), pool.confirm("alone9"), pool.hold(1, "new", 60)):
            with pytest.raises(PoolNotFound):
                await system.atomically(call, system.get(Pool, "none").reserve(1, None))
    assert [each for each in logs if each["event"] == "entity.not_undone"] == []
    await system.stop()
    actor_system.clock.jump(2_000)
    system = await actor_system(Pool, journal=system.store)
    await until_reserved(system.get(Pool, "p"), 0)
    await check_journal(system.store)


@pytest.mark.thorough
@pytest.mark.parametrize("ahead_s", [10, 30 * 86_400])
async def test_holds_last_their_time_after_the_clock_is_set_back(actor_system: ActorSystems, ahead_s: int) -> None:
    system = await actor_system(Pool)
    actor_system.clock.jump(ahead_s)
    pool = await pool_with_holds(system, 0)
    actor_system.clock.jump(-ahead_s)
    began_s = actor_system.loop.time()
    await pool_with_holds(system, 20, hold_s=3)
    await pool.hold(100, "later", 6)
    await until_reserved(pool, 100)
    assert 3 <= actor_system.loop.time() - began_s < 4
    await until_reserved(pool, 0)
    assert 6 <= actor_system.loop.time() - began_s < 7
    await check_journal(system.store)


class ClockAhead(SystemClock):
    def wall_us(self) -> int:
        return super().wall_us() + 3_600_000_000


@pytest.mark.thorough
async def test_holds_that_a_restore_brings_back_expire_again(tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"
    async with ActorSystem(f"sqlite:///{journal}", entities=[Pool], shards=2) as system:
        await pool_with_holds(system, 150, hold_s=600)
    back_up(journal, tmp_path / "backup.db", mock.Mock())
    for _ in range(2):
        async with ActorSystem(f"sqlite:///{journal}", entities=[Pool], shards=2, clock=ClockAhead()) as system:
            await until_reserved(system.get(Pool, "p"), 0)
            assert await reminders(system) == set()
            await check_journal(system.store)
        restore(journal, tmp_path / "backup.db")


@pytest.mark.thorough
@pytest.mark.verifies("P14")
async def test_a_crash_during_a_mass_expiry_frees_each_hold_once(simulated_cluster: SimulatedClusters) -> None:
    cluster = await simulated_cluster(Pool, nodes=1)
    await pool_with_holds(cluster, 400)
    node = cluster.node("node-1")
    cluster.crash("node-1")
    node.clock.jump(61)
    with mock.patch.object(Pool, "forget", autospec=True, side_effect=Pool.forget) as forget:
        cluster.start("node-1")
        await spin_until(lambda: forget.called)
        cluster.crash("node-1")
    pools, _ = pools_of((await read_contents(cluster.world.stored)).streams["pool/p"])
    assert pools["pool/p"].reserved
    cluster.start("node-1")
    await cluster.heal()
    await until_reserved(cluster.get(Pool, "p"), 0)
    await check_journal(cluster.world.stored)
