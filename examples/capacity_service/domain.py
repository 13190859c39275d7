"""The rules of a pool: the decisions that make new events from its state.

A decision is a pure function of the state and its arguments. It returns one event, returns ``None`` if nothing changes,
or raises a rejection. So each change raises the pool's version by exactly one.

A pool has either one capacity or *slots*, such as the nights of a hotel, each with a capacity of its own. A reservation
takes its quantity in each of its slots. In a pool without slots, its slots are the empty tuple.
"""

from datetime import datetime, timedelta
from typing import Any, Final

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import asdict, replace

from actorkit.errors import Rejected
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
from examples.capacity_service.ids import ID_WORDS, full_id, is_id
from examples.capacity_service.state import EPOCH, PoolState, Reservation, slots_on_sale, tick_of

CAPACITY_MAX: Final = 1_000_000_000
QUANTITY_MAX: Final = 1_000_000
HOLD_MAX_S: Final = 30 * 86_400
LABELS_MAX: Final = 32
SLOTS_MAX: Final = 1_000
SLOTS_TAKEN_MAX: Final = 366
TEXT_MAX_CHARS: Final = 256

_FORGOTTEN_PER_EVENT: Final = 100
"""Spreads the work of forgetting over several events when many releases have expired."""
_OVERDUE_MAX: Final = 10
"""One command frees at most this many further holds, so that a pool serves its customers during a mass expiry."""
_TICKS_SEARCHED_MAX: Final = 100
"""Bounds the search for those holds after a long outage."""
_ORDER_MAX_S: Final = 10
_WHOLE_POOL: Final = ("",)
"""Stands for the one capacity of a pool without slots."""


# -------------------------------------------------------------------------------------------------------- rejections


class PoolNotFound(Rejected, code="pool-not-found", remembered=False):
    """There is no such pool."""


class ReservationNotFound(Rejected, code="reservation-not-found", remembered=False):
    """There is no such reservation, or it was released long ago."""


class SlotNotFound(Rejected, code="slot-not-found", remembered=False):
    """The pool has no such slot on sale."""


class InvalidChange(Rejected, code="invalid-request", remembered=False):
    """An argument is out of range, or would make the pool invalid."""


class InsufficientCapacity(Rejected, code="insufficient-capacity"):
    """Fewer units remain than were requested."""


class ReservationConflict(Rejected, code="reservation-conflict"):
    """The client's reservation id was used for another order, or only an unconfirmed hold allows the change."""


class ReservationReleased(Rejected, code="reservation-released"):
    """The reservation was released, or moved to another pool."""


class ReservationExpired(Rejected, code="reservation-expired"):
    """The hold was not confirmed in time."""


class PoolIsClosed(Rejected, code="pool-closed"):
    """The pool grants no more units until it is opened again."""


class VersionConflict(Rejected, code="version-conflict"):
    """The pool's version is not the one that the caller expects."""


class PlanNeeded(Rejected, code="plan-needed", remembered=False):
    """A move has no ``Plan``, or an outdated one. The detail ``plan`` has the right one, as JSON."""


class PoolTooLarge(Rejected, code="overloaded", remembered=False):
    """The pool remembers as many reservations as it may."""


# --------------------------------------------------------------------------------------------------------- decisions


class PoolChange(Struct, frozen=True):
    """New values for some members of a pool. ``None`` removes an attribute."""

    capacity: int | UnsetType = UNSET
    region: str | UnsetType | None = UNSET
    starts_at: datetime | UnsetType | None = UNSET
    ends_at: datetime | UnsetType | None = UNSET
    labels: dict[str, str] | UnsetType = UNSET
    closes_at: datetime | UnsetType | None = UNSET
    slots: dict[str, int | None] | UnsetType = UNSET
    """New capacities for some slots. ``None`` takes a slot out of the sale."""


class Terms(Struct, frozen=True):
    """The reservation that a move creates in its target pool."""

    quantity: int
    expires_at: datetime | None


class Plan(Struct, frozen=True):
    """All that the target pool needs to know of a move: the successor's part and its terms."""

    part: str
    terms: Terms
    confirmed: bool


