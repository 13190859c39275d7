"""Sharded actors on several simulated nodes: hand-offs, crashes, pauses and lost connections."""

import asyncio
import itertools
from random import Random

import pytest

from actorkit import CallError, OutcomeUnknown, Overloaded, SystemSettings, Unavailable
from actorkit.errors import ActorFailed
from actorkit.sharding.settings import ShardingSettings
from tests.persistence.kit import outcome
from tests.sharded.actors import IDLE_S, Busy, Probe, Shelf, details, forever, hooks, keep_items_on_shelves, life, seen
from tests.sharded.clusters import NODES, call, check_instances, ids_on, leave, neighbour_of
from tests.support.tiers import slow_after
from tests.support.waiting import until


async def test_every_node_reaches_the_same_instance(start):
    cluster = await start()
    for count, node in enumerate(NODES, 1):
        assert await call(cluster, node, "p", lambda probe: probe.add(7)) == count
    assert life("p") == ["started", "add", "add", "add"]


async def test_errors_arrive_on_every_node_as_they_do_locally(start):
    def reject(_):
        raise Busy("Later.", wait_s=3)

    cluster = await start()
    cluster.allow_errors("sharded.failed")
    hooks.update(reject=reject, fail=lambda _: 1 / 0, slow=lambda _: asyncio.sleep(2))
    for node in NODES:
        rejection = await call(cluster, node, "p", lambda probe: probe.do("reject"))
        assert type(rejection) is Busy
        assert rejection.details == {"wait_s": 3}
        assert type(await call(cluster, node, "p", lambda probe: probe.do("fail"))) is ActorFailed
        await asyncio.sleep(1)
        running = call(cluster, node, "p", lambda probe: probe.do.options(deadline_s=1)("slow"))
        waiting = call(cluster, node, "p", lambda probe: probe.add.options(deadline_s=1)(1))
        assert type(await running) is OutcomeUnknown
        assert type(await waiting) is Unavailable
    await asyncio.sleep(3)
    assert details("add") == []


async def test_cycles_across_nodes_are_named(start):
    cluster = await start()
    cluster.allow_errors("sharded.failed")
    a, b, c = [(await ids_on(cluster, node))[0] for node in NODES]
    error = await call(cluster, "node-2", a, lambda probe: probe.relay([b, c, a]))
    assert f"Probe/{a} -> Probe/{b} -> Probe/{c} -> Probe/{a}" in str(error)
    await asyncio.sleep(1)
    ends = await asyncio.gather(
        call(cluster, "node-3", a, lambda probe: probe.relay([b], 0.5)),
        call(cluster, "node-3", b, lambda probe: probe.relay([a], 0.5)),
    )
    assert any("cycle" in str(end) for end in ends)


# ---------------------------------------------------------------------------------------------------------- hand-offs


async def test_a_hand_off_waits_for_the_running_call_and_the_save(start):
    keep_items_on_shelves()
    cluster = await start()
    id = (await ids_on(cluster, "node-3"))[0]
    running = call(cluster, "node-1", id, lambda probe: probe.add_slowly(1))
    await until(lambda: details("add"))
    leaving = leave(cluster, "node-3")
    await asyncio.sleep(0.3)
    waiting = [call(cluster, node, id, lambda probe: probe.add(2)) for node in NODES]
    assert await running == 1
    assert sorted(await asyncio.gather(*waiting)) == [2, 3, 4]
    await leaving
    assert details("stopped") == ["moved"]
    assert {each.node for each in seen if each.detail == 2}.isdisjoint({"node-3"})
    check_instances(may_overlap=False)


async def test_calls_to_stopped_actors_go_on_promptly_when_their_node_leaves(start):
    keep_items_on_shelves()
    cluster = await start()
    ids = await ids_on(cluster, "node-3")
    running = [call(cluster, "node-1", id, lambda probe: probe.add_slowly(1)) for id in ids]
    await until(lambda: len(details("add")) == len(ids))
    leaving = leave(cluster, "node-3")
    await asyncio.sleep(0.3)
    waiting = [call(cluster, "node-1", id, lambda probe: probe.add.options(deadline_s=3)(2)) for id in ids]
    assert len(ids) > 2
    assert await asyncio.gather(*running) == [1] * len(ids)
    assert await asyncio.gather(*waiting) == [2] * len(ids)
    await leaving
    assert details("stopped") == ["moved"] * len(ids)


