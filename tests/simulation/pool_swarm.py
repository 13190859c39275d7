"""The workload and the faults of the pool simulation."""

import asyncio

from actorkit.testing.simulation import CATALOGUE, FaultPlan
from actorkit.testing.simulation.faults import swarm
from actorkit.testing.simulation.randomness import stream
from tests.simulation.pool_world import PoolWorld

RUNS = "parts parts fan hopeless cancel terminate replace timeout again limit limit hold rewind"

NODES, WORKERS = ([f"{name}-{n}" for n in (1, 2, 3)] for name in ("node", "worker"))
ISOLATING = ("pause", "pause_at_step", "suspend", "partition", "one_way_partition", "store_unreachable")
OF_ALL_LINKS = ("slow_network", "lost_messages")
OF_NODES = [name for name, kind in CATALOGUE.items() if kind.in_swarm and name not in OF_ALL_LINKS]


async def workload(world):
    async def one(id):
        random = stream(world.seed, id)
        await asyncio.sleep(12 * random.random())
        await world.start(id, random.choice([0.01, 0.5, 2, 4]))
        await asyncio.sleep(8 * random.random() ** 2)
        await world.intervene(id)
        await world.healed()
        await world.finish(id)

    async def align_clocks():
        """Make the timers due that were set by a clock which was ahead."""
        await world.healed()
        if jumps := sum(each.kind == "wall_jump" for each in world.plan.faults):
            later_us = world.operator.clock.wall_us() + jumps * 3_600e6
            for node in world.nodes:
                node.clock.jump((later_us - node.clock.wall_us()) / 1e6)

    await asyncio.gather(align_clocks(), *(one(f"{kind}-{n}") for n, kind in enumerate(RUNS.split())))
    if any(each.kind == "sync_error" for each in world.plan.faults):
        # A failed fsync ends the process that has written, which may be a worker.
        world.may_restart |= any(each.lives > 1 for each in world.workers)


def world_of(mode, seed, partitions=1):
    faults = []
    if mode in ("nodes", "all"):
        faults += swarm(seed, NODES, kinds=OF_NODES if mode == "nodes" else None, partitions=partitions).faults
    if mode in ("workers", "all"):
        faults += swarm(seed + 1, WORKERS, kinds=("crash", "crash_at_step", "leave"), share=0.7, each_max=2).faults
        faults += swarm(seed + 2, WORKERS[:1], kinds=ISOLATING, share=0.5).faults
    world = PoolWorld(
        seed,
        FaultPlan(tuple(faults), 20),
        workers=3,
        meddling=0.3 * (mode in ("messages", "all")),
        partitions=partitions,
    )
    world.may_restart = mode in ("workers", "all")
    world.isolated = {each.target for each in faults if each.kind in ISOLATING}
    if any(each.kind in OF_ALL_LINKS for each in faults):
        world.isolated.update(WORKERS)
    return world