def is_closed(state: PoolState, now: datetime | None) -> bool:
    """The clock decides from ``closes_at`` on, because the reminder that closes the pool can be late."""
    return state.closed or _has_passed(state.closes_at, now)


def change(state: PoolState, wanted: PoolChange) -> PoolCreated | PoolChanged | None:
    """Create the pool, or change the given members."""
    _check_members(wanted)
    starts_at = state.starts_at if wanted.starts_at is UNSET else wanted.starts_at
    ends_at = state.ends_at if wanted.ends_at is UNSET else wanted.ends_at
    if starts_at is not None and ends_at is not None and not starts_at < ends_at:
        raise InvalidChange("starts_at must be before ends_at")
    if not state.exists and wanted.slots is UNSET:
        if wanted.capacity is UNSET:
            raise InvalidChange("there is no such pool yet: capacity is required to create it, or slots")
        region = None if wanted.region is UNSET else wanted.region
        labels = {} if wanted.labels is UNSET else wanted.labels
        return PoolCreated(wanted.capacity, region, starts_at, ends_at, labels, wanted.closes_at or UNSET)
    new = dict(_change_slots(state, wanted))
    for name in PoolChange.__struct_fields__:
        value = getattr(wanted, name)
        if name != "slots" and value is not UNSET and value != getattr(state, name):
            new[name] = value
    if not state.exists:
        return PoolCreatedWithSlots(**new)
    return PoolChanged(**new) if new else None


def _change_slots(state: PoolState, wanted: PoolChange) -> dict[str, Any]:
    """Return the fields of ``PoolChanged`` that concern slots."""
    if wanted.capacity is not UNSET and (state.has_slots or wanted.slots is not UNSET):
        raise InvalidChange("a pool with slots has no capacity of its own: give only slots")
    if wanted.slots is UNSET:
        return {}
    if state.exists and not state.has_slots:
        raise InvalidChange("this pool has one capacity, and cannot get slots: create another pool for them")
    changed = {slot: new for slot, new in wanted.slots.items() if new != state.slot_capacity.get(slot)}
    if not changed:
        return {}
    capacities = slots_on_sale(state.slot_capacity, changed)
    if len(capacities) > SLOTS_MAX:
        raise InvalidChange(f"a pool has up to {SLOTS_MAX:,} slots, not {len(capacities):,}: set past ones to null")
    reserved = sum(state.slot_reserved.get(slot, 0) for slot in capacities)
    return {"slots": changed, "capacity": sum(capacities.values()), "reserved": reserved}


def adjust(
    state: PoolState,
    wanted: PoolChange,
    add_capacity: int | None,
    if_version: int | None,
    closed: bool | None,
    now: datetime | None = None,
) -> PoolCreated | PoolChanged | None:
    """Like ``change``, but it can also add capacity, require a version, and close or open the pool."""
    if if_version is not None and if_version != state.version:
        raise VersionConflict(f"the pool has version {state.version}, not {if_version}", version=state.version)
    if add_capacity is not None:
        if wanted.capacity is not UNSET:
            raise InvalidChange("give capacity or add_capacity, not both")
        if state.has_slots or wanted.slots is not UNSET:
            raise InvalidChange("add_capacity is not for slots: give their new capacities, with if_version")
        if state.exists:
            wanted = replace(wanted, capacity=state.capacity + add_capacity)
    event = change(state, wanted)
    closes_at = state.closes_at if wanted.closes_at is UNSET else wanted.closes_at
    if closed is False and _has_passed(closes_at, now):
        if wanted.closes_at is not UNSET:
            raise InvalidChange("closes_at has passed, but closed is false: give a later time, or leave closes_at out")
        event = change(state, replace(wanted, closes_at=None))
    # The outcome must not depend on whether the reminder for the earlier time has run yet.
    if closed is None and now is not None and (_has_passed(closes_at, now) or is_closed(state, now)):
        closed = True
    if closed is None or closed == state.closed:
        return event
    if isinstance(event, PoolCreatedWithSlots):
        return replace(event, closed=closed)
    members = asdict(event or PoolChanged())
    if closed:
        return PoolClosed(**members)
    opened = PoolOpened(**members)
    if opened.closes_at is UNSET and state.closes_at is not None:
        return replace(opened, closes_at=state.closes_at)
    return opened


