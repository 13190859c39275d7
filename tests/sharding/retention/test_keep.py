"""``keep`` removes an entity's old events, and never one too early."""

import asyncio
from collections import defaultdict
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec import field
from structlog.testing import capture_logs

from actorkit import ActorSystem, PersistentActor, State, StateActor, added, applies, command, downcasts, query, upcasts
from actorkit._node.admin.entities import read_timeline
from actorkit._node.admin.replaying import Replayer
from actorkit.errors import DeclarationError, EventMismatch, HistoryRemoved, JournalUnavailable
from actorkit.journal.tools.survey import survey
from actorkit.persistence.handling.entity import Entity
from actorkit.persistence.history import read_history
from tests.sharding.retention.docks import DAY, STATE, Dock, Rentals, Rented, Tenfold, dock_class, station
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio
thorough = pytest.mark.thorough
RENTED = Rented.event_name


@pytest.fixture
def clock():
    return MovableClock()


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/journal.db"


def logged(logs, event):
    return [each for each in logs if each["event"] == event]


async def test_an_idle_entity_loses_its_old_events_and_nothing_else(journal, clock):
    async with station(journal, clock) as one:
        await one.dock.rent(1, times=3)
        await one.dock.rent_in(days=5)
        await one.later(4, 25)
        assert len(await one.records()) == 5
        await one.later(2)
        assert await one.records() == [(5, STATE)]
        assert "deletion" in await one.system.store.features()
    async with station(journal, clock) as one:
        view = one.system.view(Dock.total)
        await view.caught_up()
        assert view.get("a").value == 3
        await one.expire()
        assert await one.records() == [(5, STATE)]
    clock.skip(days=5)
    async with station(journal, clock) as one:
        view = one.system.view(Dock.total)
        await view.caught_up()
        await until(lambda: view.get("a").value == 103)
        assert not (await survey(one.system.store, lambda *_: None)).faults


async def test_every_reader_is_told_where_the_past_begins(journal, clock):
    async with station(journal, clock) as one:
        system = one.system
        await one.dock.rent(1, times=3)
        began_us = clock.wall_us()
        await one.later(4)
        await one.dock.rent(2)
        await one.later(4, 23)
        assert await one.records() == [(4, STATE), (5, RENTED), (6, STATE)]

        for asked in ({"version": 3}, {"time_us": began_us}):
            with pytest.raises(HistoryRemoved) as caught:
                await system.state_at(Dock, "a", **asked)
            assert caught.value.begins_at == 4
        assert [(await system.state_at(Dock, "a", version=each)).state.total for each in (4, 5, 6)] == [3, 5, 5]

        with pytest.raises(HistoryRemoved) as caught:
            await anext(system.events(Dock, "a"))
        events = system.events(Dock, "a", after=caught.value.begins_at)
        assert (await anext(events)).event == Rented(2)
        await one.dock.rent(7)
        assert (await anext(events)).event == Rented(7)
        await events.aclose()

        history = [each async for each in read_history(system.store, "keep.dock/a", Dock.entity_type, after=0)]
        assert [each.state["total"] for each in history] == [3, 5, 5, 12]
        assert [each.fields for each in history[::2]] == [{"total": 3}, {}]
        replayer = Replayer(system.store)
        timeline = await read_timeline(system.store, replayer, "keep.dock/a", Dock.entity_type, version=7, events=9)
        assert timeline.kept_from == 4
        assert timeline.state.total == 12


@thorough
async def test_without_keep_nothing_is_removed_and_adding_it_reaches_idle_entities(url, clock):
    async with station(url, clock, dock_class()) as one:
        await one.dock.rent(1, times=3)
        await one.expire()
        assert len(await one.records()) == 3
        assert "deletion" not in await one.system.store.features()
    async with station(url, clock) as one:
        await one.expire()
        await one.dock.rent(1)
        await one.later(4)
    async with station(url, clock, dock_class(keep_deleted=DAY)) as one:
        await one.expire()
        assert await one.records() == [(4, STATE), (5, RENTED), (6, STATE)]
        assert await one.dock.read() == 4


