"""Work for which no call waits gives way while its node is busy."""

import asyncio

import pytest

from actorkit.persistence.handling.snapshotting import rebuild_snapshot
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


def test_a_node_that_refuses_work_hands_off_to_a_joining_one_at_once():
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


def rebuild_beside(rate, *, on_same_node):
    """Return how long a node takes for a large snapshot, while it or its peer gets calls at this rate."""

    async def story(world):
        node, busy = world.nodes
        if on_same_node:
            busy = node
        id = await fill(world, node)
        (quote,) = await ids_owned_by(world, busy, Quote, 1)

        async def rebuild(system):
            await asyncio.sleep(4)
            (entity,) = [each for each in system.region.memory.here.values() if each.pid.type == Diary.entity_type.name]
            assert entity.pid.id == id
            began_s = world.loop.now_s
            rebuild_snapshot(entity, EVENTS)
            while not system.region.services.snapshots.saved:
                await asyncio.sleep(0.01)
            return world.loop.now_s - began_s

        async def price(system, _):
            await system.get(Quote, quote).price.options(deadline_s=3)()

        load = offer(world, busy, price, rate=rate, seconds=12)
        took_s, _ = await asyncio.gather(on(world, node, rebuild), load)
        return took_s

    return run(story, nodes=2, settings=WITHOUT_SNAPSHOTS)


@pytest.mark.verifies("P9")
def test_a_large_snapshot_takes_a_fifth_of_an_overloaded_node():
    assert rebuild_beside(0.1 * PEAK, on_same_node=True) < 1.5 * EVENTS * EVENT_S
    assert 3 * EVENTS * EVENT_S < rebuild_beside(3 * PEAK, on_same_node=True) < 7 * EVENTS * EVENT_S


def test_an_overloaded_peer_does_not_slow_it():
    assert rebuild_beside(3 * PEAK, on_same_node=False) < 1.2 * EVENTS * EVENT_S
