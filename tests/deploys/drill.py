"""Runs the shop's load on a set of nodes, with or without deploys."""

import asyncio

from actorkit import SystemSettings
from actorkit.workflow.settings import WorkflowSettings
from tests.deploys import shop
from tests.deploys.outside import outside

SHARDS = 8
SETTINGS = SystemSettings(workflows=WorkflowSettings(stop_timeout_s=shop.GRACE_S))
_NODES_MAX = 4


def _stop(nodes, node, random):
    """`actorkit node` hands off its shards before it stops. A plain `async with` block only stops."""
    return nodes.leave(node, hands_off_first=random.random() < 0.5)


async def join(nodes, random):
    await nodes.join()


async def leave(nodes, random):
    if len(nodes.serving) == 1:
        await nodes.join()
    await _stop(nodes, random.choice(nodes.serving), random)


async def restart_new_first(nodes, random):
    for node in list(nodes.serving):
        await nodes.join()
        await _stop(nodes, node, random)


async def restart_old_first(nodes, random):
    if len(nodes.serving) == 1:
        await nodes.join()
    for node in list(nodes.serving):
        await _stop(nodes, node, random)
        await nodes.join()


async def replace_all_at_once(nodes, random):
    old = list(nodes.serving)
    await asyncio.gather(*(nodes.join() for _ in old))
    await asyncio.gather(*(_stop(nodes, node, random) for node in old))


DEPLOYS = [join, leave, restart_new_first, restart_old_first, replace_all_at_once]


async def _deploy_for(seconds, nodes, random):
    until_s = outside.now_s() + seconds
    while outside.now_s() < until_s:
        await asyncio.sleep(random.uniform(0, 2))
        if len(nodes.serving) < _NODES_MAX:
            await random.choice(DEPLOYS)(nodes, random)
        else:
            await leave(nodes, random)


async def _customers(client, rounds, loads):
    async with asyncio.TaskGroup() as group:
        for load in loads:
            for customer in shop.CUSTOMERS:
                group.create_task(load(client, customer, rounds))


async def _read(system, projections):
    await projections.caught_up(shop.MAILS, deadline_s=60)
    for reading in shop.READINGS:
        outside.record(reading.__name__, await reading(system, projections))


async def run_drill(nodes, rounds, loads, random=None):
    """Return the effects of the load. With `random`, deploys follow each other for as long as customers come."""
    outside.reset(nodes.now_s)
    try:
        await nodes.join()
        await nodes.join()
        await outside.arrival("tick 0", "count")
        async with asyncio.TaskGroup() as group:
            group.create_task(nodes.on_client(lambda client: _customers(client, rounds, loads)))
            if random is not None:
                group.create_task(_deploy_for(rounds * shop.ROUND_S, nodes, random))
        await nodes.on_node(_read)
        for number in range(len(_ticks())):
            await outside.arrival(f"tick {number * shop.TICK_S}", "count")
    finally:
        await asyncio.gather(*(nodes.leave(node) for node in list(nodes.serving)))
        outside.check_each_once()
    # Two runs take different times, so only the ticks during the load are compared. The others have no gap or repeat.
    late = [tick for tick in _ticks() if int(tick.removeprefix("tick ")) > rounds * shop.ROUND_S]
    return {subject: effects for subject, effects in outside.effects.items() if subject not in late}


def _ticks():
    return [subject for subject in outside.effects if subject.startswith("tick ")]