@thorough
async def test_changed_code_applies_from_the_oldest_state_and_no_removal_takes_that_back(url, clock):
    async with station(url, clock) as one:
        await one.dock.rent(1)
        await one.expire()
        await one.dock.rent(2)
        await one.later(4)
    changed = dock_class(Tenfold, keep=DAY)
    async with station(url, clock, changed) as one:
        assert await one.dock.read() == 21
        with capture_logs() as logs:
            await one.later(27)
        assert logged(logs, "retention.state_differs")
        assert await one.records() == [(2, STATE), (3, RENTED), (4, STATE), (5, STATE)]
        await one.later(27)
        assert await one.records() == [(5, STATE)]
    async with station(url, clock, changed) as one:
        assert await one.dock.read() == 21


@thorough
async def test_a_faulty_release_that_is_rolled_back_leaves_no_trace(url, clock):
    async with station(url, clock, dock_class(Tenfold, keep=DAY)) as one:
        await one.dock.rent(1)
        await one.later(4)
    async with station(url, clock) as one:
        await one.later(27, 27)
        assert await one.records() == [(3, STATE)]
    async with station(url, clock) as one:
        assert await one.dock.read() == 1


@thorough
@pytest.mark.parametrize("rounds", [0, 1, 2])
async def test_a_crash_in_mid_removal_changes_no_state(journal, clock, monkeypatch, rounds):
    """The second state is by other code, and lies where the first round would end."""
    async with station(journal, clock, dock_class(Tenfold, keep=DAY)) as one:
        await one.dock.rent(1, times=250)
        await one.later(4)
    async with station(journal, clock) as one:
        await one.dock.rent(1, times=350)
        await one.later(4)
        await one.dock.rent(1)
        remove = one.system.store.remove_records
        left = iter(range(rounds))

        async def failing(removals):
            if next(left, None) is None:
                raise JournalUnavailable("injected")
            return await remove(removals)

        with monkeypatch.context() as patch:
            patch.setattr(one.system.store, "remove_records", failing)
            with pytest.raises(JournalUnavailable):
                await one.later(27)
        await one.system.store.delete_snapshots("keep.dock/a")
    async with station(journal, clock) as one:
        assert await one.dock.read() == 601
        assert (await one.system.state_at(Dock, "a", version=602)).state.total == 600
        assert not (await survey(one.system.store, lambda *_: None)).faults
        await one.later(0)
        assert (await one.records())[0] == (602, STATE)


@thorough
async def test_a_deleted_entity_stays_deleted(url, clock):
    async with station(url, clock) as one:
        await one.dock.rent(1)
        await one.dock.close()
        await one.system.get(Dock, "b").close(then=5)
        await one.later(4, 4, 27)
        assert await one.records() == [(2, "actorkit.Deleted")]
        assert await one.records("b") == [(3, STATE)]


@thorough
async def test_a_state_that_cannot_be_stored_keeps_its_events_and_says_so(url, clock):
    class Wrong(State):
        total: int = 0
        day: timedelta = DAY

        @applies(Rented)
        def rented(self, event: Rented) -> None:
            self.day = "P1D"

    async with station(url, clock, dock_class(Wrong, keep=DAY)) as one:
        await one.dock.rent(1)
        with capture_logs() as logs:
            await one.expire()
        assert "day" in logged(logs, "retention.postponed")[0]["why"]
        assert one.system.retention.failing == 1
        assert await one.records() == [(1, RENTED)]


class Cached(State):
    times: defaultdict[int, int] = field(default_factory=lambda: defaultdict(int))
    _last_asked: int = 0

    @applies(Rented)
    def rented(self, event: Rented) -> None:
        self.times[event.bikes] += 1


