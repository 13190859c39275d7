"""A move that nothing forces waits for running calls, and keeps its shard in service meanwhile."""

import asyncio

import pytest

from actorkit import Run, step, workflow
from tests.sharded.actors import Probe, details, hooks, keep_items_on_shelves, life
from tests.sharded.clusters import call, check_instances, ids_on, leave, neighbour_of
from tests.support.waiting import until


@pytest.fixture
def before_a_join(start):
    """A function that returns a cluster of one node, and an id that moves once node-2 starts."""

    async def prepare(**options):
        cluster = await start(nodes=2, **options)
        id = (await ids_on(cluster, "node-2"))[0]
        cluster.crash("node-2")
        await asyncio.sleep(6)
        return cluster, id

    return prepare


def add_slowly(cluster, id, seconds):
    return call(cluster, "node-1", id, lambda probe: probe.add_slowly.options(deadline_s=600)(1, seconds=seconds))


async def test_a_join_waits_for_a_long_call_and_the_shards_other_actors_go_on(before_a_join):
    cluster, id = await before_a_join()
    neighbour = await neighbour_of(cluster, id)
    await call(cluster, "node-1", neighbour, lambda probe: probe.read())
    running = add_slowly(cluster, id, 15)
    cluster.start("node-2")
    for count in range(1, 10):
        await asyncio.sleep(1)
        assert await call(cluster, "node-1", neighbour, lambda probe: probe.add(1)) == count
    assert await running == 1
    await until(lambda: details("stopped") == 2 * ["moved"], within_s=1)
    check_instances(may_overlap=False)


@step
async def tick() -> None: ...


@workflow
async def ticking(run: Run) -> None:
    for _ in range(8):
        await tick()
        await asyncio.sleep(1)


async def test_the_runs_of_a_shard_go_on_while_its_move_is_put_off(before_a_join):
    def neighbouring_run(system):
        shard = system.region.shard_of(f"Probe/{id}")
        names = map(str, range(10_000))
        return system.get(ticking, next(name for name in names if system.region.shard_of(f"ticking/{name}") is shard))

    cluster, id = await before_a_join()
    await cluster.on("node-1", lambda system: neighbouring_run(system).start())
    running = add_slowly(cluster, id, 20)
    cluster.start("node-2")
    await cluster.on("node-1", lambda system: neighbouring_run(system).result())
    assert not running.done()
    assert await running == 1


async def test_long_calls_that_always_overlap_keep_their_shard_and_the_new_node_gets_ready(before_a_join):
    async def keep_calling(id, delay_s):
        await asyncio.sleep(delay_s)
        while not is_over:
            assert isinstance(await add_slowly(cluster, id, 8), int)

    is_over = False
    cluster, id = await before_a_join()
    callers = asyncio.gather(keep_calling(id, 0), keep_calling(await neighbour_of(cluster, id), 4))
    await asyncio.sleep(5)
    cluster.start("node-2")
    await asyncio.sleep(65)
    assert cluster.node("node-2").system.ready is None
    assert details("stopped") == []
    is_over = True
    await callers
    await until(lambda: details("stopped") == 2 * ["moved"], within_s=2)


async def test_a_join_waits_for_a_slow_stop_hook(before_a_join):
    async def save_slowly(actor):
        await asyncio.sleep(8)
        await save(actor)

    keep_items_on_shelves()
    save = hooks["stopped"]
    hooks["stopped"] = save_slowly
    cluster, id = await before_a_join()
    await call(cluster, "node-1", id, lambda probe: probe.add(1))
    cluster.start("node-2")
    await until(lambda: details("stopped"))
    hooks["stopped"] = save
    assert await call(cluster, "node-1", id, lambda probe: probe.read()) == [1]


async def test_a_stop_of_the_node_forces_a_move_that_was_put_off(before_a_join):
    cluster, id = await before_a_join()
    running = call(cluster, "node-1", id, lambda probe: probe.add_slowly.options(deadline_s=600)(1, seconds=500))
    cluster.start("node-2")
    await asyncio.sleep(8)
    assert life(id) == ["started", "add"]
    leaving = leave(cluster, "node-1")
    await until(lambda: details("stopped"), within_s=4)
    await leaving
    await asyncio.wait([running])


async def test_an_idle_stop_has_the_handlers_limit_unless_a_call_waits(system):
    hooks.update(stop=lambda actor: actor.stop(), stopped=lambda actor: asyncio.sleep(20))
    probe = system.get(Probe, "p")
    await probe.do("stop")
    await asyncio.sleep(10)
    assert details("stopped") == []
    assert await probe.add.options(deadline_s=1)(1) == 1
    hooks.clear()
