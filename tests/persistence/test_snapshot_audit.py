"""Snapshots that differ from a replay are found and removed, and harmless uses of a set keep theirs."""

import asyncio
import queue
from itertools import count

import pytest
from structlog.testing import capture_logs

from actorkit import Event, PersistentActor, State, SystemSettings, applies, command, field, published, query
from actorkit._base.ids import shard_of
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.recovering import recovery, snapshot_audit
from actorkit.persistence.recovering.recovery import Recovery
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing import ActorSystems

pytestmark = pytest.mark.thorough

SETTINGS = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=10))
OUTSIDE = queue.Queue()
"""A library's object, whose contents no identity sees. It stands for a file."""
NUMBERS = count()
TARIFF = {"factor": 1}


class Charged(Event, name="audited-charged"):
    number: int


class Fees(State):
    total: int = 0

    @applies(Charged)
    def charged(self, event: Charged) -> None:
        self.total += OUTSIDE.maxsize * TARIFF["factor"] * (event.number >= 0)


class Stamps(State):
    total: int = 0

    @applies(Charged)
    def charged(self, event: Charged) -> None:
        self.total = next(NUMBERS)


class Room(State):
    total: int = 0
    members: set[int] = field(default_factory=set)

    @applies(Charged)
    def charged(self, event: Charged) -> None:
        self.members.add(64 * event.number)
        for member in self.members:
            self.total += member


class Seats(State):
    total: int = 0
    free: set[int] = field(default_factory=lambda: set(range(50)))

    @applies(Charged)
    def charged(self, event: Charged) -> None:
        seat = self.free.pop()
        self.free.add(seat)
        self.total += seat


class Charging:
    @command
    def charge(self, times: int) -> None:
        self.emit(*map(Charged, range(times)))

    @command
    def charge_nothing(self, times: int) -> None:
        self.emit(*[Charged(-1)] * times)

    @query
    def total(self) -> int:
        return self.state.total

    @published
    def shown(self) -> int:
        return self.state.total


class Merchant(Charging, PersistentActor[Fees, Charged], name="audited-merchant"): ...


class Stamper(Charging, PersistentActor[Stamps, Charged], name="audited-stamper"): ...


class Chat(Charging, PersistentActor[Room, Charged], name="audited-chat"): ...


class Theatre(Charging, PersistentActor[Seats, Charged], name="audited-theatre"): ...


def restarted(cls, between=lambda: None):
    """Charge three entities and restart. Return each one's totals before and after, the view, and the warnings."""
    systems = ActorSystems()
    journal = MemoryJournal()

    async def totals(system):
        return [await system.get(cls, id).total() for id in "abc"]

    async def play():
        system = await systems(cls, journal=journal, settings=SETTINGS)
        for id in "abc":
            await system.get(cls, id).charge(12)
            await asyncio.sleep(1)
            await system.get(cls, id).charge(3)
        before = await totals(system)
        await system.stop()
        between()
        system = await systems(cls, journal=journal, settings=SETTINGS)
        await system.get(cls, "a").total()
        await system.get(cls, "b").total()
        await asyncio.sleep(100)
        view = [system.view(cls.shown).get(id).value for id in "abc"]
        snapshots = [len(await journal.load_snapshots(f"{cls.entity_type.name}/{id}")) for id in "abc"]
        return before, await totals(system), view, snapshots

    with capture_logs() as lines:
        results = systems.run(play())
    own = [line for line in lines if cls.entity_type.name in str(line) and line["log_level"] in ("warning", "error")]
    return *results, [line["event"] for line in own if line["event"].startswith("entity.")]


def test_a_corrected_file_reaches_every_state_and_value(monkeypatch):
    monkeypatch.setattr(OUTSIDE, "maxsize", 1)
    before, after, view, _, warnings = restarted(Merchant, lambda: setattr(OUTSIDE, "maxsize", 2))
    assert before == [15] * 3
    assert after == [30] * 3
    assert view == after
    assert warnings == ["entity.snapshot_differs"]


async def with_snapshots(systems, *, free):
    """Return a restarted node. The fee concerns the merchant "paying", and none of those with numbers."""
    journal = MemoryJournal()
    system = await systems(Merchant, journal=journal, settings=SETTINGS)
    for number in range(free):
        await system.get(Merchant, str(number)).charge_nothing(150)
    await system.get(Merchant, "paying").charge(150)
    await asyncio.sleep(1)
    await system.stop()
    return await systems(Merchant, journal=journal, settings=SETTINGS)


async def test_a_setting_that_concerns_one_entity_in_thirty_is_noticed_within_seconds(actor_system, monkeypatch):
    monkeypatch.setattr(OUTSIDE, "maxsize", 1)
    system = await with_snapshots(actor_system, free=29)
    OUTSIDE.maxsize = 2
    for id in *range(29), "paying":
        await system.get(Merchant, str(id)).total()
    await asyncio.sleep(10)
    assert await system.get(Merchant, "paying").total() == 300