class CachingDock(PersistentActor[Cached, Rented], keep=DAY):
    @command
    def rent(self, bikes: int) -> None:
        self.emit(Rented(bikes))

    @query
    def times(self, bikes: int) -> int:
        return self.state.times[bikes]


class RememberingDock(CachingDock, keep=DAY):
    @query
    def times(self, bikes: int) -> int:
        self.state._last_asked = bikes
        return 0


@thorough
@pytest.mark.parametrize("cls", [CachingDock, RememberingDock])
async def test_a_stored_state_has_no_caches(url, clock, cls):
    async with station(url, clock, cls) as one:
        await one.dock.rent(1)
        await one.dock.times(2)
        await one.expire()
        [record] = await one.system.store.read_stream(f"{cls.__name__}/a", after=0, limit=9)
        past = await one.system.state_at(cls, "a", version=record.sequence)
        assert past.state == Cached(defaultdict(int, {1: 1}))


@thorough
@pytest.mark.parametrize("cls", [CachingDock, RememberingDock])
async def test_a_busy_entity_stores_no_caches_either(url, clock, cls):
    async def ask(dock):
        while True:
            await asyncio.gather(dock.rent(1), dock.times(2))

    async with station(url, clock, cls) as one:
        await one.dock.rent(1)
        callers = [asyncio.create_task(ask(one.dock)) for _ in range(3)]
        with patch.object(Entity, "idle", False):
            await one.later(4)
        for caller in callers:
            caller.cancel()
        await asyncio.wait(callers)
        records = await one.system.store.read_stream(f"{cls.__name__}/a", after=0, limit=10_000)
        [stored] = [each for each in records if each.type == STATE]
        state = cls.entity_type.codec.decode(stored.type, stored.version, stored.payload)
        assert state == Cached(defaultdict(int, {1: stored.sequence - 1}))


class Counted(State):
    total: int = 0
    rentals: int = added(default=0)

    @applies(Rented)
    def rented(self, event: Rented) -> None:
        self.total += event.bikes
        self.rentals += 1


@thorough
async def test_a_rollback_loses_no_field_of_a_later_release(url, clock):
    newer = dock_class(Counted, keep=DAY)
    async with station(url, clock):
        pass
    async with station(url, clock, newer) as one:
        await one.dock.rent(5)
        await one.expire()
    async with station(url, clock) as one:
        await one.dock.rent(5)
        with capture_logs() as logs:
            await one.expire()
        assert logged(logs, "retention.awaits_release")
    async with station(url, clock, newer) as one:
        await one.later(0, 27)
        [(version, _)] = await one.records()
        assert (await one.system.state_at(newer, "a", version=version)).state == Counted(10, 2)


@thorough
async def test_the_state_class_is_checked_at_the_start_and_upcast(url, clock):
    class InCents(State):
        cents: int = 0

        @applies(Rented)
        def rented(self, event: Rented) -> None:
            self.cents += 100 * event.bikes

        @property
        def total(self) -> int:
            return self.cents

    async with station(url, clock) as one:
        await one.dock.rent(5)
        await one.expire()
    for options in ({"keep": DAY}, {}, {"keep": DAY, "version": 2}):
        with pytest.raises(EventMismatch):
            async with station(url, clock, dock_class(InCents, **options)):
                pass
    second = dock_class(InCents, keep=DAY, version=2)
    upcasts(second, version=1)(lambda fields: {"cents": 100 * fields["total"]})
    async with station(url, clock, second) as one:
        assert await one.dock.rent(1) == 600
        await one.expire()
        assert await one.records() == [(4, STATE)]
    with pytest.raises(DeclarationError):
        downcasts(second, version=1)(dict)


@thorough
async def test_a_fixed_upcaster_discards_the_snapshots_of_the_faulty_one(url, clock):
    async with station(url, clock) as one:
        await one.dock.rent(5)
        await one.expire()
    for upcaster, total in [(lambda _: {"total": 0}, 0), (lambda fields: fields, 5)]:
        release = dock_class(keep=DAY, version=2)
        upcasts(release, version=1)(upcaster)
        async with station(url, clock, release) as one:
            view = one.system.view(release.total)
            await view.caught_up()
            assert view.get("a").value == total
            assert await one.dock.rent(0, times=1100) == total
            await until(partial(one.system.store.load_snapshots, "keep.dock/a", limit=1))