@pytest.mark.parametrize("where", ["same shard", "there and back"])
async def test_a_hand_off_does_not_deadlock_actors_that_call_each_other(start, where):
    cluster = await start()
    a, b = (await ids_on(cluster, "node-3"))[:2]
    chains = {a: [await neighbour_of(cluster, a)]}
    if where == "there and back":
        chains = {a: [await neighbour_of(cluster, b)], b: [await neighbour_of(cluster, a)]}
    running = [call(cluster, "node-1", id, lambda probe, ids=ids: probe.relay(ids, 1.0)) for id, ids in chains.items()]
    await asyncio.sleep(0.2)
    await leave(cluster, "node-3")
    assert await asyncio.gather(*running) == len(chains) * [2]
    check_instances(may_overlap=False)


async def test_a_stuck_actor_delays_its_shard_only_for_a_while_and_no_entity(start):
    cluster = await start()
    hooks["stick"] = forever
    id = (await ids_on(cluster, "node-3"))[0]
    neighbour = await neighbour_of(cluster, id)
    stuck = call(cluster, "node-1", id, lambda probe: probe.do.options(deadline_s=600)("stick"))
    await until(lambda: details("do"))
    loop = asyncio.get_running_loop()
    left_s = loop.time()
    leaving = leave(cluster, "node-3")
    await asyncio.sleep(0.1)
    waiting = call(cluster, "node-1", neighbour, lambda probe: probe.add(1))
    while not leaving.done():
        began_s = loop.time()
        await cluster.on(
            "node-1", lambda system: asyncio.gather(*(system.get(Shelf, s).save([]) for s in "abcdefghij"))
        )
        assert loop.time() - began_s < 0.5
        await asyncio.sleep(0.1)
    assert loop.time() - left_s < 5
    assert type(await stuck) is OutcomeUnknown
    assert await waiting == 1
    assert details("stopped", id) == ["moved"]


async def test_a_call_that_crosses_the_end_of_a_stopping_node_goes_to_the_next_owner(start):
    async def add_later(probe):
        await asyncio.sleep(0.001)
        return await probe.add(1)

    cluster = await start(nodes=2)
    id = (await ids_on(cluster, "node-2"))[0]
    late = call(cluster, "node-1", id, add_later)
    await asyncio.sleep(0.0005)
    # When node-1 wakes, it sends the call before it reads what has happened meanwhile.
    cluster.begin("pause", "node-1")
    cluster.node("node-2").leave()
    await until(lambda: not cluster.node("node-2").process.alive)
    await cluster.heal()
    assert await late == 1
    assert details("add") == [1]


async def test_an_actor_goes_on_if_its_shard_stays_after_all(start):
    cluster = await start(nodes=2)
    id = (await ids_on(cluster, "node-2"))[0]
    cluster.crash("node-2")
    await asyncio.sleep(6)
    running = call(cluster, "node-1", id, lambda probe: probe.add_slowly(1, seconds=2.5))
    cluster.start("node-2")
    await until(lambda: cluster.node("node-1").system.sharded._moves.pauses)
    waiting = call(cluster, "node-1", id, lambda probe: probe.add(2))
    await cluster.on("node-2", lambda system: system.clustering.cluster.leave())
    assert await running == 1
    assert await waiting == 2


# ------------------------------------------------------------------------------------------------------------- faults


@pytest.mark.parametrize("fault", ["crash", "partition"])
async def test_a_call_that_may_have_run_is_not_sent_again(start, fault):
    cluster = await start()
    id = (await ids_on(cluster, "node-3"))[0]
    running = call(cluster, "node-1", id, lambda probe: probe.add_slowly.options(deadline_s=60)(1))
    reading = call(cluster, "node-1", id, lambda probe: probe.read.options(deadline_s=60)())
    await until(lambda: details("add"))
    getattr(cluster, fault)("node-3")
    assert type(await running) is OutcomeUnknown
    assert type(await reading) is OutcomeUnknown
    await cluster.heal()
    await asyncio.sleep(15)
    assert isinstance(await call(cluster, "node-1", id, lambda probe: probe.add(2)), int)
    assert details("add") == [1, 2]


