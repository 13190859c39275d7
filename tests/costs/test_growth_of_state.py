"""The cost of a call does not grow with its entity's state or history, and no turn of the loop does either."""

import asyncio
import tracemalloc
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from itertools import product

import pytest

from actorkit import CallError, Event, PersistentActor, Rejected, State, applies, command, field, query
from actorkit.persistence.recovering import slices
from actorkit.persistence.recovering.snapshots import restore_in_slices
from actorkit.testing import ActorSystems
from tests.costs.counting import counted_calls, counting_journal, stored_bytes
from tests.persistence.bulky_states import PLACES, holding

pytestmark = pytest.mark.thorough

N = 600
TIMES = 10


class Booked(Event, name="growth-booked"):
    first: int
    count: int


class Expired(Event, name="growth-expired"):
    number: int


@dataclass
class Booking:
    units: int

    def __post_init__(self):
        CREATED.append(None)


CREATED = []
"""Has an entry for each booking that was applied or decoded."""


class Bookings(State):
    by_id: dict[str, Booking] = field(default_factory=dict)
    expired: int = 0

    @applies(Expired)
    def replaced(self, event: Expired) -> None:
        self.by_id[f"later-{event.number}"] = self.by_id.pop(f"booking-{event.number}")
        self.expired += 1

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        for number in range(event.first, event.first + event.count):
            self.by_id[f"booking-{number}"] = Booking(1)


class Hotel(PersistentActor[Bookings, Booked | Expired], name="growth-hotel"):
    @command
    def book(self, count: int = 1, events: int = 1, ending: str = "") -> int:
        self.emit(*[Booked(len(self.state.by_id), count)] * events)
        if ending:
            raise Rejected("declined") if ending == "reject" else ValueError("a bug")
        return len(self.state.by_id)

    @command
    def expire(self, ending: str = "") -> None:
        self.emit(Expired(self.state.expired))
        if ending:
            raise Rejected("declined")

    @command
    def clear(self) -> None:
        self.delete()

    @query
    def count(self) -> int:
        return len(self.state.by_id)


OPERATIONS = {
    "command": lambda system, hotel, other: hotel.book(),
    "rejection after emitting": lambda system, hotel, other: hotel.book(ending="reject"),
    "exception after emitting": lambda system, hotel, other: hotel.book(ending="fail"),
    "committed transaction": lambda system, hotel, other: system.atomically(hotel.book(), other.book()),
    "aborted transaction": lambda system, hotel, other: system.atomically(hotel.book(), other.book(ending="reject")),
}
DELETING = {
    "aborted deletion": lambda system, hotel, other: system.atomically(hotel.expire(), other.book(ending="reject")),
    "committed deletion": lambda system, hotel, other: system.atomically(hotel.expire(), other.book()),
    "rejection after a deletion": lambda system, hotel, other: hotel.expire("reject"),
}
"""Each deletes the oldest key of a dict, after an abort has done so."""
GROWING = {"state": lambda size: {"count": size}, "history": lambda size: {"count": 1, "events": size}}


@cache
def costs(growing, size):
    """The costs of each operation by name. The peak of allocated memory shows copies, also those made in C."""
    systems = ActorSystems()
    operations = Counter()

    async def perform(system, operation, times):
        for _ in range(times):
            with suppress(CallError):
                await operation(system, system.get(Hotel, "a"), system.get(Hotel, "b"))

    async def measure():
        journal = counting_journal(operations)
        system = await systems(Hotel, journal=journal)
        booked = await system.get(Hotel, "a").book(**GROWING[growing](size))
        measured = {}
        for name, operation in (OPERATIONS | DELETING if growing == "state" else OPERATIONS).items():
            await perform(system, operation, 2)
            await asyncio.sleep(2)
            bytes_before = (await stored_bytes(journal)).total()
            CREATED.clear()
            operations.clear()
            with counted_calls() as calls:
                await perform(system, operation, TIMES)
            each = {"calls": calls.total(), "journal operations": operations.total(), "bookings made": len(CREATED)}
            each["stored bytes"] = (await stored_bytes(journal)).total() - bytes_before
            each["allocated bytes"] = min([await allocated(system, operation) for _ in range(3)])
            measured[name] = each
        assert await system.get(Hotel, "a").count() == booked + 2 * (2 + TIMES + 3)
        return measured

    async def allocated(system, operation):
        tracemalloc.start()
        try:
            await perform(system, operation, 1)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    return systems.run(measure())


@pytest.mark.parametrize(("growing", "operation"), [*product(GROWING, OPERATIONS), *product(["state"], DELETING)])
def test_a_call_costs_no_more_at_ten_times_the_size(growing, operation):
    small, large = costs(growing, N)[operation], costs(growing, 10 * N)[operation]
    assert small["calls"] > 0
    for name, cost in large.items():
        assert cost <= (1.5 if name == "allocated bytes" else 1.1) * small[name], name


