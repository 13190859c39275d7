"""The saves of ``stopped`` arrive although all nodes stop together, or thousands of instances stop at once."""

import asyncio

import pytest

from actorkit import ActorSystem, SystemSettings
from actorkit.sharding.settings import ShardingSettings
from tests.persistence.kit import LoopClock, outcome
from tests.sharded.actors import IDLE_S, Probe, Shelf, details, forever, hooks, keep_items_on_shelves
from tests.sharded.clusters import NODES, check_instances
from tests.support.tuning import tuned
from tests.support.waiting import until


def save_on_stop(slow_node=None):
    """Return the list that gets the result of each save: `None`, or its error."""
    ends = []

    async def save(actor):
        if actor.system.node.name == slow_node:
            await asyncio.sleep(1)
        ends.append("cancelled")
        place = len(ends) - 1
        ends[place] = await outcome(actor.system.get(Shelf, actor.entity_id).save(actor.items))

    hooks["stopped"] = save
    return ends


def stop(cluster, node):
    """Unlike `Node.leave`, this starts no new process, which would take the shards."""
    return asyncio.ensure_future(cluster.on(node, lambda system: system.stop()))


async def activate(system, count):
    await asyncio.gather(*(system.get(Probe, str(number)).add.begin(1) for number in range(count)))


@pytest.mark.parametrize(("gap_s", "count"), [(0, 30), (0.02, 100)])
async def test_a_slow_node_saves_although_the_others_have_stopped(start, gap_s, count):
    ends = save_on_stop(slow_node="node-1")
    cluster = await start(shards=16)
    await cluster.on("node-1", lambda system: activate(system, count))
    stops = []
    for node in NODES:
        stops.append(stop(cluster, node))
        await asyncio.sleep(gap_s)
    await asyncio.gather(*stops)
    assert ends == count * [None]


@pytest.mark.thorough
@pytest.mark.parametrize("reason", ["idle", "node-stopping"])
async def test_instances_that_stop_at_once_do_not_overload_the_entities(reason):
    ends = save_on_stop()
    settings = SystemSettings(sharding=ShardingSettings(buffer_max_calls=500))
    async with ActorSystem(shards=1, clock=LoopClock(), settings=settings) as system:
        await system.served()
        await activate(system, 1_200)
        if reason == "idle":
            await asyncio.sleep(IDLE_S + 2)
    assert ends == 1_200 * [None]
    assert set(details("stopped")) == {reason}


@pytest.mark.thorough
async def test_stuck_hooks_do_not_wait_for_each_other():
    hooks["stopped"] = forever
    async with ActorSystem(shards=4, clock=LoopClock()) as system:
        await activate(system, 1_000)
        began_s = system.loop.time()
    assert system.loop.time() - began_s < 4
    assert len(details("stopped")) == 1_000


async def test_a_call_does_not_wait_for_the_hooks_of_other_instances(system):
    hooks["stopped"] = lambda _: asyncio.sleep(0.03)
    await activate(system, 1_000)
    await asyncio.sleep(IDLE_S - 0.1)
    await until(lambda: details("stopped"), within_s=1)
    waiting = [each.id for each in system.sharded.instances(limit=1_000) if not each.running]
    assert await system.get(Probe, waiting[0]).add(2) == 1
    assert len(details("stopped")) < 1_000


async def test_a_node_that_starts_while_all_others_stop_gets_the_saved_states(start):
    """https://github.com/dotnet/orleans/issues/5687"""

    async def save_slowly(actor):
        await asyncio.sleep(int(actor.entity_id) % 3)
        await save(actor)

    def read_all(system):
        return asyncio.gather(*(system.get(Probe, str(n)).read.options(deadline_s=20)() for n in range(30)))

    keep_items_on_shelves()
    save = hooks["stopped"]
    hooks["stopped"] = save_slowly
    cluster = await start()
    cluster.crash("node-3")
    await asyncio.sleep(8)
    await cluster.on("node-1", lambda system: activate(system, 30))
    stops = [stop(cluster, "node-1"), stop(cluster, "node-2")]
    await asyncio.sleep(0.5)
    cluster.start("node-3")
    await asyncio.sleep(0.3)
    assert await cluster.on("node-3", read_all) == 30 * [[1]]
    await asyncio.gather(*stops)
    check_instances(may_overlap=False)


async def test_the_last_hooks_of_a_long_stop_can_call_an_actor_that_stopped_first():
    async def report(actor):
        if actor.entity_id != "sum":
            await asyncio.sleep(1)
            await actor.system.get(Probe, "sum").add(1)

    hooks["stopped"] = report
    # One shard at a time makes the stop as long as that of very many instances.
    settings = SystemSettings(sharding=tuned(ShardingSettings, handoffs_max=1))
    async with ActorSystem(shards=32, clock=LoopClock(), settings=settings) as system:
        await system.get(Probe, "sum").read()
        await activate(system, 100)
    assert len(details("add", "sum")) == 100
