"""What becomes of shards when a node dies, leaves or is cut off, or the store is away: whole systems, by virtual
time."""

import pytest
from structlog.testing import capture_logs

from actorkit.cluster.member import MemberChange
from actorkit.testing.simulation import NodeSettings, World
from actorkit.testing.simulation.node import Node
from tests.cluster.worlds import SHARDS, Tally, cut, formed, run_until

SEEDS = [1, 4, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3, 5))]


def serving(world: World, *names: str) -> bool:
    """Whether these nodes serve all shards, each by one of them."""
    served: list[int] = []
    for name in names:
        system = world.node(name).system
        if system is None:
            return False
        served += system.region.leases.tenures
    return sorted(served) == list(range(SHARDS))


async def all_serve(world: World) -> None:
    """Until each node has its share."""
    await formed(world)
    await run_until(world, lambda: serving(world, *(node.name for node in world.nodes)), "all nodes", within_s=10.0)


def excluded(node: Node) -> int:
    """How often it was."""
    assert node.system is not None
    return node.system.clustering.cluster.changes[MemberChange.EXCLUDED]


def world(seed: int, nodes: int = 3) -> World:
    return World(seed, NodeSettings(entities=[Tally], shards=SHARDS), nodes=nodes)


@pytest.mark.parametrize("seed", SEEDS)
def test_after_a_crash_all_shards_serve_again_within_4_s(seed: int) -> None:
    async def story(world: World) -> None:
        await all_serve(world)
        await world.sleep_until(world.loop.now_s + seed * 0.17)
        world.node("node-2").crash("by the test")
        await run_until(world, lambda: serving(world, "node-1", "node-3"), "all shards", within_s=4.0)

    world(seed).run(story)


@pytest.mark.parametrize("seed", SEEDS)
def test_after_a_node_has_left_all_shards_serve_within_half_a_second(seed: int) -> None:
    async def story(world: World) -> None:
        await all_serve(world)
        world.node("node-2").leave()
        await run_until(world, lambda: serving(world, "node-1", "node-3"), "all shards", within_s=0.5)

    world(seed).run(story)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", SEEDS)
def test_one_that_reaches_only_the_store_gives_way_within_6_s_and_comes_back(seed: int) -> None:
    async def story(world: World) -> None:
        await all_serve(world)
        alone = world.node("node-2")
        mend = cut(world, ["node-2"], ["node-1", "node-3"])
        await run_until(world, lambda: serving(world, "node-1", "node-3"), "all shards", within_s=6.0)
        await world.sleep_until(world.loop.now_s + 10.0)
        assert excluded(alone) == 1
        assert [excluded(world.node(name)) for name in ("node-1", "node-3")] == [0, 0]
        mend()
        await all_serve(world)
        assert alone.lives == 1, "it needs no other process"

    world(seed).run(story)


@pytest.mark.thorough
@pytest.mark.parametrize("away_s", [2.0, 5.0, 20.0])
def test_nobody_is_excluded_because_the_store_was_away(away_s: float) -> None:
    async def story(world: World) -> None:
        await all_serve(world)
        for node in world.nodes:
            world.store.faults.unreachable[node.name] = True
        await world.sleep_until(world.loop.now_s + away_s)
        world.store.faults.unreachable.clear()
        await world.sleep_until(world.loop.now_s + 5.0)
        assert [excluded(node) for node in world.nodes] == [0, 0, 0]
        assert serving(world, "node-1", "node-2", "node-3")

    world(1).run(story)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", SEEDS)
def test_one_that_has_stood_still_forgets_and_joins_again_within_its_process(seed: int) -> None:
    async def story(world: World) -> None:
        await all_serve(world)
        still = world.node("node-2")
        world.loop.pause(still.process)
        await run_until(world, lambda: serving(world, "node-1", "node-3"), "all shards", within_s=5.0)
        world.loop.resume(still.process)
        await run_until(world, lambda: excluded(still) == 1, "excluded", within_s=1.0)
        await all_serve(world)
        assert still.lives == 1

    world(seed).run(story)


def test_a_node_that_loses_its_shards_logs_one_line() -> None:
    async def story(world: World) -> None:
        await all_serve(world)
        still = world.node("node-2")
        assert still.system is not None
        owned = len(still.system.region.leases.tenures)
        with capture_logs() as logged:
            world.loop.pause(still.process)
            await run_until(world, lambda: serving(world, "node-1", "node-3"), "all shards", within_s=5.0)
            world.loop.resume(still.process)
            await run_until(world, lambda: excluded(still) == 1, "excluded", within_s=1.0)
        assert owned > 1
        assert [line["shards"] for line in logged if line["event"] == "leases.lost"] == [owned]

    world(1).run(story)
