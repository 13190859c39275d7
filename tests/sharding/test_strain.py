"""Work for which no call waits gives way while the cluster's calls are slow."""

import asyncio
from math import inf

import pytest

from actorkit.load.background import Strain
from tests.sharding.slow_world import (
    EVENT_S,
    EVENTS,
    PEAK,
    WITHOUT_SNAPSHOTS,
    Diary,
    Quote,
    fill,
    ids_owned_by,
    offer,
    on,
    run,
)

pytestmark = pytest.mark.thorough


def test_the_pause_follows_the_slowest_node_and_fades():
    now_s = 0.0
    strain = Strain(lambda: now_s)
    strain.note_calls(0.01)
    assert strain.pause_s(1.0) == 0
    strain.note_peer(1.0)
    assert strain.pause_s(1.0) == 3
    assert strain.own_level == 0, "a peer's level must not come back to that peer"
    strain.note_calls(60.0)
    assert strain.own_level == 1
    now_s = 3.0
    assert strain.pause_s(1.0) == 0


def test_the_pause_is_much_longer_while_a_backlog_can_still_be_served():
    now_s = 0.0
    strain = Strain(lambda: now_s)
    peer = Strain(lambda: now_s)
    strain.note_backlog(0.2)
    assert strain.pause_s(0.1) < 0.1
    strain.note_backlog(1.0)
    peer.note_peer(strain.own_level)
    assert strain.pause_s(0.25) == 3
    assert peer.pause_s(0.25) == 3
    assert peer.own_level == 0
    now_s = 1.5
    assert strain.pause_s(0.25) < 0.25
    assert peer.pause_s(0.25) < 0.25


def test_a_node_that_refuses_work_does_not_hold_up_the_start_of_another():
    strain = Strain(lambda: 0.0)
    strain.note_backlog(1.0)
    strain.note_backlog(inf)
    strain.note_backlog(1.0)
    assert strain.own_level == 1
    joining = Strain(lambda: 0.0)
    joining.note_peer(strain.own_level)
    assert joining.pause_s(0.25) == 0.75


@pytest.mark.verifies("P9")
def test_a_node_does_no_more_background_work_when_it_begins_to_refuse_calls():
    now_s = 0.0
    strain = Strain(lambda: now_s)
    strain.note_backlog(1.0)
    assert strain.pause_s(0.25) == 3
    strain.note_backlog(inf)
    assert strain.pause_s(0.25) == 3
    now_s = 3.0
    assert strain.pause_s(0.25) == 0


def test_a_node_that_refuses_work_hands_off_to_a_joining_one_without_pauses(monkeypatch):
    monkeypatch.setattr(Strain, "pause_s", lambda strain, worked_s: 5.0)

    async def price(system, number):
        await system.get(Quote, str(number % 20)).price.options(deadline_s=1)()

    async def story(world):
        busy, joining = world.nodes
        joining.leave()
        await asyncio.sleep(2)
        load = asyncio.ensure_future(offer(world, busy, price, rate=3 * PEAK, seconds=7))
        await asyncio.sleep(3)
        assert busy.system.region.shedder.refused_calls
        joining.start()
        await asyncio.sleep(3)
        has_its_shards = joining.system.region.leases.has_served
        await load
        return has_its_shards

    assert run(story, nodes=2)


def rebuild_beside(rate, deadline_s=3):
    """Return how long an idle node takes for a large snapshot, while its peer gets calls at this rate."""

    async def story(world):
        idle, busy = world.nodes
        id = await fill(world, idle)
        (quote,) = await ids_owned_by(world, busy, Quote, 1)

        async def rebuild(system):
            await asyncio.sleep(4)
            (entity,) = [each for each in system.region.memory.here.values() if each.pid.type == Diary.entity_type.name]
            assert entity.pid.id == id
            began_s = world.loop.now_s
            entity.rebuild_snapshot(EVENTS)
            while not system.region.services.snapshots.saved:
                await asyncio.sleep(0.05)
            return world.loop.now_s - began_s

        async def price(system, _):
            await system.get(Quote, quote).price.options(deadline_s=deadline_s)()

        load = offer(world, busy, price, rate=rate, seconds=12)
        took_s, _ = await asyncio.gather(on(world, idle, rebuild), load)
        return took_s

    return run(story, nodes=2, settings=WITHOUT_SNAPSHOTS)


def test_a_large_snapshot_is_rebuilt_more_slowly_while_a_peer_is_overloaded():
    assert rebuild_beside(0.1 * PEAK) < 1.2 * EVENTS * EVENT_S
    assert 1.5 * EVENTS * EVENT_S < rebuild_beside(3 * PEAK) < 4.5 * EVENTS * EVENT_S


def test_a_large_snapshot_is_rebuilt_still_more_slowly_while_a_peer_works_off_a_backlog():
    assert 4.5 * EVENTS * EVENT_S < rebuild_beside(3 * PEAK, deadline_s=30) < 13.5 * EVENTS * EVENT_S
