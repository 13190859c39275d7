"""A shard's next owner loads its large entities before the hand-off, so that their calls hardly wait."""

import asyncio

import pytest
from msgspec.structs import replace

from actorkit import SystemSettings
from actorkit.cluster import ClusterSettings
from actorkit.persistence.activating import warm_states
from actorkit.sharding.settings import ShardingSettings
from tests.sharding.slow_world import (
    EVENTS,
    RECOVERY_S,
    WITHOUT_SNAPSHOTS,
    Diary,
    fill,
    names,
    offer,
    on,
    run,
)
from tests.support.tuning import tuned


def leave_under_load(**sharding):
    """Return the longest wait of a call to a large entity while its owner leaves, and the seconds of that leave."""

    async def story(world):
        staying, leaving = world.nodes
        id = await fill(world, leaving)
        load = offer(world, staying, lambda system, _: system.get(Diary, id).note(), rate=20, seconds=6)
        load = asyncio.ensure_future(load)
        began_s = world.loop.now_s
        leaving.leave()
        while leaving.process.alive:
            await asyncio.sleep(0.05)
        left_s = world.loop.now_s - began_s
        outcomes = await load
        assert set(names(outcomes)) == {"answered"}
        assert await on(world, staying, lambda system: system.get(Diary, id).count()) == EVENTS + len(outcomes)
        assert staying.system.counters.events_replayed <= EVENTS + len(outcomes)
        return max(each.took_s for each in outcomes), left_s

    return run(story, nodes=2, settings=replace(WITHOUT_SNAPSHOTS, sharding=tuned(ShardingSettings, **sharding)))


@pytest.mark.verifies("P8")
def test_calls_hardly_wait_for_a_large_entity_that_moves():
    waited_s, left_s = leave_under_load()
    assert waited_s < RECOVERY_S / 3
    assert left_s > RECOVERY_S


@pytest.mark.thorough
def test_without_a_warm_up_calls_wait_for_the_whole_recovery():
    waited_s, left_s = leave_under_load(handoff_warm_up_s=0)
    assert waited_s > RECOVERY_S
    assert left_s < 1


@pytest.mark.thorough
def test_after_the_time_limit_the_shard_moves_and_the_activation_continues_the_load():
    waited_s, left_s = leave_under_load(handoff_warm_up_s=1.5)
    assert 1.5 < left_s < RECOVERY_S
    assert waited_s < RECOVERY_S - 0.5


@pytest.mark.thorough
def test_a_leave_ends_soon_if_the_next_owner_dies_during_the_warm_up():
    async def story(world):
        leaving, *others = world.nodes
        id = await fill(world, leaving)
        leaving.leave()
        await asyncio.sleep(1)
        (warming,) = [node for node in others if node.system.region.memory.warm_states.streams]
        warming.crash("by the test")
        (last,) = [node for node in others if node is not warming]
        began_s = world.loop.now_s
        while leaving.process.alive:
            await asyncio.sleep(0.05)
        assert world.loop.now_s - began_s < 15
        return await on(world, last, lambda system: system.get(Diary, id).count())

    assert run(story, nodes=3, settings=replace(WITHOUT_SNAPSHOTS, cluster=ClusterSettings())) == EVENTS


def warm_states_of(system):
    return system.region.memory.warm_states


async def load(system, id, size_bytes=1_000):
    await warm_states_of(system).load(Diary.entity_type, f"slow-diary/{id}", size_bytes).wait()


def passivate(system):
    for entity in list(system.region.memory.here.values()):
        system.region.memory.remove(entity)


@pytest.mark.thorough
def test_a_warm_state_gets_the_later_events_and_a_deletion():
    async def change(system):
        for id in "ab":
            await system.get(Diary, id).note(5)
            await load(system, id)
        await system.get(Diary, "a").note(2)
        await system.get(Diary, "b").burn()
        await system.get(Diary, "b").note(1)
        passivate(system)
        assert await system.get(Diary, "a").count() == 7
        assert await system.get(Diary, "b").count() == 1
        assert not warm_states_of(system).streams

    run(lambda world: on(world, world.nodes[0], change))


@pytest.mark.thorough
def test_a_warm_state_of_another_history_is_not_used():
    async def restore(system):
        await system.get(Diary, "a").note(5)
        await load(system, "a")
        # After a restore, the journal has another event at the state's version.
        kept = warm_states_of(system)._begun["slow-diary/a"]
        kept.recovery.state.count = 99
        kept.last_event = b"of another history"
        passivate(system)
        return await system.get(Diary, "a").count()

    assert run(lambda world: on(world, world.nodes[0], restore)) == 5


