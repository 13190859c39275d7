"""The notes of removed events outlast the tools, and never claim to be whole when they are not."""

from unittest.mock import AsyncMock, patch

import msgspec
import pytest

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.journal.protocols import StoredSnapshot
from actorkit.journal.tools.copying import copy_journal
from actorkit.journal.urls import journal_from_url
from actorkit.projection import AtLeastOnce, Projections, ProjectionStopped, on
from actorkit.sharding.retention.removed_events import RemovedEvents, read_removed
from tests.replication.kit import cli
from tests.sharding.retention.docks import DAY, Dock, Rented, dock_class, station
from tests.sharding.retention.kit import MovableClock
from tests.sharding.retention.shop import opened
from tests.support.partitions import journal_in_schemas, wait_for_late_partitions
from tests.support.tiers import slow

pytestmark = pytest.mark.thorough
TYPE = "keep.dock"
RENTED = Rented.event_name
ROW = "actorkit.removed/keep.dock-0-0"


class NoteOf011(msgspec.Struct):
    """The payload of the snapshot row, as release 0.11.0 declares it."""

    positions: dict[str, int] = {}
    first: int = 0
    last: int = 0
    outlived: dict[str, int] = {}


class Mails(AtLeastOnce, name="mails", entities=[Dock], everything=True):
    @on(Rented)
    async def rented(self, event: Rented) -> None: ...


@pytest.fixture
def clock():
    clock = MovableClock()
    clock.skip(days=-30)
    return clock


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/journal.db"


def without_notes():
    """Retention removes events as release 0.10.0 does."""
    return patch("actorkit.sharding.retention.old_events.note_removals", AsyncMock())


async def note_of(store):
    return (await read_removed(store, TYPE, [0]))[0]


async def save_as_0_11(store, note):
    await store.save_snapshot(StoredSnapshot(ROW, note.last, 0, msgspec.msgpack.encode(note)), keep=1)


def test_unknown_events_count_for_each_name():
    note = RemovedEvents(positions={"a": 9, "b": 2}, outlived={"a": 7}, unknown=5, unknown_outlived=3)
    assert note.last_removed(["a", "b"], only_outlived=False) == 9
    assert note.last_removed(["b"], only_outlived=False) == 5
    assert note.last_removed(["a"], only_outlived=True) == 7
    assert note.last_removed(["b"], only_outlived=True) == 3
    assert note.last_removed([], only_outlived=False) == 0


@pytest.mark.parametrize("loss", ["drop-snapshots", "drop-snapshots of 0.11.0", "removal by 0.10.0"])
async def test_a_sink_does_not_skip_an_event_that_an_earlier_removal_took(url, clock, tmp_path, loss):
    async def deliver():
        mails = Mails()
        async with Projections(one.system, f"sqlite:///{tmp_path}/sinks.db", [mails]) as sinks:
            await sinks.caught_up(mails)

    async with station(url, clock) as one:
        await deliver()
        await one.dock.rent(1)
        if loss == "removal by 0.10.0":
            with without_notes():
                await one.expire()
        else:
            await one.expire()
        if loss == "drop-snapshots":
            await cli("journal", "drop-snapshots", url)
            assert await note_of(one.system.store) == RemovedEvents({RENTED: 1}, 2, 2, {RENTED: 1})
        elif loss == "drop-snapshots of 0.11.0":
            await one.system.store.delete_snapshots(ROW)
        # The second removal takes only the stored state, which the sink does not handle.
        await one.dock.close()
        await one.expire()
        assert await one.records() == [(3, "actorkit.Deleted")]
        with pytest.raises(ProjectionStopped):
            await deliver()


@pytest.mark.parametrize("is_noted", [True, False])
async def test_removing_an_earlier_state_records_unknown_events_unless_a_note_covers_it(journal, clock, is_noted):
    async with station(journal, clock) as one:
        await one.dock.rent(1)
        if is_noted:
            await one.expire()
        else:
            with without_notes():
                await one.expire()
        await one.dock.rent(1)
        await one.expire()
        note = await note_of(one.system.store)
    assert note.last_removed([RENTED], only_outlived=True) == 3
    for only_outlived in (True, False):
        assert note.last_removed(["other"], only_outlived=only_outlived) == (0 if is_noted else 2)


