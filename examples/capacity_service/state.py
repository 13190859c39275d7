"""The state that the events of a pool add up to.

A released or expired reservation is remembered for a while, so that a late retry is recognized. The state may depend
only on events, so they carry the time before which such reservations are forgotten. The successor of a moved
reservation is remembered beyond that time, because the booking goes on.
"""

from datetime import UTC, datetime, timedelta
from typing import Final, Literal

from msgspec import UNSET, Struct, field

from actorkit import State, applies
from examples.capacity_service.answers import Status
from examples.capacity_service.events import (
    Confirmed,
    Expired,
    Held,
    PoolChanged,
    PoolClosed,
    PoolCreated,
    PoolCreatedWithSlots,
    PoolOpened,
    Released,
    Reserved,
    Resized,
    Slots,
)
from examples.capacity_service.packed_slots import pack_capacities

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TICK: Final = timedelta(milliseconds=250)
"""A pool indexes its unconfirmed holds by the *tick* of this length in which they end."""
_MOVES_MAX: Final = 1_000_000
"""A pool remembers the successors of this many reservations."""


class Hold(Struct, array_like=True, gc=False):
    """The time limit of a reservation."""

    expires_at: datetime
    outcome: Literal["", "confirmed", "expired"] = ""
    place: int = 0
    """The index of an unconfirmed hold in its list of ``PoolState.ending``."""


class Reservation(Struct, array_like=True, gc=False):
    """A reservation. ``quantity``, ``remaining`` and ``version`` are its first answer, which each retry gets."""

    quantity: int
    held: int
    remaining: int
    version: int
    hold: Hold | None = None
    resized_to: int | None = None
    slots: Slots = ()
    first_slots: Slots = ()
    """The slots of the first answer, if the reservation has got others since."""

    @property
    def expires_at(self) -> datetime | None:
        """The end of a hold that still awaits its confirmation, or else ``None``."""
        if self.hold is None or self.hold.outcome or not self.held:
            return None
        return self.hold.expires_at

    @property
    def is_confirmed(self) -> bool:
        return self.hold is not None and self.hold.outcome == "confirmed"

    @property
    def status(self) -> Status:
        if self.expires_at is not None:
            return "unconfirmed"
        if self.held:
            return "held"
        if self.hold is not None and self.hold.outcome == "expired":
            return "expired"
        return "released"


