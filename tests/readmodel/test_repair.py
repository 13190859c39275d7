"""The repair of a view on one node: repeated changes, deletions, and unreadable events."""

import asyncio
import queue

import pytest

from actorkit import Event, PersistentActor, State, SystemSettings, applies, command, published, query
from actorkit.journal.archive.files import SegmentUnreadable
from actorkit.journal.memory import MemoryJournal
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing import ActorSystems

pytestmark = pytest.mark.thorough

SETTINGS = SystemSettings(sharding=ShardingSettings(passivate_after_s=1))
OUTSIDE = queue.Queue()
"""A library's object, whose contents no identity sees. It stands for a file."""


class Touched(Event, name="repaired-touched"):
    pass


class Nothing(State):
    @applies(Touched)
    def touched(self, event: Touched) -> None: ...


class Parcel(PersistentActor[Nothing, Touched], name="repaired-parcel"):
    @command
    def touch(self, times: int) -> None:
        self.emit(*[Touched()] * times)

    @command
    def remove(self) -> None:
        self.delete()

    @query
    def look(self) -> None: ...

    @published
    def due(self) -> str:
        return OUTSIDE.maxsize


class Journal(MemoryJournal):
    delay_s = 0.0
    unreadable = ""
    streams_read = 0

    async def read_starts(self, streams, *, limit):
        starts = await super().read_starts(streams, limit=limit)
        self.streams_read += len(streams)
        if len(streams) > 2:
            await asyncio.sleep(self.delay_s)
        return starts

    async def read_tails(self, streams, *, limit):
        return await super().read_tails([each for each in streams if each != self.unreadable], limit=limit)

    async def read_events(self, stream, **options):
        if stream == self.unreadable:
            raise SegmentUnreadable("The segment is missing.")
        return await super().read_events(stream, **options)


class Depot:
    def __init__(self, system, journal):
        self.system = system
        self.journal = journal
        self.view = system.view(Parcel.due)

    def values(self):
        return {id: entry.value for id, entry in self.view.items().items()}

    async def change(self, date):
        """Change the file, and activate one entity again, whose value is then compared."""
        OUTSIDE.maxsize = date
        await asyncio.sleep(3)
        await self.system.get(Parcel, "a").look()


@pytest.fixture
def play(monkeypatch):
    monkeypatch.setattr(OUTSIDE, "maxsize", "2027-01-02")
    systems = ActorSystems()

    async def story(test):
        journal = Journal()
        system = await systems(Parcel, journal=journal, settings=SETTINGS, shards=1)
        for id, times in ("a", 1), ("b", 1), ("long", 150), ("longer", 160):
            await system.get(Parcel, id).touch(times)
        await test(Depot(system, journal))

    return lambda test: systems.run(story(test))


def test_each_change_is_repaired(play):
    async def test(depot):
        # The first new date has the same characters as the old one.
        for date in "2027-02-01", "2028-01-01":
            await depot.change(date)
            await asyncio.sleep(10)
            assert depot.values() == dict.fromkeys(["a", "b", "long", "longer"], date)
            assert depot.view.incomplete is None

    play(test)


class Courier(PersistentActor[Nothing, Touched], name="repaired-courier"):
    _last = 0

    @command
    def touch(self, last: int) -> None:
        if last:
            self._last = last
        self.emit(Touched())

    @published
    def shown(self) -> int:
        return self._last


def test_a_view_that_reads_an_attribute_of_the_instance_loses_its_checkpoints(play):
    async def test(depot):
        doubted = depot.system.read_model.audit.doubted
        await depot.system.get(Courier, "a").touch(0)
        assert doubted == set()
        await depot.system.get(Courier, "a").touch(5)
        assert [each.partition("@")[0] for each in doubted] == ["repaired-courier/shown"]

    play(test)


def test_a_slow_repair_brings_no_deleted_entity_back(play):
    async def test(depot):
        depot.journal.delay_s = 25
        await depot.change("2028-01-01")
        await asyncio.sleep(1)
        assert "computed again" in depot.view.incomplete
        await depot.system.get(Parcel, "b").remove()
        await asyncio.sleep(40)
        assert depot.values() == dict.fromkeys(["a", "long", "longer"], "2028-01-01")

    play(test)


def test_an_unreadable_entity_keeps_no_other_from_its_repair(play):
    async def test(depot):
        depot.journal.unreadable = "repaired-parcel/long"
        await depot.change("2028-01-01")
        await asyncio.sleep(100)
        assert depot.values()["longer"] == "2028-01-01"
        assert "computed again" in depot.view.incomplete
        assert depot.journal.streams_read < 40
        depot.journal.unreadable = ""
        await asyncio.sleep(100)
        assert depot.values()["long"] == "2028-01-01"
        assert depot.view.incomplete is None

    play(test)