def reserve(
    state: PoolState,
    part: str,
    quantity: int,
    *,
    forget_before_us: int,
    reservations_max: int,
    expires_at: datetime | None = None,
    now: datetime | None = None,
    slots: Slots = (),
) -> Reserved | Held | None:
    """Grant the quantity, unless this repeats a reservation. ``now`` is needed for retries and ``closes_at``."""
    _check_range("quantity", quantity, 1, QUANTITY_MAX)
    check_exists(state)
    if slots or state.has_slots:
        _check_slots(state, slots)
    known = state.reservations.get(part)
    if known is not None:
        _check_active(state, part, now)
        _check_same(state, known, quantity, slots)
        return None
    _check_room(state, dict.fromkeys(slots or _WHOLE_POOL, quantity), now)
    if _is_full(state, reservations_max, forget_before_us):
        raise PoolTooLarge(f"the pool remembers {reservations_max} reservations already")
    if expires_at is None:
        return Reserved(part, quantity, _next_to_forget(state, forget_before_us), UNSET, slots or UNSET)
    return Held(part, quantity, expires_at, _next_to_forget(state, forget_before_us), slots or UNSET)


def expiry(now: datetime, hold_s: int, ordered_at: datetime | None = None) -> datetime:
    """Return the end of a hold. It counts from the time of its order, unless that node's clock or the order is late."""
    _check_range("hold_s", hold_s, 1, HOLD_MAX_S)
    if ordered_at is not None and abs(now - ordered_at).total_seconds() <= min(hold_s / 2, _ORDER_MAX_S):
        now = ordered_at
    return now + timedelta(seconds=hold_s)


def confirm(state: PoolState, pool_id: str, part: str, now: datetime) -> Confirmed | None:
    """Make a hold permanent. A reservation that is permanent already stays as it is."""
    known = find(state, pool_id, part)
    _check_active(state, part, now)
    if known.expires_at is None:
        return None
    return Confirmed(part)


def expire(state: PoolState, part: str, *, now_us: int, forget_before_us: int) -> Expired | None:
    """Free the units of a hold, unless it was confirmed or released."""
    known = state.reservations.get(part)
    if known is None or known.expires_at is None:
        return None
    # The reminder for the former end of an extended hold may have been on its way.
    if part in state.first_ends and EPOCH + timedelta(microseconds=now_us) < known.expires_at:
        return None
    expired = Expired(part, known.held, now_us, _next_to_forget(state, forget_before_us))
    if known.slots:
        return _in_slots(state, expired, known.slots)
    return expired


def overdue_with(state: PoolState, part: str, now: datetime) -> list[str]:
    """Return other unconfirmed holds to free together with this one: from its tick on, in the ticks that have passed.

    The newest come first. Reminders are delivered oldest first, so theirs are the least likely to be on their way.
    """
    known = state.reservations.get(part)
    if known is None or known.expires_at is None:
        # The reminder was cancelled on its way. The journal would refuse any event, and the pool would be reloaded.
        return []
    passed = range(tick_of(known.expires_at), tick_of(now))
    overdue: list[str] = []
    for tick in reversed(passed[:_TICKS_SEARCHED_MAX]):
        if tick in state.ending:
            for other in reversed(state.ending[tick]):
                if other != part:
                    overdue.append(other)
                if len(overdue) == _OVERDUE_MAX:
                    return overdue
    return overdue