class PoolState(State):
    """A pool. Before its creation it has no events, and ``version`` is 0."""

    version: int = 0
    capacity: int = 0
    reserved: int = 0
    region: str | None = None
    starts_at: datetime | None = None
    ends_at: datetime | None = None
    labels: dict[str, str] = field(default_factory=dict[str, str])
    reservations: dict[str, Reservation] = field(default_factory=dict[str, Reservation])
    released: list[tuple[int, str]] = field(default_factory=list[tuple[int, str]])
    """The time in microseconds and the part of each reservation that holds nothing any more, oldest first."""
    forgotten: int = 0
    """The number of entries at the front of ``released`` whose reservations are forgotten."""
    closed: bool = False
    moved: dict[str, str] = field(default_factory=dict[str, str])
    """The successor's full id for the part of each reservation that has moved to another pool, oldest first."""
    ending: dict[int, list[str]] = field(default_factory=dict[int, list[str]])
    """The parts of the unconfirmed holds, by the tick in which they end. No list is empty."""
    closes_at: datetime | None = None
    first_ends: dict[str, datetime] = field(default_factory=dict[str, datetime])
    """The ``expires_at`` of the first answer, for each active reservation whose hold has got another end."""
    has_slots: bool = False
    """If true, ``capacity``, ``reserved`` and ``remaining`` are the sums of the slots that are on sale."""
    slot_capacity: dict[str, int] = field(default_factory=dict[str, int])
    """The slots that are on sale."""
    slot_remaining: dict[str, int] = field(default_factory=dict[str, int])
    """The same slots, in the same order."""
    slot_reserved: dict[str, int] = field(default_factory=dict[str, int])
    """Also the slots that were taken out of the sale with units in them."""
    packed_capacities: bytes = b""

    @property
    def exists(self) -> bool:
        return self.version > 0

    @property
    def remaining(self) -> int:
        if self.has_slots:
            return sum(self.slot_remaining.values())
        return max(0, self.capacity - self.reserved)

    def remaining_in(self, slots: Slots) -> int:
        """Return the least that remains in those of a reservation's slots that are on sale."""
        if not slots:
            return max(0, self.capacity - self.reserved)
        remaining = self.slot_remaining
        return min([remaining[slot] for slot in slots if slot in remaining], default=0)

    @applies(PoolCreated)
    def created(self, event: PoolCreated) -> None:
        self.version += 1
        self.capacity = event.capacity
        self.region = event.region
        self.starts_at = event.starts_at
        self.ends_at = event.ends_at
        self.labels = event.labels
        if event.closes_at is not UNSET:
            self.closes_at = event.closes_at

    @applies(PoolChanged)
    def changed(self, event: PoolChanged) -> None:
        self.version += 1
        if event.capacity is not UNSET:
            self.capacity = event.capacity
        if event.region is not UNSET:
            self.region = event.region
        if event.starts_at is not UNSET:
            self.starts_at = event.starts_at
        if event.ends_at is not UNSET:
            self.ends_at = event.ends_at
        if event.labels is not UNSET:
            self.labels = event.labels
        if event.closes_at is not UNSET:
            self.closes_at = event.closes_at
        if event.reserved is not UNSET:
            self.reserved = event.reserved
        if event.slots is not UNSET:
            self._set_slots(event.slots)

    @applies(PoolCreatedWithSlots)
    def created_with_slots(self, event: PoolCreatedWithSlots) -> None:
        self.has_slots = True
        self.closed = event.closed
        self.changed(event)

    @applies(PoolClosed)
    def was_closed(self, event: PoolClosed) -> None:
        self.changed(event)
        self.closed = True

    @applies(PoolOpened)
    def was_opened(self, event: PoolOpened) -> None:
        self.closes_at = None  # The event repeats a time that stays.
        self.changed(event)
        self.closed = False

    @applies(Reserved)
    def granted(self, event: Reserved) -> None:
        self.version += 1
        self._forget(event.forget_before_us)
        slots = event.slots or ()
        self._add_units(slots, event.quantity)
        remaining = self.remaining_in(slots)
        self.reservations[event.part] = Reservation(
            event.quantity, event.quantity, remaining, self.version, None, None, slots
        )
        if event.confirmed is True:
            # The end of a confirmed hold is of no interest.
            self.reservations[event.part].hold = Hold(EPOCH, "confirmed")
        # The id of a forgotten reservation can be used again.
        if event.part in self.moved:
            del self.moved[event.part]

    @applies(Released)
    def freed(self, event: Released) -> None:
        self._free(event)
        if event.moved_to is not None:
            self.moved[event.part] = event.moved_to
            if len(self.moved) > _MOVES_MAX:
                del self.moved[next(iter(self.moved))]

    @applies(Held)
    def held(self, event: Held) -> None:
        self.granted(Reserved(event.part, event.quantity, event.forget_before_us, UNSET, event.slots))
        place = self._enter_tick(event.part, event.expires_at)
        self.reservations[event.part].hold = Hold(event.expires_at, place=place)

    @applies(Confirmed)
    def confirmed(self, event: Confirmed) -> None:
        self.version += 1
        hold = self.reservations[event.part].hold
        assert hold is not None
        self._leave_tick(hold)
        hold.outcome = "confirmed"

    @applies(Expired)
    def expired(self, event: Expired) -> None:
        self._free(event)
        hold = self.reservations[event.part].hold
        assert hold is not None
        hold.outcome = "expired"

    @applies(Resized)
    def resized(self, event: Resized) -> None:
        self.version += 1
        reservation = self.reservations[event.part]
        self._add_units(reservation.slots, -reservation.held)
        reservation.held += event.difference
        if event.slots is not UNSET:
            reservation.first_slots = reservation.first_slots or reservation.slots
            reservation.slots = event.slots
        self._add_units(reservation.slots, reservation.held)
        if event.difference:
            reservation.resized_to = reservation.held
        if event.expires_at is not UNSET:
            hold = reservation.hold
            assert hold is not None
            self._leave_tick(hold)
            if event.part not in self.first_ends:
                self.first_ends[event.part] = hold.expires_at
            hold.place = self._enter_tick(event.part, event.expires_at)
            hold.expires_at = event.expires_at

    def _free(self, event: Released | Expired) -> None:
        self.version += 1
        self._forget(event.forget_before_us)
        reservation = self.reservations[event.part]
        self._add_units(reservation.slots, -event.quantity)
        reservation.held -= event.quantity
        if not reservation.held:
            self.released.append((event.at_us, event.part))
            if reservation.hold is not None and not reservation.hold.outcome:
                self._leave_tick(reservation.hold)
            if event.part in self.first_ends:
                del self.first_ends[event.part]

    def _add_units(self, slots: Slots, units: int) -> None:
        if not slots:
            self.reserved += units
        for slot in slots:
            reserved = self.slot_reserved.get(slot, 0) + units
            self.slot_reserved[slot] = reserved
            if slot in self.slot_capacity:
                self.reserved += units
                self.slot_remaining[slot] = max(0, self.slot_capacity[slot] - reserved)

    def _set_slots(self, changed: dict[str, int | None]) -> None:
        capacities = slots_on_sale(self.slot_capacity, changed)
        reserved = {slot: units for slot, units in self.slot_reserved.items() if units}
        self.slot_reserved = reserved
        self.slot_capacity = capacities
        self.slot_remaining = {slot: max(0, capacities[slot] - reserved.get(slot, 0)) for slot in capacities}
        self.packed_capacities = pack_capacities(capacities)

    def _enter_tick(self, part: str, expires_at: datetime) -> int:
        """Add a hold to its tick, and return its place there."""
        tick = tick_of(expires_at)
        if tick not in self.ending:
            self.ending[tick] = []
        parts = self.ending[tick]
        parts.append(part)
        return len(parts) - 1

    def _leave_tick(self, hold: Hold) -> None:
        """Give a hold's place to the last one of its tick. That is cheap to do, and to undo, in a list of any size."""
        tick = tick_of(hold.expires_at)
        parts = self.ending[tick]
        if hold.place < len(parts) - 1:
            last = self.reservations[parts[-1]].hold
            assert last is not None
            last.place = hold.place
            parts[hold.place] = parts[-1]
        del parts[-1]
        if not parts:
            del self.ending[tick]

    def _forget(self, before_us: int) -> None:
        released, forgotten = self.released, self.forgotten
        while forgotten < len(released) and released[forgotten][0] < before_us:
            del self.reservations[released[forgotten][1]]
            forgotten += 1
        # Cutting the front off only when it is half of the list keeps this cheap however long the list is.
        if forgotten * 2 > len(released):
            del released[:forgotten]
            forgotten = 0
        self.forgotten = forgotten


def slots_on_sale(capacities: dict[str, int], changed: dict[str, int | None]) -> dict[str, int]:
    return {slot: capacity for slot, capacity in {**capacities, **changed}.items() if capacity is not None}


def tick_of(time: datetime) -> int:
    return (time - EPOCH) // _TICK
