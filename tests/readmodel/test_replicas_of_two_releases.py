"""Replicas of one shard against the journal, while the nodes run releases whose views differ.

Any node may take the shard over with any copy, follow its log late or never, and restart with the other release.
"""

from random import Random

import pytest

from actorkit.readmodel.reading.value_versions import VALUE_VERSION_BYTES, value_version_of, versioned
from actorkit.readmodel.replication.catalog import Catalog

pytestmark = pytest.mark.thorough

VIEWS = {1: ("item/name@a/", "item/price@b/"), 2: ("item/name@a/", "item/price@c/")}


def is_value(data):
    return len(data) > VALUE_VERSION_BYTES


class Node:
    def __init__(self, release):
        self.views = VIEWS[release]
        self.catalog = Catalog(1, owned_since=lambda shard: 0, views=release, prefixes=self.views, lacking=self.lacking)
        self.replica = self.catalog.replica(0)

    def lacking(self, release):
        return [view for view in self.views if view not in VIEWS[release]]

    def position(self, view):
        return self.replica.lacking.get(view, self.replica.position)

    def values(self, view):
        entries = self.replica.entries.items()
        return {key.removeprefix(view): data for key, data in entries if key.startswith(view) and is_value(data)}

    def read(self, view, log):
        newest = dict(log)
        if self.position(view) is None:
            ids = [id for id, data in newest.items() if is_value(data) or view + id in self.replica.entries]
        else:
            ids = [id for id, _ in log[self.position(view) :]]
        for id in ids:
            self.catalog.put(0, view + id, newest[id])


class World:
    def __init__(self, seed):
        self.random = Random(seed)
        self.nodes = [Node(release) for release in (1, 1, 2, 2)]
        self.log = []
        self.epoch = 0
        self.in_flight = []
        self.take_over()

    def take_over(self):
        self.epoch += 1
        self.owner = self.random.choice(self.nodes)
        self.owner.catalog.begin(0, self.epoch)

    def restart(self):
        self.nodes.remove(self.bystander())
        self.nodes.append(Node(self.random.choice([1, 2])))

    def bystander(self):
        return self.random.choice([node for node in self.nodes if node is not self.owner])

    def catch_up(self):
        if not self.owner.catalog.is_complete(0):
            for view in self.owner.views:
                self.owner.read(view, self.log)
            self.owner.catalog.begin(0, self.epoch, len(self.log))

    def follow(self, node=None):
        node = node or self.bystander()
        for view in node.replica.lacking:
            node.read(view, self.log)
        node.catalog.read_lacking(0, list(node.replica.lacking), len(self.log), 0)

    def commit(self):
        id = self.random.choice("abcdef")
        data = versioned(value_version_of(len(self.log) + 1, 1), self.random.choice([b"", b"x"]))
        self.log.append((id, data))
        for view in self.owner.views:
            self.owner.catalog.put(0, view + id, data)

    def expire(self):
        node = self.random.choice([self.owner, self.bystander()])
        if node is self.owner and node.catalog.is_complete(0):
            node.catalog.reached(0, len(self.log))
        elif node.catalog.written_here(0) is not None:
            return
        node.replica.expire(0, 0)
        node.replica.expire(1, 1)

    def send(self):
        source = self.random.choice([self.owner, self.bystander()])
        target = self.bystander()
        update = source.catalog.missing(0, target.catalog.version(0))
        if update is not None:
            self.in_flight.append((target, update))

    def deliver(self):
        if self.in_flight:
            target, update = self.in_flight.pop(self.random.randrange(len(self.in_flight)))
            target.catalog.take(update)

    def step(self):
        weights = {
            self.restart: 1,
            self.take_over: 6,
            self.catch_up: 12,
            self.follow: 12,
            self.commit: 12,
            self.expire: 12,
            self.send: 25,
            self.deliver: 20,
        }
        self.random.choices(list(weights), list(weights.values()))[0]()

    def check(self):
        """A view is right about each entity that has not changed since the position that the view claims."""
        for node in self.nodes:
            for view in node.views:
                position = node.position(view) or 0
                settled = dict(self.log[:position]).keys() - dict(self.log[position:]).keys()
                shown = {id: data for id, data in node.values(view).items() if id in settled}
                assert shown == {id: data for id, data in self.living().items() if id in settled}

    def living(self):
        return {id: data for id, data in dict(self.log).items() if is_value(data)}

    def heal(self):
        self.catch_up()
        for node in self.nodes:
            update = self.owner.catalog.missing(0, node.catalog.version(0))
            if update is not None:
                node.catalog.take(update)
            self.follow(node)
            for view in node.views:
                assert node.values(view) == self.living()


def run(seed):
    world = World(seed)
    for _ in range(150):
        world.step()
        world.check()
    world.heal()


@pytest.mark.verifies("P6")
@pytest.mark.parametrize("seeds", [150, pytest.param(10_000, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
def test_each_node_ends_with_exactly_the_living_values_of_its_own_views(seeds):
    for seed in range(seeds):
        run(seed)


@pytest.mark.parametrize("seed", [473, 3178, 3514, 4438])
def test_no_deleted_value_comes_back_with_the_keys_that_a_new_owner_had(seed):
    run(seed)
