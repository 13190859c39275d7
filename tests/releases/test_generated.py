"""Pairs of releases from a catalogue go through a canary, a deploy and a rollback, under load.

Every reply and every view entry must be what the reader's own release computes from the journal.
"""

import asyncio
from functools import cache, partial
from itertools import count
from random import Random

import pytest

from actorkit import SystemSettings
from actorkit._base.ids import PersistenceId
from actorkit._base.serialization.exchange import Exchange
from actorkit.errors import EventMismatch, OutcomeUnknown, Unavailable
from actorkit.journal.records import EventPage
from actorkit.persistence.history import actor_with
from actorkit.persistence.published import Published
from actorkit.persistence.recovering.recovery import Recovery
from actorkit.persistence.settings import PersistenceSettings
from actorkit.readmodel.replication.tables import Tables
from actorkit.testing import Release, SimulatedClusters
from tests.releases.catalogue import CHANGES, GROUPS, sources

BUSY = [f"busy-{number}" for number in range(4)]
IDLE = [f"idle-{number}" for number in range(6)]
CARDS = [f"card-{number}" for number in range(3)]
SETTINGS = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=5))


class Trial:
    def __init__(self, folder, names, seed):
        self.releases = []
        for name, source in zip(("old", "new"), sources(names), strict=True):
            (folder / name).mkdir()
            (folder / name / "wallets.py").write_text(source)
            self.releases.append(Release("wallets", at=folder / name))
        self.expected_refusal = tuple(error for name in names for error in CHANGES[name].refusal)
        self.refusal = None
        self.seed = seed
        self.random = Random(seed)
        self.keys = count()
        self.balances = dict.fromkeys(BUSY + IDLE, 0)
        self.holes = dict.fromkeys(CARDS, 0)
        self.replies = []
        self.entries = []
        """What the views have shown: the release, the view, the id, the version and the value."""
        self.events = {}
        self.is_over = False

    def run(self):
        clusters = SimulatedClusters(self.seed)
        clusters.run(self.story(clusters))
        self.compare_with_the_journal()
        assert isinstance(self.refusal, self.expected_refusal or type(None)), self.refusal

    async def story(self, clusters):
        old, new = self.releases
        self.cluster = await clusters(old, nodes=self.random.choice([2, 3]), shards=6, settings=SETTINGS)
        for id in BUSY + IDLE:
            await self.pay(id, 500)
        for id in CARDS:
            await self.punch(id)
        async with asyncio.TaskGroup() as load:
            for id in BUSY:
                load.create_task(self.keep_calling(id))
            for id in CARDS:
                load.create_task(self.keep_punching(id))
            load.create_task(self.keep_reading())
            try:
                for step in [(new, "node-1"), (old,), (new,), (old,)]:
                    await self.cluster.deploy(*step)
                    await asyncio.sleep(1)
                    await self.read_all_entries(IDLE)
            except EventMismatch as error:
                self.refusal = error
                await self.cluster.deploy(old)
            self.is_over = True
        await self.read_all_entries(BUSY + IDLE)
        await self.read_all_cards()
        for id in BUSY + IDLE:
            self.events[id] = await self.cluster.on(old, partial(events_of, id))

    def serving(self):
        return [(node, release) for release in self.releases for node in self.cluster.nodes_of(release)]

    async def call(self, id, work, cls="Wallet"):
        """Make a call on any node. As behind a load balancer, it is repeated only if that node has stopped."""
        while True:
            node, release = self.random.choice(self.serving())
            try:
                return release, await self.cluster.on(node, partial(with_reference, work, release, cls, id))
            except Unavailable, OutcomeUnknown:
                if (node, release) in self.serving():
                    raise

    async def pay(self, id, cents):
        key = str(next(self.keys))
        expected = 900 - cents
        if cents <= 900:
            expected = cents
            self.balances[id] += cents
        for _ in range(2):
            _, reply = await self.call(id, lambda release, wallet: release.pay(wallet, cents, key))
            assert reply == expected, "a wrong reply"

    async def close(self, id):
        await self.call(id, lambda _, wallet: wallet.close())
        self.balances[id] = 0

    async def read(self, id):
        release, (version, ledger) = await self.call(id, lambda _, wallet: wallet.read())
        assert release.balance_of(ledger) == self.balances[id], "a wrong reply"
        self.replies.append((release, id, version, ledger))
        return version

    async def keep_calling(self, id):
        while not self.is_over:
            if self.random.random() < 0.1:
                await self.close(id)
            else:
                await self.pay(id, self.random.randrange(100, 1_100, 100))
            await self.read(id)
            await asyncio.sleep(self.random.random())

    async def punch(self, id):
        """The call goes through a sharded actor to a StateActor. Its repetition goes there directly."""
        key = str(next(self.keys))
        self.holes[id] += 1
        _, reply = await self.call(id, lambda release, till: release.serve(till, key), "Till")
        assert reply == self.holes[id], "a wrong reply"
        _, reply = await self.call(id, lambda _, card: card.punch.options(idempotency_key=key)(), "Card")
        assert reply == self.holes[id], "a wrong reply"

    async def keep_punching(self, id):
        while not self.is_over:
            await self.punch(id)
            await asyncio.sleep(1 + self.random.random())

    async def read_all_cards(self):
        for node, release in self.serving():
            view = self.cluster.node(node).system.view(release.Card.shown)
            await self.cluster.on(node, lambda _, view=view: view.caught_up(deadline_s=10))
            assert {id: entry.value for id, entry in view.items().items()} == self.holes, "a wrong entry"

    async def keep_reading(self):
        while not self.is_over:
            for node, release in self.serving():
                for name, view in views_of(release, self.cluster.node(node).system):
                    for id, entry in view.partial().items().items():
                        self.entries.append((release, name, id, entry.version, entry.value))
            await asyncio.sleep(0.05)

    async def read_all_entries(self, ids):
        """These entities are at rest. So a view that has caught up has the newest value of each, which may be None."""
        versions = {id: await self.read(id) for id in ids}
        for node, release in self.serving():
            for name, view in views_of(release, self.cluster.node(node).system):
                await self.cluster.on(node, lambda _, view=view: view.caught_up(deadline_s=10))
                values = {id: entry.value for id, entry in view.items().items()}
                self.entries += [(release, name, id, versions[id], values.get(id)) for id in ids]

    def replayed(self, release, id, version):
        recovery = Recovery(release.Ledger())
        recovery.fold(release.Wallet.entity_type, id, EventPage.of(self.events[id][:version]))
        assert recovery.sequence == version
        return recovery

    def compare_with_the_journal(self):
        replayed = cache(self.replayed)
        for release, id, version, ledger in self.replies:
            own = replayed(release, id, version).state
            assert release.balance_of(ledger) == release.balance_of(own), "a wrong reply"
            # The owner runs the query. So a corrected @applies method shows in a reply once the owner has it.
            assert ledger.points in [replayed(owner, id, version).state.points for owner in self.started()]
        for release, name, id, version, value in self.entries:
            recovery = replayed(release, id, version)
            expected = None
            if not recovery.is_deleted:
                wallet = actor_with(release.Wallet.entity_type, PersistenceId("changing-wallet", id), recovery)
                expected = getattr(wallet, name)()
            assert value == expected, f"a wrong entry of {id} at version {version} in {release}"

    def started(self):
        if self.refusal:
            return self.releases[:1]
        return self.releases


