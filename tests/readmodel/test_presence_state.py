"""The presence protocol against a reference model, with generated writes, delays, broken links and skewed clocks."""

from collections import deque
from dataclasses import dataclass
from functools import partial
from itertools import combinations, count, permutations
from random import Random

import msgspec
import pytest

from actorkit.readmodel import presence_state
from actorkit.readmodel.presence_state import PresenceState
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.wire.frames import WireSettings
from tests.support.tiers import slow_after
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough

SKEW_US = {"a": 0, "b": 10**9, "c": -(10**9)}
KEYS = ["x", "y", "z"]


@dataclass
class Written:
    """A write in the model. A removal has no data."""

    node: str
    key: str
    data: bytes | None
    stamp: int
    until_s: float | None
    """``None`` for a held write."""
    is_alive: bool = True
    holder: object = None
    is_lost: bool = False
    """True if its node was killed."""


class World:
    def __init__(self, random):
        self.random = random
        self.now_s = 0
        self.numbers = count()
        self.shown = {node: {} for node in SKEW_US}
        self.newest_timed = {node: {} for node in SKEW_US}
        self.states = {node: self.new_state(node) for node in SKEW_US}
        self.wires = {}
        self.log = []
        self.by_data = {}

    def new_state(self, node):
        return PresenceState(node, tuned(ReadModelSettings, batch_bytes=10), partial(self.show, node))

    def show(self, node, name, key, write):
        self.shown[node].pop(key, None)
        if write is None:
            return
        self.shown[node][key] = write
        if self.by_data[write.data].until_s is not None:
            assert write.stamp >= self.newest_timed[node].get(key, 0), "an older value has reappeared"
            self.newest_timed[node][key] = write.stamp

    def write(self, kind, node, key, holder=None):
        state = self.states[node]
        wall_us = 10**12 + SKEW_US[node] + self.now_s * 10**6
        data = None if kind == "remove" else str(next(self.numbers)).encode()
        until_s = None if kind == "hold" else self.now_s + self.random.choice([1, 3, 50])
        written = self.by_data[data] = Written(node, key, data, 0, until_s)
        if kind == "remove":
            state.remove("p", key, wall_us)
        elif kind == "set":
            state.set("p", key, data, wall_us, until_s)
        else:
            written.holder = holder or object()
            state.hold("p", key, written.holder, data, wall_us)
        if data is not None:
            assert self.shown[node][key].data == data, "a write beats all that its node has seen"
        written.stamp = state._stamp
        self.log.append(written)

    def act(self):
        random = self.random
        kind = random.choice(["set", "set", "hold", "update", "release", "release", "remove", "time", "time", "kill"])
        held = [each for each in self.log if each.until_s is None and each.is_alive]
        node = random.choice(list(SKEW_US))
        if kind in ("set", "hold", "remove"):
            self.write(kind, node, random.choice(KEYS))
        elif kind == "time":
            self.now_s += 1
        elif kind == "kill" and random.random() < 0.3:
            self.kill(node)
        elif kind in ("update", "release") and held:
            ended = random.choice(held)
            ended.is_alive = False
            if kind == "update":
                self.write("hold", ended.node, ended.key, ended.holder)
            else:
                self.states[ended.node].release("p", ended.key, ended.holder)

    def kill(self, node):
        for other in SKEW_US:
            self.cut(node, other)
        self.shown[node].clear()
        self.newest_timed[node].clear()
        self.states[node] = self.new_state(node)
        for each in self.log:
            each.is_alive = each.is_alive and each.node != node
            each.is_lost = each.is_lost or each.node == node

    def cut(self, one, other):
        for source, target in (one, other), (other, one):
            self.wires.pop((source, target), None)
            self.states[source].disconnected(target)

    def connect(self, one, other):
        for source, target in (one, other), (other, one):
            self.wires.setdefault((source, target), deque())
            self.states[source].connected(target)

    def step(self, source, target):
        """Let ``source`` work and send, or deliver one message. Return whether anything has happened."""
        state = self.states[source]
        wire = self.wires.get((source, target))
        if state.work_s <= self.now_s:
            state.work(self.now_s)
        elif wire is not None and state.links[target].has_batch:
            wire.append(state.batch(state.links[target]))
        elif wire and wire[0] is None:
            wire.popleft()
            self.states[target].links[source].awaits_ack = False
        elif wire:
            self.states[target].take(source, wire.popleft())
            self.wires[target, source].append(None)
        else:
            return False
        return True

    def settle(self):
        for pair in combinations(SKEW_US, 2):
            self.connect(*pair)
        while sum(self.step(*pair) for pair in permutations(SKEW_US, 2)):
            pass
        assert self.shown["a"] == self.shown["b"] == self.shown["c"]
        assert all(link.is_complete for state in self.states.values() for link in state.links.values())
        return {key: write.data for key, write in self.shown["a"].items()}

    def is_live(self, each):
        return each.is_alive and each.data is not None and (each.until_s is None or each.until_s > self.now_s)

    def expected(self, log):
        """The last write of each key if it is live, and otherwise the last one that is still held."""
        held = {each.key: each.data for each in log if each.is_alive and each.until_s is None}
        last = {each.key: each for each in log}
        return held | {key: each.data for key, each in last.items() if self.is_live(each)}


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(presence_state, "SLICE", 2)