async def test_unknown_events_before_a_deletion_are_not_outlived(url, clock):
    async with station(url, clock, dock_class(keep_deleted=DAY)) as one:
        await one.dock.rent(1)
        await one.dock.close(then=1)
        with without_notes():
            await one.expire()
        await one.dock.close()
        await one.expire()
        note = await note_of(one.system.store)
    assert note.last_removed(["other"], only_outlived=False) == 2
    assert note.last_removed(["other"], only_outlived=True) == 0


async def test_a_removal_in_several_transactions_records_no_unknown_events(url, clock):
    async with station(url, clock, dock_class(keep_deleted=DAY)) as one:
        for _ in range(2):
            await one.dock.rent(1, times=150)
            await one.dock.close()
        await one.expire()
        assert await note_of(one.system.store) == RemovedEvents({RENTED: 301, "actorkit.Deleted": 151}, 302, 302)


async def test_a_note_of_0_11_is_read_and_carried_over_and_stays_current(journal, clock):
    async with station(journal, clock) as one:
        store = one.system.store
        await one.dock.rent(1)
        with without_notes():
            await one.expire()
        await save_as_0_11(store, NoteOf011({"old": 1}, 2, 2, {"old": 1}))
        assert await read_removed(store, "other", [0]) == {0: RemovedEvents()}
        assert await note_of(store) == RemovedEvents({"old": 1}, 2, 2, {"old": 1})
        await one.dock.rent(1)
        await one.expire()
        positions = {"old": 1, "actorkit.State": 2, RENTED: 3}
        assert await note_of(store) == RemovedEvents(positions, 2, 4, positions)
        assert (0, TYPE, "outlived", "old", 1) in await store.read_removal_facts(TYPE, [0])
        (row,) = await store.load_snapshots(ROW)
        assert msgspec.msgpack.decode(row.payload, type=NoteOf011) == NoteOf011(positions, 2, 4, positions)


@pytest.mark.parametrize("next_writer", ["none", "0.11.0", "this release"])
async def test_a_lost_note_of_0_11_between_two_others_counts_as_unknown_events(url, clock, next_writer):
    async with station(url, clock) as one:
        store = one.system.store
        await one.dock.rent(1)
        await one.expire()
        await one.system.get(Dock, "b").rent(1)
        with without_notes():
            await one.expire()
        (state,) = await store.read_stream("keep.dock/b", after=0, limit=1)
        await store.delete_snapshots(ROW)
        if next_writer == "0.11.0":
            await save_as_0_11(store, NoteOf011({RENTED: 5}, 6, 6))
        elif next_writer == "this release":
            await one.system.get(Dock, "c").rent(1)
            await one.expire()
        note = await note_of(store)
    assert not note.covers(state) or note.last_removed(["other"], only_outlived=True) >= state.position


@pytest.mark.parametrize("partitions", [0, slow(3)])
async def test_a_copy_and_its_copy_have_the_same_notes(url, clock, tmp_path, request, monkeypatch, partitions):
    ids = "abcdefgh"
    async with ActorSystem(url, shards=4, entities=[Dock], clock=clock) as system:
        for id in ids:
            await system.get(Dock, id).rent(1)
        for hours in (4, 27):
            clock.skip(hours=hours)
            await system.retention.sweep()
        await save_as_0_11(system.store, NoteOf011({"only in the row": 1}, 1, 99))
        notes = await read_removed(system.store, TYPE, range(4))
        facts = sorted(await system.store.read_removal_facts(TYPE, range(4)))
    assert {fact.shard for fact in facts} == {shard_of(f"{TYPE}/{id}", 4) for id in ids}
    assert notes[0].last_removed(["only in the row"], only_outlived=False) == 1
    between = f"sqlite:///{tmp_path}/between.db"
    if partitions:
        wait_for_late_partitions(monkeypatch)
        between = journal_in_schemas(request.getfixturevalue("postgres"), partitions, shards=4)
    for source_url, target_url in ((url, between), (between, f"sqlite:///{tmp_path}/last.db")):
        target = journal_from_url(target_url)
        async with opened(source_url) as source:
            assert await copy_journal(source, target, in_use=False, progress=lambda *_: None)
        await target.close()
        async with opened(target_url) as copy:
            assert sorted(await copy.read_removal_facts(TYPE, range(4))) == facts
            assert await read_removed(copy, TYPE, range(4)) == notes