def resize(
    state: PoolState,
    pool_id: str,
    part: str,
    quantity: int | None,
    now: datetime,
    hold_s: int | None = None,
    slots: Slots = (),
) -> Resized | None:
    """Give a reservation another quantity or other slots, or a hold another end. Its own units count as free."""
    terms = terms_of_move(state, pool_id, part, quantity, now, hold_s)
    known = state.reservations[part]
    if slots:
        _check_slots(state, slots)
    slots = slots or known.slots
    event = Resized(part, terms.quantity - known.held)
    differences = _differences(known, slots, terms.quantity)
    wanted = differences or dict.fromkeys(_WHOLE_POOL, event.difference)
    if additional := {slot: units for slot, units in wanted.items() if units > 0}:
        _check_room(state, additional, now)
    if terms.expires_at is not None and terms.expires_at != known.expires_at:
        event = replace(event, expires_at=terms.expires_at)
    if differences:
        on_sale = sum(units for slot, units in differences.items() if slot in state.slot_capacity)
        return replace(event, slots=slots, differences=differences, units=on_sale)
    if event.difference or event.expires_at is not UNSET:
        return event
    return None


def _differences(known: Reservation, slots: Slots, quantity: int) -> dict[str, int]:
    """Return the additional units in each slot that changes if a reservation takes this quantity in these slots."""
    before = dict.fromkeys(known.slots, known.held)
    after = dict.fromkeys(slots, quantity)
    differences = {slot: after.get(slot, 0) - before.get(slot, 0) for slot in after | before}
    return {slot: units for slot, units in differences.items() if units}


def release(
    state: PoolState,
    pool_id: str,
    part: str,
    quantity: int | None,
    *,
    now_us: int,
    forget_before_us: int,
    only_unconfirmed: bool = False,
) -> Released | None:
    """Free up to ``quantity`` units of a reservation, or all if it is ``None``."""
    if quantity is not None:
        _check_range("quantity", quantity, 1, QUANTITY_MAX)
    known = find(state, pool_id, part)
    if not known.held or (only_unconfirmed and known.expires_at is None):
        return None
    freed = known.held if quantity is None else min(quantity, known.held)
    released = Released(part, freed, now_us, _next_to_forget(state, forget_before_us))
    if known.slots:
        return _in_slots(state, released, known.slots)
    return released


def _in_slots[Freed: (Released, Expired)](state: PoolState, event: Freed, slots: Slots) -> Freed:
    on_sale = sum(slot in state.slot_capacity for slot in slots)
    return replace(event, slots=slots, units=event.quantity * on_sale)


def find(state: PoolState, pool_id: str, part: str) -> Reservation:
    """Return a reservation that the pool remembers, whatever its status."""
    known = state.reservations.get(part)
    if known is not None:
        return known
    if part in state.moved:
        raise _moved(ReservationNotFound, state, part)
    raise ReservationNotFound(f"there is no reservation {full_id(pool_id, part)}")


def terms_of_move(
    state: PoolState, pool_id: str, part: str, quantity: int | None, now: datetime, hold_s: int | None = None
) -> Terms:
    """A change keeps the units that are held and the expiry, unless it gives others."""
    known = find(state, pool_id, part)
    _check_active(state, part, now)
    if quantity is None:
        quantity = known.held
    _check_range("quantity", quantity, 1, QUANTITY_MAX)
    if hold_s is None:
        return Terms(quantity, known.expires_at)
    if known.expires_at is None:
        raise ReservationConflict("this reservation does not expire: leave hold_s out", version=state.version)
    return Terms(quantity, expiry(now, hold_s))


# --------------------------------------------------------------------------------------------------------------- checks


def check_exists(state: PoolState) -> None:
    if not state.version:
        raise PoolNotFound("there is no such pool")


def check_id(name: str, text: str) -> None:
    if not is_id(text):
        raise InvalidChange(f"{name} must be {ID_WORDS}")


