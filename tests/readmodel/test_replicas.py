"""Replicas of one shard against the journal: documents continue across tenures, and deleted keys leave them.

Any node may take the shard over with any copy, catch up late or never, and remove deletions that others have missed.
"""

from random import Random

import pytest

from actorkit.readmodel.reading.value_versions import VALUE_VERSION_BYTES, value_version_of, versioned
from actorkit.readmodel.replication.catalog import Catalog
from actorkit.readmodel.replication.documents import REMOVED
from actorkit.readmodel.replication.replica import Replica

pytestmark = pytest.mark.thorough

KEYS = [f"item/units/{number}" for number in range(5)]


def is_value(data):
    return len(data) > VALUE_VERSION_BYTES


class Node:
    def __init__(self):
        self.catalog = Catalog(1, owned_since=lambda shard: 0)
        self.replica = self.catalog.replica(0)
        self.newest = {}
        """The highest version of each key that this node has ever had."""

    def values(self):
        return {key: data for key, data in self.replica.entries.items() if is_value(data)}


class World:
    def __init__(self, seed):
        self.random = Random(seed)
        self.nodes = [Node() for _ in range(3)]
        self.log = []
        self.epoch = self.head = 0
        self.owner = None
        self.in_flight = []
        self.continued = 0

    def take_over(self, node):
        self.epoch += 1
        self.owner = node
        self.head = len(self.log)
        node.catalog.begin(0, self.epoch)

    def catch_up(self):
        catalog, newest = self.owner.catalog, dict(self.log)
        if catalog.is_complete(0):
            return
        position = catalog.position(0)
        if position is None:
            keys = [key for key, data in newest.items() if is_value(data) or key in self.owner.replica.entries]
        else:
            keys = [key for key, _ in self.log[position : self.head]]
        for key in keys:
            catalog.put(0, key, newest[key])
        catalog.begin(0, self.epoch, self.head)

    def commit(self):
        key = self.random.choice(KEYS)
        data = versioned(value_version_of(len(self.log) + 1, 1), self.random.choice([b"", b"x"]))
        self.log.append((key, data))
        self.owner.catalog.put(0, key, data)

    def expire(self):
        if self.owner.catalog.is_complete(0):
            self.owner.catalog.reached(0, len(self.log))
            self.owner.replica.expire(0, 0)
            self.owner.replica.expire(1, 1)

    def send(self, source, target):
        if (update := source.catalog.missing(0, target.catalog.version(0))) is not None:
            self.in_flight.append((target, update))

    def deliver(self, index):
        target, update = self.in_flight.pop(index)
        before = dict(target.replica.entries)
        new = {}
        if target.catalog.follow([update], new):
            new = target.catalog.take(update) or {}
        self.continued += bool(new) and update.base is not None
        assert {key: data for key, data in (before | new).items() if data != REMOVED} == target.replica.entries

    def step(self):
        random, choice = self.random, self.random.random()
        if choice < 0.07 or self.owner is None:
            self.take_over(random.choice(self.nodes))
        elif choice < 0.2:
            self.catch_up()
        elif choice < 0.45:
            self.commit()
        elif choice < 0.55:
            self.expire()
        elif choice < 0.8:
            self.send(*random.sample(self.nodes, 2))
        elif self.in_flight:
            self.deliver(random.randrange(len(self.in_flight)))

    def check(self):
        for node in self.nodes:
            position = node.catalog.position(0) or 0
            changed_later = {key for key, _ in self.log[position:]}
            for key, data in dict(self.log[:position]).items():
                if key not in changed_later:
                    assert node.values().get(key) == (data if is_value(data) else None), "the position is wrong"
                assert node.values().get(key, data) >= data, "a value from before the position has come back"

    def heal(self):
        self.take_over(self.random.choice(self.nodes))
        self.catch_up()
        self.expire()
        self.in_flight.clear()
        for node in self.nodes:
            self.send(self.owner, node)
            if self.in_flight:
                self.deliver(0)
            assert node.replica.entries == {key: data for key, data in dict(self.log).items() if is_value(data)}


def run(seed):
    world = World(seed)
    for _ in range(150):
        world.step()
        world.check()
    world.heal()
    return world


@pytest.mark.verifies("P6")
def test_all_replicas_end_with_exactly_the_living_values_and_none_comes_back():
    assert sum(run(seed).continued for seed in range(100)) > 20


def _without_withholding(merge):
    def mutated(self, document, values, **options):
        position, document.position = document.position, 0 if document.is_partial else document.position
        try:
            return merge(self, document, values, **options)
        finally:
            document.position = position

    return mutated


@pytest.mark.mutation
@pytest.mark.parametrize(
    ("name", "mutation"), [("_settle", lambda *_: None), ("merge", _without_withholding(Replica.merge))]
)
def test_the_model_needs_each_rule(monkeypatch, name, mutation):
    monkeypatch.setattr(Replica, name, mutation)
    with pytest.raises(AssertionError):
        list(map(run, range(100)))
