"""Presence in simulated clusters: joins, kills, freezes, partitions, clock skew and rolling deploys."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import make_dataclass
from enum import Enum, StrEnum
from random import Random
from typing import NamedTuple

import pytest
from structlog.testing import capture_logs

from actorkit import Presence, SystemSettings, Unavailable
from actorkit.cluster.settings import ClusterSettings
from actorkit.readmodel import presence_host, presence_state
from actorkit.readmodel.presence_state import PresenceState
from actorkit.remoting.remoting import Remoting
from actorkit.testing import SimulatedClusters
from tests.readmodel.shop import Item, every, now, on, running, settled, start, stop
from tests.readmodel.vans import inside, put, vans, view_of
from tests.support.tiers import slow_after
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough


def shown(node, presence=vans):
    return {key: entry.value for key, entry in view_of(node, presence).items().items()}


async def agreed(cluster, expected):
    await every(lambda: all(not view_of(each).incomplete and shown(each) == expected for each in running(cluster)))


async def hold(node, key, value):
    """Return a function that ends the hold."""
    stack = AsyncExitStack()
    await on(node, stack.enter_async_context(vans.hold(node.system, key, value)))
    return lambda: on(node, stack.aclose())


async def three_nodes(simulated_cluster, **options):
    cluster = await simulated_cluster(Item, nodes=3, shards=2, **options)
    await settled(cluster)
    return cluster, *cluster.world.nodes


async def test_the_first_read_on_a_running_node_works_and_one_on_a_joining_node_is_refused(simulated_cluster):
    cluster, a, b, _ = await three_nodes(simulated_cluster)
    assert shown(a) == {}
    put(a, "van", 3)
    await stop(cluster, b.name)
    b.start()
    await every(lambda: b.up, 0.0001)
    with pytest.raises(Unavailable):
        shown(b)
    await every(lambda: not view_of(b).incomplete)
    assert shown(b) == {"van": 3}


@pytest.mark.parametrize("end", ["kill", "stop", "restart", "freeze"])
async def test_entries_leave_with_their_node(simulated_cluster, end):
    cluster, a, b, c = await three_nodes(simulated_cluster)
    await hold(b, "shared", 1)
    await agreed(cluster, {"shared": 1})
    await hold(a, "shared", 2)
    put(a, "van", 3)
    await agreed(cluster, {"shared": 2, "van": 3})
    if end == "stop":
        await stop(cluster, a.name)
    elif end == "freeze":
        cluster.begin("pause", a.name)
    else:
        cluster.crash(a.name)
    if end == "restart":
        await start(cluster, a.name)
    await every(lambda: all(shown(each) == {"shared": 1} and not view_of(each).incomplete for each in (b, c)))


@pytest.mark.parametrize("fault", ["partition", "pause"])
@pytest.mark.parametrize("is_excluded", [False, True])
async def test_entries_return_after_a_fault_unless_they_are_outdated(simulated_cluster, fault, is_excluded):
    limits = ClusterSettings() if is_excluded else tuned(ClusterSettings, lease_s=90, patience_s=90)
    cluster, a, b, c = await three_nodes(simulated_cluster, settings=SystemSettings(cluster=limits))
    put(a, "elsewhere", 1)
    await hold(c, "held", 1)
    for key in "kept", "moved", "removed", "taken":
        put(c, key, 1)
    put(c, "expired", 1, ttl_s=2)
    await agreed(cluster, dict.fromkeys(["elsewhere", "held", "kept", "moved", "removed", "taken", "expired"], 1))
    incarnation = c.system.node
    cluster.begin(fault, c.name)
    await every(lambda: shown(a) == shown(b) == {"elsewhere": 1})
    put(a, "moved", 2, ttl_s=0.1)
    leave = await hold(a, "taken", 2)
    await leave()
    with inside(b):
        for key in "removed", *map(str, range(5000)):
            vans.remove(b.system, key)
    await asyncio.sleep(35)
    if fault == "partition":
        assert c.address in view_of(a).incomplete
        assert view_of(c).incomplete
    await cluster.heal()
    await asyncio.sleep(5)
    await settled(cluster)
    assert (c.system.node != incarnation) == is_excluded
    await agreed(cluster, {"elsewhere": 1, "held": 1} | ({} if is_excluded else {"kept": 1}))


async def test_a_thawed_node_sends_nothing_that_has_expired(simulated_cluster, monkeypatch):
    monkeypatch.setattr(presence_state, "SLICE", 2)
    cluster, a, b, _ = await three_nodes(simulated_cluster)
    for number in range(600):
        put(a, f"van-{number}", number, ttl_s=10)
    await hold(a, "held", 1)
    cluster.begin("pause", a.name)
    await asyncio.sleep(20)
    arrived = []
    view_of(b)._values.watch(arrived.append)
    await cluster.heal()
    await agreed(cluster, {"held": 1})
    assert arrived == ["held"]


async def test_an_entry_expires_while_its_machine_is_suspended(simulated_cluster):
    cluster = await simulated_cluster(Item)
    node = cluster.node("node-1")
    put(node, "van", 1, ttl_s=60)
    cluster.begin("suspend", node.name)
    await asyncio.sleep(70)
    await cluster.heal()
    await asyncio.sleep(3)
    assert shown(node) == {}


async def test_entries_spread_during_an_outage_of_the_journal(simulated_cluster):
    cluster, a, b, _ = await three_nodes(simulated_cluster)
    cluster.begin("store_crash")
    await asyncio.sleep(10)
    vans.set(a.system, "van", 1, ttl_s=60)
    await every(lambda: shown(b) == {"van": 1})
    await cluster.heal()


async def test_a_write_beats_what_its_node_has_seen_and_the_older_value_never_returns(simulated_cluster):
    cluster, a, b, _ = await three_nodes(simulated_cluster)
    a.clock.jump(3600)
    put(a, "van", 1)
    await agreed(cluster, {"van": 1})
    put(b, "van", 2, ttl_s=2)
    await agreed(cluster, {"van": 2})
    await asyncio.sleep(3)
    assert [shown(each) for each in running(cluster)] == [{}] * 3


async def test_the_writes_of_a_starting_node_beat_older_ones_after_a_clock_has_jumped(simulated_cluster):
    cluster, a, _, c = await three_nodes(simulated_cluster)
    await stop(cluster, c.name)
    a.clock.jump(3600)
    for key in "kept", "moved", "removed", "taken":
        put(a, key, 1)
    await hold(a, "shared", 1)
    await agreed(cluster, dict.fromkeys(["kept", "moved", "removed", "taken", "shared"], 1))
    cluster.begin("partition", c.name)
    await start(cluster, c.name)
    put(c, "moved", 2)
    put(c, "brief", 2, ttl_s=60)
    await hold(c, "taken", 2)
    await hold(c, "shared", 2)
    leave = await hold(c, "shared", 3)
    with inside(c):
        vans.remove(c.system, "removed")
    assert view_of(c).partial().get("kept") is None
    await cluster.heal()
    await agreed(cluster, {"kept": 1, "moved": 2, "brief": 2, "taken": 2, "shared": 3})
    await leave()
    await asyncio.sleep(60)
    assert [shown(each) for each in running(cluster)] == [{"kept": 1, "moved": 2, "taken": 2, "shared": 2}] * 3


async def test_a_node_that_has_run_alone_does_not_repeat_its_writes_for_a_newcomer(simulated_cluster):
    cluster, a, b, c = await three_nodes(simulated_cluster)
    await stop(cluster, b.name)
    await stop(cluster, c.name)
    put(a, "van", 1)
    await asyncio.sleep(5)
    cluster.begin("partition", c.name)
    await start(cluster, c.name)
    c.clock.jump(3600)
    put(c, "van", 2)
    await cluster.heal()
    await agreed(cluster, {"van": 2})


async def test_a_node_that_joins_is_incomplete_until_it_has_everything(simulated_cluster):
    cluster, a, _, c = await three_nodes(simulated_cluster)
    await stop(cluster, c.name)
    expected = {f"van-{number}": number for number in range(1200)}
    for key, value in expected.items():
        put(a, key, value)
    await asyncio.sleep(1)
    await start(cluster, c.name)
    view = view_of(c)
    assert len(view.partial()) < len(expected)
    while view.incomplete:
        await asyncio.sleep(0.001)
    assert shown(c) == expected


async def test_a_first_read_is_complete_or_raises(simulated_cluster, monkeypatch):
    _, a, b, c = await three_nodes(simulated_cluster)
    for number in range(1200):
        put(a, f"van-{number}", number)
    await asyncio.sleep(1)
    assert view_of(b).select().count() == 1200
    monkeypatch.setattr(presence_host, "_FIRST_USE_SLICES", 1)
    view = view_of(c)
    for read in lambda: view.get("van-0"), view.select().count, view.find:
        with pytest.raises(Unavailable, match="still decoding"):
            read()
    assert len(view.partial()) < 1200
    await every(lambda: not view.incomplete)
    assert len(view) == 1200


@pytest.mark.parametrize(
    ("kind", "members", "is_read"),
    [(Enum, "here away", True), (StrEnum, "busy here away", True), (Enum, "busy here away", False)],
)
async def test_a_deploy_may_add_a_field_or_a_member_unless_it_renumbers(simulated_cluster, kind, members, is_read):
    _, a, b, _ = await three_nodes(simulated_cluster)
    before = kind("Status", "here away")
    after = kind("Status", members)
    old = make_dataclass("Seen", [("status", before)])
    new = make_dataclass("Seen", [("status", after), ("device", str | None, None)])
    put(a, "ann", old(before.away), presence=Presence("online", old))
    put(b, "bob", new(after.here, "phone"), presence=Presence("online", new))
    await asyncio.sleep(1)
    assert shown(a, Presence("online", old)).get("bob") == (old(before.here) if is_read else None)
    assert shown(b, Presence("online", new)).get("ann") == (new(after.away) if is_read else None)


class Position(NamedTuple):
    x: int
    y: int


class Swapped(NamedTuple):
    y: int
    x: int


@pytest.mark.parametrize("other", [str, Swapped])
async def test_a_node_with_another_type_reports_the_entries_that_it_cannot_read(simulated_cluster, other):
    _, a, b, _ = await three_nodes(simulated_cluster)
    old = Presence("vans", Position)
    new = Presence("vans", other)
    view = view_of(b, new)
    with capture_logs() as logs:
        put(a, "van", Position(123456, 2), ttl_s=5, presence=old)
        await every(lambda: "another type" in (view.incomplete or ""))
    assert len(view) == 0
    assert [each["presence"] for each in logs if each["event"] == "readmodel.presence_undecodable"] == ["vans"]
    assert "123456" not in str(logs)
    await every(lambda: view.incomplete is None)


async def test_nothing_is_sent_or_scheduled_while_presence_is_unused_or_idle(simulated_cluster, monkeypatch):
    sent = Counter()
    send = Remoting.send

    def counted(self, address, message, *args, **options):
        if type(message).__name__.startswith("Presence"):
            sent[address] += 1
        return send(self, address, message, *args, **options)

    monkeypatch.setattr(Remoting, "send", counted)
    cluster, *nodes = await three_nodes(simulated_cluster)
    await every(lambda: all(node.system.presences.has_loaded for node in nodes))
    await asyncio.sleep(1)
    sent.clear()  # The nodes have told each other that they have no entries.
    assert await cluster.get(Item, "i").stock(1) == 1
    await asyncio.sleep(5)
    assert not sent
    await hold(nodes[0], "held", 1)
    put(nodes[1], "van", 2, ttl_s=1)
    await agreed(cluster, {"held": 1, "van": 2})
    await asyncio.sleep(32)
    assert sent.keys() == {node.address for node in nodes}
    sent.clear()
    await asyncio.sleep(5)
    assert not sent
    assert [node.system.presences._timer_s for node in nodes] == [float("inf")] * 3


async def under_faults(clusters):
    """Write during random faults. Afterwards all nodes must show the live holds, and no older value of a van."""
    random = Random(clusters.seed)
    cluster, *nodes = await three_nodes(clusters)
    holds = {}
    kinds = ["partition", "one_way_partition", "flapping_links", "pause", "crash", "wall_jump"]
    for number, kind in enumerate(random.sample(kinds, len(kinds))):
        victim = random.choice(nodes)
        cluster.begin(kind, victim.name, intensity=random.random())
        usable = [node for node in running(cluster) if node is not victim or kind != "pause"]
        ends_s = now() + random.choice([0.5, 4])
        while now() < ends_s:
            node = random.choice(usable)
            key = f"socket-{random.randrange(8)}"
            put(node, f"van-{random.randrange(3)}", number, ttl_s=random.choice([0.2, 600]))
            if key not in holds or not holds[key][0].process.alive or holds[key][1] != holds[key][0].lives:
                holds[key] = node, node.lives, await hold(node, key, number), number
            elif holds[key][0] in usable:
                await holds.pop(key)[2]()
            await asyncio.sleep(0.1)
        await cluster.heal()
    await settled(cluster)
    await asyncio.sleep(2)
    assert [view_of(node).incomplete for node in nodes] == [None] * 3
    assert shown(nodes[0]) == shown(nodes[1]) == shown(nodes[2])
    held = {key: value for key, (node, lives, _, value) in holds.items() if node.lives == lives}
    assert {key: value for key, value in shown(nodes[0]).items() if key.startswith("socket")} == held
    put(nodes[0], "van-0", 0)
    await asyncio.sleep(1)
    for number in range(3):
        put(random.choice(nodes[1:]), f"van-{number}", 0, ttl_s=0.2)
    await asyncio.sleep(1)
    assert [shown(node) for node in nodes] == [held] * 3


@pytest.mark.parametrize("seed", slow_after(0, range(40), long_after=3))
def test_nodes_agree_after_partitions_freezes_and_kills(sim_seed, seed):
    clusters = SimulatedClusters(1000 * sim_seed + seed)
    clusters.run(under_faults(clusters))


@pytest.mark.slow
@pytest.mark.mutation
@pytest.mark.parametrize("switch", ["disconnected", "outdating"])
def test_the_simulation_catches_kept_entries_of_lost_peers_and_outdated_values(monkeypatch, switch):
    if switch == "disconnected":
        monkeypatch.setattr(PresenceState, "disconnected", lambda *_: None)
    else:
        monkeypatch.setattr(PresenceState, "_drop", lambda *_: None)
        monkeypatch.setattr(PresenceState, "_remember", lambda *_: 0)
    clusters = SimulatedClusters(1000)
    with pytest.raises(AssertionError) as caught:
        clusters.run(under_faults(clusters))
    assert caught.traceback[-1].name == under_faults.__name__