@pytest.mark.thorough
def test_the_largest_states_are_loaded_within_the_memory_limit_and_unused_ones_are_dropped():
    async def fill_memory(system):
        sizes = {"small": 10_000, "largest": 60_000, "large": 35_000}
        for id in sizes:
            await system.get(Diary, id).note()
        passivate(system)
        await asyncio.gather(*(load(system, id, size_bytes) for id, size_bytes in sizes.items()))
        assert set(warm_states_of(system).streams) == {"slow-diary/largest", "slow-diary/large"}
        assert system.region.services.memory.states_bytes == 95_000
        await asyncio.sleep(121)
        assert not warm_states_of(system).streams
        assert system.region.services.memory.states_bytes == 0

    settings = SystemSettings(sharding=ShardingSettings(entities_max_bytes=1_000_000))
    run(lambda world: on(world, world.nodes[0], fill_memory), settings=settings)


@pytest.mark.thorough
@pytest.mark.verifies("P8")
def test_calls_hardly_wait_if_the_next_owner_leaves_too():
    async def story(world):
        leaving, *others = world.nodes
        id = await fill(world, leaving)
        leaving.leave()
        await asyncio.sleep(1)
        (warming,) = [node for node in others if node.system.region.memory.warm_states.streams]
        (last,) = [node for node in others if node is not warming]
        warming.leave()
        outcomes = await offer(world, last, lambda system, _: system.get(Diary, id).note(), rate=20, seconds=8)
        assert not leaving.process.alive
        assert not warming.process.alive
        return outcomes

    outcomes = run(story, nodes=3, settings=WITHOUT_SNAPSHOTS)
    assert set(names(outcomes)) == {"answered"}
    assert max(each.took_s for each in outcomes) < RECOVERY_S / 2


@pytest.mark.thorough
def test_the_warm_up_of_a_joining_node_begins_when_it_has_its_views(monkeypatch):
    async def story(world):
        staying, joining = world.nodes
        id = await fill(world, joining)
        joining.leave()
        while joining.process.alive:
            await asyncio.sleep(0.05)
        await on(world, staying, lambda system: system.get(Diary, id).count())
        monkeypatch.setattr(warm_states, "_KEPT_S", 2)
        copied_s = world.loop.now_s + 8
        monkeypatch.setattr(staying.system.read_model, "may_hand_off", lambda *_: world.loop.now_s > copied_s)
        joining.start()
        outcomes = await offer(world, staying, lambda system, _: system.get(Diary, id).note(), rate=5, seconds=16)
        assert await on(world, joining, lambda system: asyncio.sleep(0, system.owner_of(Diary, id) == system.node))
        assert max(each.took_s for each in outcomes) < RECOVERY_S / 3

    run(story, nodes=2, settings=replace(WITHOUT_SNAPSHOTS, sharding=ShardingSettings(handoff_warm_up_s=6)))


@pytest.mark.thorough
@pytest.mark.verifies("P8")
def test_a_node_stops_loading_an_entity_that_now_goes_to_a_joining_node():
    async def story(world):
        joining, *others = world.nodes
        id = await fill(world, joining)
        joining.leave()
        while joining.process.alive:
            await asyncio.sleep(0.05)
        await on(world, others[0], lambda system: system.get(Diary, id).count())
        (leaving,) = [node for node in others if node.system.region.memory.here]
        (staying,) = [node for node in others if node is not leaving]
        leaving.leave()
        while not staying.system.region.memory.warm_states.streams:
            await asyncio.sleep(0.05)
        joining.start()
        await asyncio.sleep(RECOVERY_S / 2)
        assert joining.system.region.memory.warm_states.streams
        assert not staying.system.region.memory.warm_states.streams
        assert staying.system.region.services.memory.states_bytes == 0
        outcomes = await offer(world, staying, lambda system, _: system.get(Diary, id).count(), rate=5, seconds=4)
        assert not leaving.process.alive
        assert set(names(outcomes)) == {"answered"}
        assert max(each.took_s for each in outcomes) < RECOVERY_S / 3

    run(story, nodes=3, settings=WITHOUT_SNAPSHOTS)