def _check_range(name: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise InvalidChange(f"{name} must be {least} to {most:,}, not {value}")


def _check_members(wanted: PoolChange) -> None:
    if wanted.capacity is not UNSET:
        _check_range("capacity", wanted.capacity, 0, CAPACITY_MAX)
    if wanted.slots is not UNSET:
        for slot, capacity in wanted.slots.items():
            check_id("a slot's id", slot)
            _check_range(f"the capacity of the slot {slot}", capacity or 0, 0, CAPACITY_MAX)
    if isinstance(wanted.region, str):
        _check_range("the length of region", len(wanted.region), 1, TEXT_MAX_CHARS)
    for time in (wanted.starts_at, wanted.ends_at, wanted.closes_at):
        if isinstance(time, datetime) and time.tzinfo is None:
            raise InvalidChange("starts_at, ends_at and closes_at need a time zone")
    if wanted.labels is not UNSET:
        _check_range("the number of labels", len(wanted.labels), 0, LABELS_MAX)
        for name, value in wanted.labels.items():
            check_id("a label's name", name)
            _check_range(f"the length of the label {name}", len(value), 1, TEXT_MAX_CHARS)


def _has_passed(time: datetime | None, now: datetime | None) -> bool:
    return time is not None and now is not None and time <= now


def _check_slots(state: PoolState, slots: Slots) -> None:
    if not state.has_slots:
        raise InvalidChange("this pool has no slots: leave them out")
    if not slots:
        raise InvalidChange("this pool has slots: name the ones to take")
    _check_range("the number of slots", len(slots), 1, SLOTS_TAKEN_MAX)
    if len(set(slots)) < len(slots):
        raise InvalidChange("a slot is named twice: name it once, and raise the quantity")


def _check_room(state: PoolState, wanted: dict[str, int], now: datetime | None) -> None:
    """Check the additional units in each slot."""
    for slot in wanted:
        if state.has_slots and slot not in state.slot_capacity:
            raise SlotNotFound(f"this pool has no slot {slot:.128} on sale", slot=slot[:128])
    # Most pools have no closing time, and this spares each of their reservations two calls.
    if state.closed or (state.closes_at is not None and is_closed(state, now)):
        raise PoolIsClosed("the pool is closed", version=state.version)
    for slot, units in wanted.items():
        remaining = state.slot_remaining[slot] if slot else state.capacity - state.reserved
        if units > remaining:
            raise _too_few(state, slot, max(0, remaining), units)


def _too_few(state: PoolState, slot: str, remaining: int, units: int) -> Rejected:
    details: dict[str, Any] = {"remaining": remaining, "requested": units, "version": state.version}
    if not slot:
        return InsufficientCapacity(f"{remaining} remain, {units} were requested", **details)
    return InsufficientCapacity(f"{remaining} remain in the slot {slot}, {units} were requested", slot=slot, **details)


def _check_active(state: PoolState, part: str, now: datetime | None) -> None:
    """Reject a reservation that has ended. The clock decides for a hold, because its reminder can be late."""
    known = state.reservations[part]
    if known.held and not _has_passed(known.expires_at, now):
        return
    if part in state.moved:
        raise _moved(ReservationReleased, state, part)
    if known.status == "released":
        raise ReservationReleased("this reservation_id was released: take a new one", version=state.version)
    raise ReservationExpired("this hold has expired: reserve again under a new id", version=state.version)


def _moved(rejection: type[Rejected], state: PoolState, part: str) -> Rejected:
    moved_to = state.moved[part]
    return rejection(f"this reservation has moved: use the id {moved_to}", moved_to=moved_to, version=state.version)


def _check_same(state: PoolState, known: Reservation, quantity: int, slots: Slots) -> None:
    """Reject the second use of a reservation id, unless it is a retry."""
    if known.quantity != quantity:
        raise ReservationConflict(
            f"this reservation_id was used for a quantity of {known.quantity}, not {quantity}", version=state.version
        )
    if set(slots) != set(known.first_slots or known.slots):
        raise ReservationConflict("this reservation_id was used for other slots", version=state.version)


def _is_full(state: PoolState, reservations_max: int, forget_before_us: int) -> bool:
    """Return whether the pool is at its limit, not counting the releases that have expired."""
    excess = len(state.reservations) - reservations_max
    if excess < 0:
        return False
    # Releases are in the order of time. There is room if this one has expired, and with it all earlier ones.
    decisive = state.forgotten + excess
    return decisive >= len(state.released) or state.released[decisive][0] >= forget_before_us


def _next_to_forget(state: PoolState, forget_before_us: int) -> int:
    """Return ``forget_before_us``, or an earlier time if the next event would forget too many reservations."""
    last = state.forgotten + _FORGOTTEN_PER_EVENT - 1
    if last >= len(state.released):
        return forget_before_us
    return min(forget_before_us, state.released[last][0] + 1)
