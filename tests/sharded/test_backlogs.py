"""Calls that wait for a sharded actor are not failed without need, and cost the entities nothing."""

import asyncio

import pytest

from actorkit import Overloaded, SystemSettings
from actorkit.sharding.settings import ShardingSettings
from tests.sharded.actors import Probe, hooks, shelf_of
from tests.sharded.clusters import ids_on


@pytest.mark.parametrize(("outer_s", "inner_s"), [(0.3, 5), (5, 0.3)])
async def test_a_begun_call_to_itself_is_no_cycle_under_a_short_deadline(system, outer_s, inner_s):
    answers = []

    async def begin_and_go_on(actor):
        answers.append(actor.add.options(deadline_s=inner_s).begin(1))
        await asyncio.sleep(0.15)

    hooks["begin"] = begin_and_go_on
    await system.get(Probe, "p").do.options(deadline_s=outer_s)("begin")
    assert await answers[0] == 1


async def test_calls_to_an_actor_do_not_fill_the_buffer_for_the_entities_of_its_shard(start):
    async def send(system):
        probe = system.get(Probe, id)
        adds = [probe.add.options(deadline_s=30).begin(1) for _ in range(30)]
        save = shelf_of(system, id).save.options(deadline_s=30).begin([])
        return await asyncio.gather(save, *adds, return_exceptions=True)

    cluster = await start(nodes=2, settings=SystemSettings(sharding=ShardingSettings(buffer_max_calls=20)))
    id = (await ids_on(cluster, "node-2"))[0]
    cluster.crash("node-2")
    await asyncio.sleep(0.5)
    saved, *added = await cluster.on("node-1", send)
    assert saved is None
    assert added[:20] == list(range(1, 21))
    assert [type(end) for end in added[20:]] == 10 * [Overloaded]