def with_reference(work, release, cls, id, system):
    return work(release, system.get(getattr(release, cls), id))


async def events_of(id, system):
    records = await system.store.read_stream(f"changing-wallet/{id}", after=0, limit=10_000)
    return [(each.sequence, each.type, each.version, each.payload, each.time_us) for each in records]


def views_of(release, system):
    return [(name, system.view(view)) for name, view in release.Wallet.entity_type.published.items()]


@pytest.mark.verifies("P6", "P16")
def test_a_release_that_changes_an_event_a_state_and_a_view(tmp_path):
    names = ["an event version, first release", "a view that masks entries", "a corrected @applies method"]
    Trial(tmp_path, names, seed=0).run()


@pytest.mark.thorough
@pytest.mark.heavy_except(
    "an added*", "a view in other units", "a corrected*", "a renamed state*", "*Actor's added*", "*Actor's new reply*"
)
@pytest.mark.parametrize("name", CHANGES)
def test_each_change(tmp_path, name):
    Trial(tmp_path, [name], seed=1).run()


@pytest.mark.thorough
@pytest.mark.heavy_cases("[123]")
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 200))])
def test_drawn_changes(tmp_path, seed):
    random = Random(seed)
    names = []
    for group in GROUPS:
        # A refused change ends the trial early, so it is drawn rarely.
        name = random.choice(list(group))
        if not group[name].refusal or random.random() < 0.2:
            names.append(name)
    Trial(tmp_path, names, seed).run()


def views_share_their_keys(monkeypatch):
    monkeypatch.setattr(Published, "identity", "")


def only_the_version_identifies_a_view(monkeypatch):
    monkeypatch.setattr(Published, "identity", property(lambda view: str(view.version)))


def no_node_computes_what_an_owner_lacks(monkeypatch):
    monkeypatch.setattr(Tables, "lacking", lambda *_: ())


def names_are_not_checked(monkeypatch):
    monkeypatch.setattr("actorkit._node.assembly.check_interfaces", lambda *_, **__: asyncio.sleep(0))
    monkeypatch.setattr(Exchange, "check_names", lambda *_, **__: False)


def replies_skip_their_casters(monkeypatch):
    monkeypatch.setattr(Exchange, "converted", lambda _, data: data)


@pytest.mark.thorough
@pytest.mark.mutation
@pytest.mark.parametrize(
    ("mutate", "name", "finding"),
    [
        (views_share_their_keys, "a view in other units, with a new version", "a wrong entry"),
        (views_share_their_keys, "a view that masks entries", "a wrong entry"),
        (only_the_version_identifies_a_view, "a corrected @applies method", "a wrong entry"),
        (no_node_computes_what_an_owner_lacks, "a view in other units", "a wrong entry"),
        (names_are_not_checked, "a renamed state field", "a wrong reply"),
        (replies_skip_their_casters, "an event version, first release", "a wrong reply"),
    ],
)
def test_a_mutation_is_caught(tmp_path, monkeypatch, mutate, name, finding):
    mutate(monkeypatch)
    with pytest.raises((AssertionError, ExceptionGroup)) as caught:
        Trial(tmp_path, [name], seed=1).run()
    assert finding in repr(caught.value)