@pytest.mark.parametrize("seed", slow_after(3, range(200), long_after=10))
def test_writes_that_have_seen_each_other_equal_the_model(sim_seed, seed):
    world = World(Random(f"{sim_seed}/{seed}"))
    for _ in range(200):
        world.act()
        assert world.settle() == world.expected(world.log)
        for state in world.states.values():
            state.forget()


@pytest.mark.parametrize("seed", slow_after(3, range(200), long_after=10))
def test_concurrent_writes_converge_and_leave_nothing_behind(sim_seed, seed):
    random = Random(f"{sim_seed}/{seed}")
    world = World(random)
    for _ in range(30):
        for _ in range(60):
            pair = random.sample(list(SKEW_US), 2)
            actions = [world.act, partial(world.step, *pair), partial(world.connect, *pair), partial(world.cut, *pair)]
            random.choices(actions, [5, 12, 2, 1])[0]()
        shown = world.settle()
        in_order = sorted(world.log, key=lambda each: (each.stamp, each.node))
        # A timed write may survive a newer one that was lost with its node, but nothing else may differ.
        for key, data in world.expected(in_order).items():
            least = world.by_data[data]
            actual = world.by_data[shown[key]]
            assert actual.stamp >= least.stamp
            assert actual is least or actual.until_s is not None
        for each in world.log:
            actual = world.by_data[shown[each.key]] if each.key in shown else None
            if actual is not None and actual.until_s is not None and not each.is_lost:
                assert actual.stamp >= each.stamp, "the last writer has not won"
        assert all(world.is_live(world.by_data[data]) for data in shown.values())
    for each in world.log:
        if each.until_s is None and each.is_alive:
            world.states[each.node].release("p", each.key, each.holder)
    world.now_s += 100
    assert world.settle() == {}
    for state in world.states.values():
        assert state._count == state._size_bytes == 0
        assert state.own == state._holders == {}
        assert state._deadlines == []
        assert not any(link.writes for link in state.links.values())


def test_a_peer_that_never_acknowledges_makes_no_queue_grow():
    state = PresenceState("a", ReadModelSettings(), lambda *_: None)
    link = state.connected("slow")
    state.batch(link)
    for number in range(1000):
        state.hold("p", f"held-{number}", "holder", b"v", 1)
        state.release("p", f"held-{number}", "holder")
        state.set("p", f"set-{number}", b"v", 1, 60)
        state.remove("p", f"set-{number}", 1)
        state.set("p", "van", b"v", 1, 60)
    assert not link.has_batch
    assert list(link.unsent) == [("p", "van", False)]
    assert len(state._deadlines) <= 4


@pytest.mark.parametrize(("others", "expected"), [(10, {"held", "kept"}), (1000, {"held"})])
def test_a_removed_value_does_not_return_however_many_keys_have_ended(others, expected):
    shown = {}
    settings = ReadModelSettings(presence_max_entries=10)
    here = PresenceState("here", settings, lambda name, key, write: shown.update({key: write}))
    away = PresenceState("away", settings, lambda *_: None)
    away.hold("p", "held", "holder", b"v", 1)
    away.set("p", "kept", b"v", 1, 60)
    away.set("p", "removed", b"v", 1, 60)
    for key in "removed", *map(str, range(others)):
        here.remove("p", key, 100)
    assert len(here.recent) + len(here.earlier) <= 40
    while away.connected("here").unsent:
        here.take("away", away.batch(away.links["here"]))
    away.take("here", here.batch(here.links["away"]))
    away.take("here", here.batch(here.links["away"]))
    assert {key for key, write in shown.items() if write} == expected
    assert {key for _, key, _ in away.own} == expected


def test_a_batch_fits_into_a_message_whatever_the_settings(monkeypatch):
    monkeypatch.setattr(presence_state, "SLICE", 500)
    state = PresenceState("a", tuned(ReadModelSettings, batch_bytes=1 << 30), lambda *_: None)
    for number in range(40):
        state.set("p", str(number), bytes(65_000), 1, 60)
    assert len(msgspec.msgpack.encode(state.batch(state.connected("b")))) < WireSettings().message_max_bytes