def most_bookings_made_in_one_turn(size):
    """While a snapshot of so many bookings is made and checked, and while the entity is activated from it."""
    systems = ActorSystems()
    most = [0]

    async def watched(action):
        task = asyncio.ensure_future(action)
        for _ in range(2_000):
            CREATED.clear()
            await asyncio.sleep(0)
            most[0] = max(most[0], len(CREATED))
        return task.result()

    async def measure():
        journal = counting_journal(Counter())
        system = await systems(Hotel, journal=journal)
        hotel = system.get(Hotel, "a")
        await hotel.book(size, 1)
        await hotel.book(0, 999)
        await until_saved(system, 1)
        await system.stop()
        system = await systems(Hotel, journal=journal)
        hotel = system.get(Hotel, "a")
        await asyncio.sleep(5)
        assert await watched(hotel.count()) == size
        await watched(hotel.book(0, 2_000))
        assert system.snapshots.saved == 1
        assert system.counters.events_replayed == 1

    systems.run(measure())
    return most[0]


async def until_saved(system, count):
    async with asyncio.timeout(60):
        while system.snapshots.saved < count:
            await asyncio.sleep(0.01)


def test_a_large_snapshot_is_made_and_read_in_slices_that_do_not_grow(monkeypatch):
    monkeypatch.setattr("actorkit.persistence.recovering.slices._SLICE_BYTES", 2_000)
    monkeypatch.setattr("actorkit.persistence.recovering.slices._SLICE_PARTS", 200)
    monkeypatch.setattr("actorkit.persistence.recovering.snapshots._LARGE_PARTS", 500)
    # The count is per turn, and virtual time stands still while the test spins. So a pause lasts one turn.
    monkeypatch.setattr("actorkit.persistence.overload.background.give_way", lambda *_: asyncio.sleep(0))
    assert 0 < most_bookings_made_in_one_turn(10 * N) <= 2 * most_bookings_made_in_one_turn(N)


def most_bytes_decoded_in_one_turn(place, size, monkeypatch):
    """While a state with so many numbers is encoded and checked, and while it is decoded."""
    declared, make = PLACES[place]
    state = holding(declared, make(list(range(1_000, 1_000 + size))))
    turns = [0]
    decoder_within = slices._decoder_within

    def decode(whole, part, data):
        turns[-1] += len(data)
        return decoder_within(whole, part)(data)

    async def end_slice():
        turns.append(0)

    with monkeypatch.context() as patched:
        patched.setattr(slices, "_decoder_within", lambda whole, part: partial(decode, whole, part))
        patched.setattr(slices, "end_slice", end_slice)
        data = b"".join(asyncio.run(slices.encode_in_slices(state, checks=True)))
        assert asyncio.run(slices.decode_in_slices(data, type(state))) == state
    return max(turns)


@pytest.mark.parametrize("place", PLACES)
def test_the_slices_do_not_grow_wherever_the_bulk_lies(place, monkeypatch):
    monkeypatch.setattr(slices, "_SLICE_BYTES", 200)
    monkeypatch.setattr(slices, "_SLICE_PARTS", 100)
    small = most_bytes_decoded_in_one_turn(place, 300, monkeypatch)
    large = most_bytes_decoded_in_one_turn(place, 3_000, monkeypatch)
    assert 0 < large <= 2 * small


def test_a_large_snapshot_has_its_version_while_calls_go_on_and_is_read_in_one_piece_too():
    systems = ActorSystems()

    async def check():
        journal = counting_journal(Counter())
        system = await systems(Hotel, journal=journal)
        hotel = system.get(Hotel, "a")
        await hotel.book(6_000)
        await hotel.book(0, 999)
        await hotel.book()
        assert system.snapshots.saved == 0
        await until_saved(system, 1)
        [snapshot] = await journal.load_snapshots("growth-hotel/a")
        [event] = await journal.read_stream("growth-hotel/a", after=999, limit=1)
        restored = await restore_in_slices(Hotel.entity_type, snapshot, event)
        assert len(restored.by_id) == 6_000
        await system.stop()
        assert system.region.services.memory.states_bytes == 0

    systems.run(check())


def test_a_large_snapshot_is_stored_even_if_its_activation_fails_meanwhile():
    systems = ActorSystems()

    async def check():
        system = await systems(Hotel)
        hotel = system.get(Hotel, "a")
        await hotel.book(6_000)
        await hotel.book(0, 999)
        with pytest.raises(Rejected):
            await hotel.book(ending="reject")
        assert system.counters.settlements == 1
        await until_saved(system, 1)

    systems.run(check())


def test_a_deletion_cancels_a_large_snapshot_that_is_being_made():
    systems = ActorSystems()

    async def check():
        journal = counting_journal(Counter())
        system = await systems(Hotel, journal=journal)
        await system.get(Hotel, "other").clear()
        hotel = system.get(Hotel, "a")
        await hotel.book(6_000)
        await hotel.book(0, 999)
        await asyncio.sleep(0)
        assert not system.snapshots.is_idle
        await hotel.clear()
        await asyncio.sleep(5)
        assert system.snapshots.is_idle
        assert await journal.load_snapshots("growth-hotel/a") == []

    systems.run(check())