async def test_instances_stop_when_the_lease_ends_before_their_successors_start(start):
    cluster = await start()
    hooks["stick"] = forever
    busy, idle = (await ids_on(cluster, "node-3"))[:2]
    await call(cluster, "node-1", idle, lambda probe: probe.add(1))
    stuck = call(cluster, "node-3", busy, lambda probe: probe.do.options(deadline_s=60)("stick"))
    waiting = call(cluster, "node-3", busy, lambda probe: probe.add.options(deadline_s=60)(2))
    await until(lambda: details("do"))
    cluster.begin("store_unreachable", "node-3")
    assert "lease" in (await stuck).why
    await until(lambda: details("stopped") == 2 * ["lease-lost"], within_s=0.1)
    await asyncio.sleep(5)
    assert await call(cluster, "node-1", idle, lambda probe: probe.add(3)) == 1
    await cluster.heal()
    await waiting
    assert life(busy)[:3] == ["started", "do", "stopped"]
    check_instances(may_overlap=False)


@pytest.mark.parametrize("nodes", [1, 3])
async def test_an_outage_suspends_the_instances_of_nodes_that_keep_their_shards(start, nodes):
    cluster = await start(nodes=nodes)
    running = call(cluster, "node-1", "p", lambda probe: probe.add_slowly.options(deadline_s=20)(1, seconds=6))
    await until(lambda: details("add"))
    for node in NODES[:nodes]:
        cluster.begin("store_unreachable", node)
    assert await running == 1
    assert "lease" in (await call(cluster, "node-1", "p", lambda probe: probe.add(2))).why
    waiting = call(cluster, "node-1", "p", lambda probe: probe.add(3))
    await cluster.heal()
    assert await waiting == 2
    assert life("p") == ["started", "add", "add"]


@pytest.mark.parametrize("begins_s", [0, IDLE_S - 0.5])
async def test_an_idle_stop_waits_for_the_end_of_an_outage(start, begins_s):
    keep_items_on_shelves()
    cluster = await start(nodes=1)
    await call(cluster, "node-1", "p", lambda probe: probe.add(1))
    await asyncio.sleep(begins_s)
    cluster.begin("store_unreachable", "node-1")
    await asyncio.sleep(IDLE_S + 10)
    await cluster.heal()
    await until(lambda: details("stopped") == ["idle"])
    assert await call(cluster, "node-1", "p", lambda probe: probe.read()) == [1]


async def test_a_node_that_is_cut_off_from_everything_stops_its_instances(start):
    cluster = await start()
    id = (await ids_on(cluster, "node-3"))[0]
    await call(cluster, "node-1", id, lambda probe: probe.add(1))
    cluster.begin("store_unreachable", "node-3")
    cluster.partition("node-3")
    await until(lambda: details("stopped") == ["lease-lost"], within_s=4)


@pytest.mark.parametrize("fault", ["pause", "suspend"])
async def test_a_frozen_instance_begins_no_call_after_it_wakes_and_has_the_lower_token(start, fault):
    cluster = await start()
    id = (await ids_on(cluster, "node-3"))[0]
    hooks["started"] = lambda actor: actor.timers.every("tick", 0.1, lambda: actor.note("tick"))
    await call(cluster, "node-1", id, lambda probe: probe.add(1))
    cluster.begin(fault, "node-3")
    await asyncio.sleep(10)
    assert await call(cluster, "node-1", id, lambda probe: probe.add(2)) == 1
    woken = len(seen)
    await cluster.heal()
    await asyncio.sleep(5)
    old = [(each.what, each.detail) for each in seen[woken:] if each.fence == seen[0].fence]
    assert old == [("stopped", "lease-lost")]
    check_instances(may_overlap=True)