@thorough
async def test_a_key_counts_until_its_record_goes(url, clock):
    async with station(url, clock, dock_class(keep=timedelta(hours=1))) as one:
        rent = one.dock.rent.options(idempotency_key="once")
        await rent(1)
        await one.later(4, 21)
        assert await rent(1) == 1
        await one.later(6)
        assert await one.records() == [(2, STATE)]


class Count(State):
    total: int = 0


@thorough
@pytest.mark.parametrize(("keep", "days", "total"), [(None, 400, 2), (7 * DAY, 6, 2), (7 * DAY, 9, 3)])
async def test_a_state_actor_keeps_its_keys_unless_it_has_keep(url, clock, keep, days, total):
    class Meter(StateActor[Count], name="keep.meter", keep=keep):
        @command
        def use(self) -> None:
            self.state.total += 1

    for keys in ("ab", "a"):
        async with ActorSystem(url, shards=1, entities=[Meter], clock=clock) as system:
            await system.served()
            await system.retention.sweep()
            for key in keys:
                await system.get(Meter, "m").use.options(idempotency_key=key)()
            past = await system.state_at(Meter, "m", time_us=clock.wall_us())
        clock.skip(days=days)
    assert past.state.total == total


@thorough
async def test_under_a_steady_load_the_database_stops_growing(database, clock):
    async with station(database.url, clock) as one:
        sizes = []
        for _ in range(10):
            for _ in range(6):
                for id in "abc":
                    await one.system.get(Dock, id).rent(1, times=20)
                await one.later(4.5)
            sizes.append(sum((await database.rows()).values()))
        assert await one.dock.read() == 1200
    assert sizes[-1] <= 1.2 * sizes[1]


@thorough
async def test_a_sweep_reads_nothing_about_idle_entities(url, clock, monkeypatch):
    async with station(url, clock) as one:
        await one.dock.rent(1)
        await one.expire()
        for name in ("read_stream", "read_starts", "find_origin"):
            monkeypatch.setattr(one.system.store, name, None)
        await one.later(27)
        assert one.system.retention.failing == 0


@thorough
async def test_a_sweep_forgets_the_entities_of_lost_shards_without_stalling_the_node(clock, monkeypatch):
    """A long turn of the loop would cost the node its lease, just after it has handed shards to a new one."""
    async with ActorSystem("memory://", shards=64, entities=[Dock], clock=clock) as system:
        await system.served()
        await system.retention.sweep()
        (writer,) = [each for each in system.retention._writers if each.type == "keep.dock"]
        for number in range(20_000):
            writer._note(f"keep.dock/{number}", 0)
        look_ups = 0

        def lost_shard_of(stream):
            nonlocal look_ups
            look_ups += 1
            return SimpleNamespace(number=64, direct=False)

        region = SimpleNamespace(served_shards=writer._region.served_shards, shard_of=lost_shard_of)
        monkeypatch.setattr(writer, "_region", region)
        sweep = asyncio.create_task(writer.sweep())
        while not sweep.done():
            look_ups = 0
            await asyncio.sleep(0)
            assert look_ups < 10_000
        await sweep
        assert not writer._changed


@pytest.mark.parametrize("keep", [1, timedelta(0)])
async def test_keep_must_be_a_period(keep):
    with pytest.raises(DeclarationError):
        dock_class(keep=keep)


async def test_keep_is_not_inherited():
    class Other(Dock): ...

    assert Other.__keep__ is None
    assert Other.__keep_events__ is None
    with pytest.raises(DeclarationError):

        class Base[E](PersistentActor[Rentals, E], keep=DAY): ...
