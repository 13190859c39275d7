"""``Pool`` without HTTP: its checks of arguments, and holds on virtual time."""

import asyncio
from datetime import datetime
from unittest import mock

import msgspec
import pytest
from structlog.testing import capture_logs

from actorkit import Rejected, context
from actorkit.testing import given
from examples.capacity_service.changes import change_reservation
from examples.capacity_service.domain import (
    Confirmed,
    InsufficientCapacity,
    InvalidChange,
    Plan,
    PoolChange,
    PoolCreated,
    PoolNotFound,
    ReservationExpired,
    ReservationNotFound,
    Reserved,
    Terms,
)
from examples.capacity_service.entity import Pool, PoolSettings


@pytest.mark.parametrize(
    "call",
    [
        lambda pool: pool.reserve(0, None),
        lambda pool: pool.reserve(-1, None),
        lambda pool: pool.reserve(1_000_001, None),
        lambda pool: pool.reserve(1, "~mine"),
        lambda pool: pool.hold(1, None, 0),
        lambda pool: pool.hold(1, None, 2_592_001),
        lambda pool: pool.release("a", -1),
        lambda pool: pool.resize("a", 0),
        lambda pool: pool.depart("a", -1, "q"),
        lambda pool: pool.change(PoolChange(capacity=-1)),
        lambda pool: pool.change(PoolChange(region="")),
        lambda pool: pool.change(PoolChange(labels={"a b": "c"})),
        lambda pool: pool.change(PoolChange(ends_at=datetime.fromisoformat("2026-01-01T00:00"))),
        lambda pool: pool.adjust(PoolChange(capacity=1), add_capacity=1),
    ],
)
def test_a_pool_rejects_invalid_arguments(call):
    given(Pool, PoolCreated(10), Reserved("a", 2)).when(call).rejects(InvalidChange)


def test_the_clock_decides_while_the_reminder_is_late():
    held = given(Pool, PoolCreated(10)).when(lambda pool: pool.hold(2, "a", 60))
    confirmed = held.later(59.999).and_when(lambda pool: pool.confirm("a")).emits(Confirmed)
    confirmed.later(1).and_when(lambda pool: pool.expire("a")).state(lambda state: state.reserved == 2)
    late = held.later(60)
    late.and_when(lambda pool: pool.confirm("a")).rejects(ReservationExpired)
    late.and_when(lambda pool: pool.resize("a", 1)).rejects(ReservationExpired)
    late.and_when(lambda pool: pool.depart("a", None, "q")).rejects(ReservationExpired)
    late.and_when(lambda pool: pool.hold(2, "a", 60)).rejects(ReservationExpired)
    late.and_when(lambda pool: pool.reserve(2, "a")).rejects(ReservationExpired)


async def test_a_hold_expires_on_time_with_the_units_that_it_has_then(actor_system):
    system = await actor_system(Pool)
    source = system.get(Pool, "p")
    target = system.get(Pool, "q")
    await source.change(PoolChange(capacity=15))
    await target.change(PoolChange(capacity=2))
    for part in ("confirmed", "released", "reduced", "grown", "moved", "not-moved"):
        await source.hold(2, part, 60)
    await asyncio.sleep(30)
    await source.resize("grown", 5)
    await source.confirm("confirmed")
    await source.release("released", None)
    await source.release("reduced", 1)
    await change_reservation(system, "p", "moved", to_pool_id="q")
    with pytest.raises(InsufficientCapacity):
        await change_reservation(system, "p", "not-moved", to_pool_id="q")
    await source.adjust(PoolChange(), closed=True)
    await asyncio.sleep(29)
    assert (await source.describe()).reserved == 10
    assert (await target.describe()).reserved == 2
    await asyncio.sleep(2)
    assert (await target.describe()).reserved == 0
    last = await source.describe()
    assert last.reserved == 2
    assert (await source.reservation("released")).status == "released"
    # Reminders and rejected moves take no event number, so tokens and the past agree with the pool's version.
    assert (await system.state_at(Pool, "p", version=last.version)).state.version == last.version