async def test_calls_to_stuck_actors_leave_room_for_calls_to_entities(start):
    cluster = await start(settings=SystemSettings(sharding=ShardingSettings(calls_max=20)))
    id = (await ids_on(cluster, "node-3"))[0]
    calls = [call(cluster, "node-1", id, lambda probe: probe.add_slowly(1, seconds=0.2)) for _ in range(30)]
    await until(lambda: details("add"))
    for name in "abcdefghij":
        await cluster.on("node-1", lambda system, name=name: system.get(Shelf, name).save([]))
    assert sum(isinstance(end, Overloaded) for end in await asyncio.gather(*calls)) == 20


# ------------------------------------------------------------------------------------------------------------ a model


class Load:
    """Senders that number their calls, and send some without waiting for the answers to earlier ones."""

    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.random = Random(seed)
        self.numbers = itertools.count()
        self.sent = {}
        self.ends = {}
        self.is_over = False

    async def send_from(self, node):
        while not self.is_over:
            await outcome(self.cluster.on(node, self.burst))
            await asyncio.sleep(self.random.uniform(0, 0.3))

    async def burst(self, system):
        sender = object()
        id = f"p{self.random.randrange(8)}"
        probe = system.get(Probe, id)
        answers = {}
        for _ in range(self.random.randrange(1, 6)):
            item = next(self.numbers)
            self.sent[item] = sender, id
            if self.random.random() < 0.5:
                answers[item] = probe.add.begin(item)
            else:
                answers[item] = probe.add_slowly.begin(item, seconds=self.random.uniform(0, 0.1))
            answers[item].add_done_callback(lambda answer: answer.cancelled() or answer.exception())
            await asyncio.sleep(self.random.uniform(0, 0.05))
        for item, answer in answers.items():
            self.ends[item] = await outcome(answer)

    def check(self):
        """Compare with the model: an instance is a list, and a call is appended at most once, in its sender's order."""
        ran = details("add")
        assert len(ran) == len(set(ran))
        last = {}
        for item in ran:
            assert last.get(self.sent[item], -1) < item
            last[self.sent[item]] = item
        for item, end in self.ends.items():
            if isinstance(end, Unavailable | Overloaded):
                assert item not in ran
            elif isinstance(end, CallError):
                assert type(end) is OutcomeUnknown
            else:
                assert item in ran


@pytest.mark.parametrize("seed", slow_after(1, range(12), long_after=3))
async def test_joins_and_leaves_fail_no_call_and_lose_no_state(start, seed):
    keep_items_on_shelves()
    cluster = await start()
    load = Load(cluster, seed)
    senders = asyncio.gather(*(load.send_from(node) for node in ("node-1", "node-1", "node-1", "node-1")))
    for _ in range(3):
        # The simulator starts a node again after it has left.
        cluster.node(load.random.choice(NODES[1:])).leave()
        await asyncio.sleep(load.random.uniform(0.1, 2.5))
    load.is_over = True
    await senders
    load.check()
    check_instances(may_overlap=False)
    assert "moved" in details("stopped")
    for id in {id for _, id in load.sent.values()}:
        items = await call(cluster, "node-1", id, lambda probe: probe.read())
        assert sorted(items) == [item for item in load.sent if load.sent[item][1] == id]
        assert [load.ends[item] for item in items] == list(range(1, len(items) + 1))


@pytest.mark.thorough
@pytest.mark.parametrize("seed", slow_after(2, range(12), long_after=2))
async def test_under_faults_a_call_runs_at_most_once_and_its_error_is_true(start, seed):
    cluster = await start()
    load = Load(cluster, seed)
    senders = asyncio.gather(*map(load.send_from, NODES))
    faults = ["crash", "partition", "pause", "store_unreachable", "flapping_links", "leave", "write_errors"]
    for fault in load.random.sample(faults, 3):
        cluster.begin(fault, load.random.choice(NODES))
        await asyncio.sleep(load.random.uniform(0.5, 6))
        await cluster.heal()
    await asyncio.sleep(8)
    load.is_over = True
    await senders
    load.check()
    check_instances(may_overlap=True)
    for number in range(8):
        assert isinstance(await call(cluster, "node-1", f"p{number}", lambda probe: probe.read()), list)
