"""Situations from public bug reports on virtual actors in other systems."""

import asyncio
from random import Random

import pytest

from actorkit import ActorSystem
from actorkit.actor.supervision import Directive, SupervisionStrategy
from actorkit.journal.memory import MemoryJournal
from tests.persistence.kit import LoopClock, outcome
from tests.sharded.actors import IDLE_S, Probe, Shelf, details, hooks, keep_items_on_shelves, life
from tests.sharded.clusters import NODES, call, check_instances, ids_on, leave
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def test_a_timer_that_calls_its_own_stopping_actor_does_not_hang(system):
    """https://github.com/dotnet/orleans/issues/8324"""
    ends = []

    async def tick(actor):
        actor.stop()
        ends.append(await outcome(actor.add(1)))

    hooks["set"] = lambda actor: actor.timers.once("tick", 1, lambda: tick(actor))
    await system.get(Probe, "p").do("set")
    await until(lambda: details("stopped"), within_s=2)
    assert "Probe/p -> Probe/p" in ends[0].why


async def test_two_idle_actors_that_call_each_other_as_they_stop_do_not_hang(system):
    """https://github.com/dotnet/orleans/issues/5736"""
    ends = []

    async def call_the_other(actor):
        other = {"a": "b", "b": "a"}[actor.entity_id]
        ends.append(await outcome(actor.system.get(Probe, other).add(1)))

    hooks["stopped"] = call_the_other
    await asyncio.gather(system.get(Probe, "a").read(), system.get(Probe, "b").read())
    await until(lambda: len(ends) == 2, within_s=IDLE_S + 1)
    assert "cycle" in ends[0].why
    assert ends[1] == 1
    hooks.clear()


async def test_the_last_node_stops_although_its_actors_keep_starting_each_other():
    """https://github.com/dotnet/orleans/issues/4113"""

    async def call_the_other(actor):
        await asyncio.sleep(0.1)
        await actor.system.get(Probe, {"a": "b", "b": "a"}[actor.entity_id]).add(1)

    hooks["stopped"] = call_the_other
    async with ActorSystem(clock=LoopClock()) as system:
        await system.get(Probe, "a").read()
        began_s = system.loop.time()
    assert system.loop.time() - began_s < 12
    assert len(details("started")) == len(details("stopped"))


async def test_a_successor_waits_for_a_slow_save(start):
    """https://github.com/dotnet/orleans/issues/6857"""

    async def save_slowly(actor):
        await asyncio.sleep(2.5)
        await save(actor)

    keep_items_on_shelves()
    save = hooks["stopped"]
    hooks["stopped"] = save_slowly
    cluster = await start()
    id = (await ids_on(cluster, "node-3"))[0]
    await call(cluster, "node-1", id, lambda probe: probe.add(1))
    cluster.node("node-3").leave()
    await asyncio.sleep(0.1)
    assert await call(cluster, "node-1", id, lambda probe: probe.read()) == [1]


async def test_a_failing_tick_does_not_end_the_timer_of_an_actor_that_resumes(system, monkeypatch):
    """https://github.com/dapr/dapr/pull/8549"""
    monkeypatch.setattr(Probe, "supervision", SupervisionStrategy(lambda _: Directive.RESUME))
    hooks["started"] = lambda actor: actor.timers.every("tick", 1, lambda: actor.note("tick") or 1 / 0)
    await system.get(Probe, "p").read()
    await asyncio.sleep(3.5)
    assert life("p") == ["started", "tick", "tick", "tick"]


async def test_many_actors_all_save_when_their_node_stops():
    """https://github.com/dapr/dotnet-sdk/issues/350"""
    hooks["stopped"] = lambda actor: actor.system.get(Shelf, actor.entity_id).save(actor.items)
    journal = MemoryJournal()
    ids = [str(number) for number in range(2_500)]
    async with ActorSystem(journal, clock=LoopClock()) as system:
        await asyncio.gather(*(system.get(Probe, id).add.begin(1) for id in ids))
    async with ActorSystem(journal, clock=LoopClock()) as system:
        assert await asyncio.gather(*(system.get(Shelf, id).load.begin() for id in ids)) == len(ids) * [[1]]


async def test_a_hand_off_ends_under_a_steady_load_of_calls_between_actors(start):
    """https://github.com/akkadotnet/akka.net/issues/7500"""
    cluster = await start()
    random = Random(1)
    ends = []

    async def keep_calling():
        while not leaving.done():
            # Actors only call those with a higher number, so there is no cycle.
            first, *others = (f"p{number}" for number in sorted(random.sample(range(60), 4)))
            ends.append(await call(cluster, "node-1", first, lambda probe, ids=others: probe.relay(ids, 0.02)))

    async def leave_soon():
        await asyncio.sleep(0.5)
        await leave(cluster, "node-3")
        await asyncio.sleep(0.5)

    loop = asyncio.get_running_loop()
    began_s = loop.time()
    leaving = asyncio.ensure_future(leave_soon())
    await asyncio.gather(*(keep_calling() for _ in range(12)))
    assert [end for end in ends if end != 4] == []
    assert loop.time() - began_s < 4
    assert cluster.node("node-3").system.sharded.instances() == []
    check_instances(may_overlap=False)


async def test_calls_go_on_if_the_next_owner_dies_during_a_hand_off(start):
    """https://github.com/akka/akka-core/issues/29034"""
    cluster = await start(nodes=2)
    id = (await ids_on(cluster, "node-2"))[0]
    running = call(cluster, "node-2", id, lambda probe: probe.add_slowly(1))
    await until(lambda: details("add"))
    leaving = leave(cluster, "node-2")
    await asyncio.sleep(0.3)
    waiting = call(cluster, "node-2", id, lambda probe: probe.add.options(deadline_s=30)(2))
    cluster.crash("node-1")
    assert await running == 1
    await asyncio.sleep(5)
    cluster.start("node-1")
    assert await waiting == 1
    await leaving
    assert details("add") == [1, 2]


async def test_an_actor_stays_when_its_shard_does_while_another_node_leaves(start):
    """https://github.com/dotnet/orleans/issues/4217"""
    cluster = await start()
    ids = await ids_on(cluster, NODES[0])
    await asyncio.gather(*(call(cluster, "node-2", id, lambda probe: probe.add(1)) for id in ids))
    await leave(cluster, "node-3")
    await asyncio.sleep(3)
    stayed = set(ids) & set(await ids_on(cluster, NODES[0]))
    assert stayed
    for id in stayed:
        assert life(id) == ["started", "add"]