async def test_a_write_that_changes_nothing_takes_no_version(actor_system):
    system = await actor_system(Pool)
    source = system.get(Pool, "p")
    target = system.get(Pool, "q")
    part = "a" * 128
    with pytest.raises(Rejected):
        await source.adjust.options(idempotency_key="early")(PoolChange(), if_version=1)
    await source.change(PoolChange(capacity=9))
    await target.change(PoolChange(capacity=1))
    await source.hold(2, part, 60)
    await source.hold.options(idempotency_key="again")(2, part, 60)
    with pytest.raises(InsufficientCapacity):
        await change_reservation(system, "p", part, to_pool_id="q", key="too-large")
    await change_reservation(system, "p", part, quantity=2, key="same")
    for key in "ab":
        await system.atomically(source.confirm(part), source.confirm(part), target.describe(), idempotency_key=key)
    await source.hold(1, "early", 60)
    await source.expire("early")  # Its reminder will find nothing to do.
    await asyncio.sleep(61)
    moved = await change_reservation(system, "p", part, quantity=1, to_pool_id="q", key="fits")
    assert moved.versions == {"p": 6, "q": 2}
    for pool_id, last in moved.versions.items():
        assert system.view(Pool.availability).select().page().entries[pool_id].version == last
        for version in range(1, last + 1):
            assert (await system.state_at(Pool, pool_id, version=version)).state.version == version


async def test_a_rejected_transaction_undoes_the_changes_of_slots_without_reloading_the_pool(actor_system):
    system = await actor_system(Pool)
    pool = system.get(Pool, "p")
    await pool.change(PoolChange(slots={f"s{number}": 2 for number in range(1_000)}))
    await pool.hold(1, "a", 60, ("s1", "s2"))
    before = await pool.describe()
    calls = [
        pool.reserve(1, None, ("s2", "s3")),
        pool.resize("a", 2, None, ("s2", "s4")),
        pool.release("a", None),
        pool.change(PoolChange(slots={"s1": None, "new": 5})),
    ]
    with capture_logs() as logs:
        for call in calls:
            with pytest.raises(PoolNotFound):
                await system.atomically(call, system.get(Pool, "q").reserve(1, None))
            assert await pool.describe() == before
    assert [each for each in logs if each["event"] == "entity.not_undone"] == []


async def test_a_rejected_transaction_undoes_each_command_without_reloading_the_pool(actor_system):
    system = await actor_system(Pool)
    pool = system.get(Pool, "p")
    await pool.change(PoolChange(capacity=9))
    await pool.reserve(1, "old")
    await pool.release("old", None)
    held = await pool.hold(2, "a", 60)
    before = await pool.describe()
    plan = Plan("~new", Terms(2, datetime.fromisoformat(held.expires_at)), confirmed=False)
    with context(move=msgspec.json.encode(plan).decode()):
        depart = pool.depart("a", None, "q")
        arrive = pool.arrive()
    calls = [
        pool.reserve(1, None),
        pool.hold(1, "b", 60),
        pool.reserve_one_of(2, 1, None, 60),
        pool.confirm("a"),
        pool.expire("a"),
        pool.release("a", None),
        pool.resize("a", 3),
        depart,
        arrive,
        pool.change(PoolChange(labels={"a": "b"})),
        pool.adjust(PoolChange(), add_capacity=1, closed=True),
    ]
    await asyncio.sleep(1)
    # With this setting, the commands also forget the old reservation.
    with capture_logs() as logs, mock.patch.object(Pool, "settings", PoolSettings(released_memory_s=0)):
        for call in calls:
            with pytest.raises(PoolNotFound):
                await system.atomically(call, system.get(Pool, "q").reserve(1, None))
            assert await pool.describe() == before
    assert [each for each in logs if each["event"] == "entity.not_undone"] == []
    assert (await pool.reservation("old")).status == "released"
    await asyncio.sleep(60)
    assert (await pool.reservation("a")).status == "expired"
    assert (await pool.reservation("a")).moved_to is None


def test_an_expired_hold_is_forgotten_after_a_day():
    held = given(Pool, PoolCreated(10)).when(lambda pool: pool.hold(2, "a", 60))
    expired = held.later(60).and_when(lambda pool: pool.expire("a"))
    for after_s, rejection in [(86_399, ReservationExpired), (86_401, ReservationNotFound)]:
        later = expired.later(after_s).and_when(lambda pool: pool.reserve(1, "b"))
        later.and_when(lambda pool: pool.confirm("a")).rejects(rejection)


@pytest.mark.thorough
async def test_the_token_of_a_closed_pool_outlives_its_entry_in_the_view(simulated_cluster):
    cluster = await simulated_cluster(Pool, nodes=2)
    await cluster.get(Pool, "p").change(PoolChange(capacity=1))
    closed = await cluster.get(Pool, "p").adjust(PoolChange(), closed=True)

    async def read(system):
        view = system.view(Pool.availability)
        await view.wait_for("p", version=closed.version, deadline_s=2)
        return view.get("p")

    for age_s in (0, 30):
        await asyncio.sleep(age_s)
        for node in ("node-1", "node-2"):
            assert await cluster.on(node, read) is None