async def test_a_value_that_is_set_after_the_start_has_even_long_histories_checked_at_once(actor_system, monkeypatch):
    monkeypatch.setattr(OUTSIDE, "maxsize", 1)
    monkeypatch.setattr(snapshot_audit, "_EVENTS_MAX", 100)
    system = await with_snapshots(actor_system, free=0)
    monkeypatch.setitem(TARIFF, "factor", 2)
    with capture_logs() as lines:
        await system.get(Merchant, "paying").total()
        await asyncio.sleep(0.1)
    assert await system.get(Merchant, "paying").total() == 300
    assert "entity.value_changed" in [line["event"] for line in lines]


async def test_the_audit_takes_a_twentieth_of_the_time_and_later_one_entity_a_minute(actor_system, monkeypatch):
    checked = []

    async def check(self, entity_type, stream, sequence):
        checked.append(stream)
        await asyncio.sleep(0.05)

    monkeypatch.setattr(snapshot_audit.SnapshotAudit, "_check", check)
    system = await with_snapshots(actor_system, free=50)
    for number in range(45):
        await system.get(Merchant, str(number)).total()
    await asyncio.sleep(snapshot_audit._FIRST_S + 9.5)
    assert len(checked) == 10
    await asyncio.sleep(60)
    assert len(checked) == 36
    for number in range(45, 50):
        await system.get(Merchant, str(number)).total()
    await asyncio.sleep(30)
    assert len(checked) == 37


async def test_a_finding_reaches_the_states_on_other_nodes(simulated_cluster, monkeypatch):
    monkeypatch.setattr(OUTSIDE, "maxsize", 1)
    cluster = await simulated_cluster(Merchant, nodes=2, shards=4, settings=SETTINGS)
    ids = {shard_of(f"audited-merchant/m{number}", 4): f"m{number}" for number in range(40)}
    free_ids = {shard_of(f"audited-merchant/f{number}", 4): f"f{number}" for number in range(40)}
    for shard in range(4):
        # The audit of views skips such long histories.
        await cluster.get(Merchant, ids[shard]).charge(150)
        await cluster.get(Merchant, free_ids[shard]).charge_nothing(150)
    await asyncio.sleep(2)
    for name in "node-1", "node-2":
        cluster.crash(name)
    OUTSIDE.maxsize = 2
    for name in "node-1", "node-2":
        cluster.start(name)
    await asyncio.sleep(15)
    second = await cluster.on("node-2", lambda system: min(system.region.leases.tenures))
    # The second node samples an entity that the fee does not concern.
    await cluster.get(Merchant, free_ids[second]).total()
    assert [await cluster.get(Merchant, id).total() for id in ids.values()] == [150] * 4
    await asyncio.sleep(15)
    assert [await cluster.get(Merchant, id).total() for id in ids.values()] == [300] * 4


def test_a_command_in_flight_leaves_no_wrong_value(monkeypatch):
    monkeypatch.setattr(OUTSIDE, "maxsize", 1)
    systems = ActorSystems()

    class SlowJournal(MemoryJournal):
        delay_s = 0.0

        async def append(self, batch):
            await asyncio.sleep(self.delay_s)
            return await super().append(batch)

    async def play():
        journal = SlowJournal()
        system = await systems(Merchant, journal=journal, settings=SETTINGS)
        for id in "ab":
            await system.get(Merchant, id).charge(12)
            await asyncio.sleep(1)
        await system.stop()
        OUTSIDE.maxsize = 2
        system = await systems(Merchant, journal=journal, settings=SETTINGS)
        await system.get(Merchant, "a").total()
        await asyncio.sleep(snapshot_audit._FIRST_S - 0.2)
        journal.delay_s = 1.5
        assert await system.get(Merchant, "b").total() == 12
        await system.get(Merchant, "b").charge(1)
        await asyncio.sleep(20)
        assert system.view(Merchant.shown).get("b").value == 26

    systems.run(play())


@pytest.mark.parametrize("cls", [Merchant, Chat])
def test_right_snapshots_stay(cls):
    before, after, view, snapshots, warnings = restarted(cls)
    assert before == after == view
    assert snapshots == [1] * 3
    assert warnings == []


def test_snapshots_stay_if_replays_differ_from_each_other():
    *_, snapshots, warnings = restarted(Stamper)
    assert snapshots == [1] * 3
    assert warnings == ["entity.snapshot_differs"]


def test_a_state_whose_result_depends_on_the_order_of_a_set_gets_no_snapshot():
    before, after, view, snapshots, warnings = restarted(Theatre)
    assert before == after == view
    assert snapshots == [0] * 3
    assert set(warnings) == {"entity.no_snapshot"}


def test_the_audit_applies_a_page_of_large_events_in_slices(monkeypatch):
    pages = []
    fold = Recovery.fold

    def noted(self, entity_type, stream, page):
        if asyncio.current_task().get_name() == "actorkit.snapshot-audit":
            pages.append(len(page.sequences))
        fold(self, entity_type, stream, page)

    monkeypatch.setattr(Recovery, "fold", noted)
    monkeypatch.setattr(recovery, "_SLICE_BYTES", 1)
    *_, warnings = restarted(Merchant)
    assert warnings == []
    assert len(pages) >= 15
    assert max(pages) == 1
