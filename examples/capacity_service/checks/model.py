"""The contract of one pool, as a model for the linearizability checker.

It shares no code with ``domain``, so a mistake in either one shows. Its operations are:

- ``change({"capacity": 8})`` or ``change({"slots": {"mon": 8}})``
- ``adjust(wanted, add_capacity, if_version, closed)``
- ``reserve(quantity, part)``, ``hold(quantity, part, hold_s)`` and ``confirm(part)``
- ``resize(part, quantity)``, with an optional ``hold_s``
- ``release(part, quantity)``, with an optional ``only_unconfirmed``
- ``depart(part, quantity)`` and ``arrive(quantity)``: the two halves of a move, which both get the move's answer
- ``describe()`` and ``reservation(part)``
- ``expire(part)`` and ``close(version)``, which ``invariants.expiries`` takes from the journal

In a pool with slots, they are the last argument of ``reserve``, ``hold`` and ``arrive``, and may follow the
``hold_s`` of ``resize``. The model treats the capacity of any other pool as one slot without a name.

The model has no clock, so any unconfirmed hold may be overdue, and any ``closes_at`` may have passed.
``invariants`` checks the times.

If the answer to a reservation was lost, no client knows its id. The reservation is then *nameless*, and the first
operation with an unknown service-made id may mean it.
"""

from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import Any, Literal, NamedTuple

import msgspec

from actorkit.testing.checkers import Model, Operation, Outcome, PersistentMap

_DAY_US = 24 * 3600 * 1_000_000
_CAPACITY_MAX = 1_000_000_000
_ATTRIBUTES = ("region", "starts_at", "ends_at", "labels")
_SLOTS_AT = {"reserve": 2, "hold": 3, "arrive": 1, "resize": 3}
_UNNAMED = ("",)
_Numbers = tuple[tuple[str, int], ...]


class Granted(NamedTuple):
    """A reservation, and what its first answer said."""

    quantity: int
    held: int
    remaining: int
    version: int
    released_us: int = 0
    """When the release of its last units was sent, or 0 while it holds some."""
    hold: Literal["", "unconfirmed", "confirmed", "expired", "unknown"] = ""
    """Only the other pool knows whether a permanent reservation that has moved here was once a hold."""
    expires_at: str = ""
    """Empty for a plain reservation, and for a hold whose answer was lost."""
    resized_to: int = 0
    moved_to: str | None = None
    """The successor's id, if the reservation has moved. It is empty if the answer to the move was lost."""
    extended_to: str | None = None
    """The hold's new end, if it has got one. It is empty if that answer was lost."""
    slots: tuple[str, ...] = _UNNAMED
    first_slots: tuple[str, ...] = _UNNAMED

    @property
    def can_expire(self) -> bool:
        return self.hold == "unconfirmed" and self.held > 0

    @property
    def status(self) -> str:
        if self.held:
            return "held"
        if self.hold == "expired":
            return "expired"
        return "released"


class PoolSeen(NamedTuple):
    """A possible state of a pool."""

    version: int = 0
    capacities: _Numbers = ()
    """The slots that are on sale, sorted."""
    taken: _Numbers = ()
    """The reserved units of each slot that has any, sorted."""
    attributes: tuple[Any, ...] = (None, None, None, ())
    granted: PersistentMap[str, Granted] = PersistentMap()
    nameless: tuple[Granted, ...] = ()
    """The grants whose ids no client has learned, sorted."""
    closed: bool = False
    closes_at: str | None = None

    @property
    def has_slots(self) -> bool:
        return self.version > 0 and "" not in dict(self.capacities)

    def numbers(self) -> dict[str, dict[str, int]]:
        """Describe each slot that is on sale."""
        numbers: dict[str, dict[str, int]] = {}
        for slot, capacity in self.capacities:
            reserved = dict(self.taken).get(slot, 0)
            numbers[slot] = {"capacity": capacity, "reserved": reserved, "remaining": max(0, capacity - reserved)}
        return numbers

    def total(self, name: str) -> int:
        return sum(slot[name] for slot in self.numbers().values())

    def remaining_in(self, slots: Collection[str]) -> int:
        return min((each["remaining"] for slot, each in self.numbers().items() if slot in slots), default=0)

    def taking(self, slots: Collection[str], units: int) -> PoolSeen:
        taken = dict(self.taken)
        for slot in slots:
            taken[slot] = taken.get(slot, 0) + units
        return self._replace(taken=tuple(sorted(each for each in taken.items() if each[1])))


class _Answer(NamedTuple):
    """A right answer, and the pool after it."""

    after: PoolSeen
    members: Mapping[str, Any]
    code: str = ""
    """The code of a rejection."""
    makes_id: Granted | None = None
    """The grant whose id the service makes; the answer says which."""


class PoolModel(Model[PoolSeen]):
    """One pool. ``forget_after_us``: how long after its release a reservation may be forgotten."""

    reads = frozenset({"describe", "reservation"})
    refusals_decided_anew = frozenset(
        {"pool-not-found", "slot-not-found", "reservation-not-found", "invalid-request", "overloaded"}
    )

    def __init__(self, *, forget_after_us: int = _DAY_US) -> None:
        self._forget_after_us = forget_after_us

    def initial(self) -> PoolSeen:
        return PoolSeen()

    def step(self, state: PoolSeen, operation: Operation) -> Collection[PoolSeen]:
        if operation.code == "overloaded":
            # How many reservations a pool remembers is not the contract's business.
            return (state,)
        right = self._answers(state, operation)
        if operation.outcome is Outcome.UNKNOWN:
            return {_unheard(answer) for answer in right if not answer.code}
        return {after for answer in right if (after := _told(answer, operation)) is not None}

    def describe(self, state: PoolSeen) -> str:
        if not state.version:
            return "no pool yet"
        nameless = f" and {len(state.nameless)} that no client was told about" if state.nameless else ""
        return (
            f"version {state.version}, capacity {state.total('capacity')}, reserved {state.total('reserved')}, "
            f"remaining {state.total('remaining')}, {len(state.granted)} reservations{nameless}"
        )

    def expected(self, state: PoolSeen, operation: Operation) -> str:
        said = (
            f"{f'refused: {answer.code} ' if answer.code else ''}{msgspec.json.encode(answer.members).decode()}"
            for answer in self._answers(state, operation)
        )
        return " or ".join(dict.fromkeys(said))

    # ----------------------------------------------------------------------------------------------- right answers

    def _answers(self, state: PoolSeen, operation: Operation) -> list[_Answer]:
        answers = self._answers_by_state(state, operation)
        if state.closes_at is not None and not state.closed and operation.name not in ("change", "adjust", "close"):
            # The time may have passed before the reminder has closed the pool.
            for answer in self._answers_by_state(state._replace(closed=True), operation):
                answers.append(answer._replace(after=answer.after._replace(closed=False)))
        return answers

    def _answers_by_state(self, state: PoolSeen, operation: Operation) -> list[_Answer]:
        pool_id = operation.entity.partition("/")[2]
        match operation.name:
            case "change":
                return [_change(state, pool_id, each) for each in _by_the_clock(state, operation.arguments[0])]
            case "adjust":
                wanted, add_capacity, if_version, closed = operation.arguments
                if closed is not None:
                    wanted = {**wanted, "closed": closed}
                adjusted = [
                    _adjust(state, pool_id, each, add_capacity, if_version) for each in _by_the_clock(state, wanted)
                ]
                if closed is False and wanted.get("closes_at") is not None:
                    return [adjusted[0], _Answer(state, {}, "invalid-request")]
                return adjusted
            case "close":
                return _close(state, operation.arguments[0])
            case "reserve" | "hold":
                return list(self._reserve(state, pool_id, operation))
            case "arrive":
                # The other pool's ``depart`` checks whether the answer should be that of a hold.
                kinds = [bool(_answered_expiry(operation))]
                if operation.outcome is Outcome.UNKNOWN:
                    kinds = [False, True]
                return [_new_grant(state, pool_id, operation, None, is_hold=is_hold) for is_hold in kinds]
            case "release" | "reservation" | "confirm" | "resize" | "depart" | "expire":
                answers: list[_Answer] = []
                for named, is_known in self._named(state, operation.arguments[0], operation):
                    if is_known:
                        answers += _use_reservation(named, pool_id, operation)
                    else:
                        answers.append(_unknown(state, operation.arguments[0]))
                return answers
            case "describe":
                return [_describe(state, pool_id)]
            case other:
                raise ValueError(f"A pool has no operation {other!r}.")

    def _may_be_forgotten(self, known: Granted, operation: Operation) -> bool:
        now_us = operation.invoked_us if operation.completed_us is None else operation.completed_us
        return known.released_us > 0 and now_us - known.released_us >= self._forget_after_us

    def _named(self, state: PoolSeen, part: str, operation: Operation) -> Iterator[tuple[PoolSeen, bool]]:
        """The pools in which the reservation is known, or is not."""
        known = state.granted.get(part)
        if known is not None:
            yield state, True
        if known is None or self._may_be_forgotten(known, operation):
            yield state, False
        if known is None and part.startswith("~"):
            for one in dict.fromkeys(state.nameless):
                rest = list(state.nameless)
                rest.remove(one)
                yield state._replace(granted=state.granted.set(part, one), nameless=tuple(rest)), True

    def _reserve(self, state: PoolSeen, pool_id: str, operation: Operation) -> Iterator[_Answer]:
        quantity, part, *_ = operation.arguments
        is_hold = operation.name == "hold"
        slots = _slots_in(operation) or _UNNAMED
        known = None if part is None else state.granted.get(part)
        if not _fit(state, slots):
            known = None
        if part is not None and known is not None:
            yield from _too_late(state, known)
            if known.held and known.quantity == quantity and {*known.first_slots} == {*slots}:
                yield _Answer(state, _grant(pool_id, part, known._replace(slots=known.first_slots)))
            elif known.held:
                yield _rejection(state, "reservation-conflict")
            if not self._may_be_forgotten(known, operation):
                return
        yield _new_grant(state, pool_id, operation, part, is_hold=is_hold)


def _rejection(state: PoolSeen, code: str, **members: Any) -> _Answer:
    return _Answer(state, {**members, "version": state.version}, code)


def _too_late(state: PoolSeen, known: Granted) -> Iterator[_Answer]:
    """Yield the rejection for a reservation that has ended, or may be overdue."""
    if known.can_expire:
        yield _rejection(state, "reservation-expired")
    elif not known.held:
        yield _rejection(state, f"reservation-{known.status}", **_shown_successor(known))


def _slots_in(operation: Operation) -> tuple[str, ...]:
    for slots in operation.arguments[_SLOTS_AT[operation.name] :]:
        return tuple(slots)
    return ()


def _fit(state: PoolSeen, slots: tuple[str, ...]) -> bool:
    return state.has_slots == (slots != _UNNAMED) and len({*slots}) == len(slots)


def _no_room(state: PoolSeen, more: Mapping[str, int]) -> _Answer | None:
    """Return the rejection if the pool cannot grant this many more units in each slot."""
    numbers = state.numbers()
    for slot in more:
        if slot not in numbers:
            return _Answer(state, {"slot": slot}, "slot-not-found")
    if state.closed and more:
        return _rejection(state, "pool-closed")
    for slot, units in more.items():
        remaining = numbers[slot]["remaining"]
        if units > remaining:
            return _rejection(state, "insufficient-capacity", remaining=remaining, requested=units, slot=slot or None)
    return None


def _new_grant(state: PoolSeen, pool_id: str, operation: Operation, part: str | None, *, is_hold: bool) -> _Answer:
    quantity: int = operation.arguments[0]
    slots = _slots_in(operation) or _UNNAMED
    if not state.version:
        return _Answer(state, {}, "pool-not-found")
    if not _fit(state, slots):
        return _Answer(state, {}, "invalid-request")
    rejection = _no_room(state, dict.fromkeys(slots, quantity))
    if rejection is not None:
        return rejection
    after = state.taking(slots, quantity)._replace(version=state.version + 1)
    granted = Granted(quantity, quantity, after.remaining_in(slots), after.version, slots=slots, first_slots=slots)
    if is_hold:
        granted = granted._replace(hold="unconfirmed", expires_at=_answered_expiry(operation))
    elif operation.name == "arrive":
        granted = granted._replace(hold="unknown")
    if part is None:
        return _Answer(after, _grant(pool_id, "", granted), makes_id=granted)
    return _Answer(after._replace(granted=state.granted.set(part, granted)), _grant(pool_id, part, granted))


def _answered_expiry(operation: Operation) -> str:
    if operation.outcome is not Outcome.REPLIED:
        return ""
    return str(operation.value.get("expires_at") or "")


def _shown_expiry(known: Granted) -> dict[str, str | None]:
    """Return the member ``expires_at`` of an answer about a reservation. ``None`` means that it is absent."""
    if not known.can_expire:
        return {"expires_at": None}
    expires_at = known.expires_at if known.extended_to is None else known.extended_to
    if expires_at:
        return {"expires_at": expires_at}
    return {}


def _shown_successor(known: Granted) -> dict[str, str | None]:
    """Return the member ``moved_to`` of an answer about a reservation. ``None`` means that it is absent."""
    if known.moved_to == "":
        return {}
    return {"moved_to": known.moved_to}


def _shown_slots(known: Granted) -> dict[str, list[str] | None]:
    if known.slots == _UNNAMED:
        return {"slots": None}
    return {"slots": [*known.slots]}


def _stored(state: PoolSeen, part: str, changed: Granted) -> PoolSeen:
    """Return the pool's next version, in which one reservation has changed."""
    before = state.granted[part]
    state = state.taking(before.slots, -before.held).taking(changed.slots, changed.held)
    return state._replace(version=state.version + 1, granted=state.granted.set(part, changed))


def _use_reservation(state: PoolSeen, pool_id: str, operation: Operation) -> Iterator[_Answer]:
    """Yield the right answers to an operation on a reservation that the pool knows."""
    part = operation.arguments[0]
    known = state.granted[part]
    ended = known._replace(held=0, released_us=max(1, operation.invoked_us))
    if operation.name in ("confirm", "resize", "depart"):
        yield from _too_late(state, known)
        if not known.held:
            return
    extends = False
    only_unconfirmed = False
    if operation.name == "release":
        only_unconfirmed = any(operation.arguments[2:])
    elif operation.name in ("resize", "depart"):
        extends = any(operation.arguments[2:3])
    if extends and not known.can_expire:
        yield _rejection(state, "reservation-conflict")
    elif only_unconfirmed and not known.can_expire:
        yield _release(state, pool_id, part, 0, operation.invoked_us)
    elif operation.name == "reservation":
        yield _reservation(state, pool_id, part)
    elif operation.name == "release":
        yield _release(state, pool_id, part, operation.arguments[1], operation.invoked_us)
    elif operation.name == "confirm":
        if known.can_expire:
            state = _stored(state, part, known._replace(hold="confirmed"))
        yield _reservation(state, pool_id, part)
    elif operation.name == "resize":
        end = _answered_expiry(operation) if extends else None
        slots = _slots_in(operation) or known.slots
        yield _resize(state, pool_id, part, operation.arguments[1] or known.held, slots, end)
    elif operation.name == "depart":
        quantity = operation.arguments[1] or known.held
        successor = ""
        if operation.outcome is Outcome.REPLIED:
            successor = operation.value.get("reservation_id", "")
        ended = ended._replace(moved_to=successor)
        expiry = {} if extends else _shown_expiry(known)
        yield _Answer(_stored(state, part, ended), {"quantity": quantity, **expiry})
    elif operation.name == "expire" and known.can_expire:
        after = _stored(state, part, ended._replace(hold="expired"))
        yield _Answer(after, {"freed": known.held, "version": after.version})


def _resize(
    state: PoolSeen, pool_id: str, part: str, quantity: int, slots: tuple[str, ...], end: str | None
) -> _Answer:
    known = state.granted[part]
    if not _fit(state, slots):
        return _Answer(state, {}, "invalid-request")
    more = {slot: quantity - known.held * (slot in known.slots) for slot in slots}
    rejection = _no_room(state, {slot: units for slot, units in more.items() if units > 0})
    if rejection is not None:
        return rejection
    changed = known
    if quantity != known.held or {*slots} != {*known.slots}:
        changed = changed._replace(slots=slots)
    if quantity != known.held:
        changed = changed._replace(held=quantity, resized_to=quantity)
    if end is not None and end != _shown_expiry(known).get("expires_at"):
        changed = changed._replace(extended_to=end)
    if changed is not known:
        state = _stored(state, part, changed)
    members = _grant(
        pool_id, part, Granted(quantity, quantity, state.remaining_in(slots), state.version, slots=changed.slots)
    )
    return _Answer(state, {**members, **_shown_expiry(changed)})


def _grant(pool_id: str, part: str, granted: Granted) -> dict[str, Any]:
    members: dict[str, Any] = {
        "pool_id": pool_id,
        "quantity": granted.quantity,
        "remaining": granted.remaining,
        "version": granted.version,
        **_shown_slots(granted),
    }
    if granted.expires_at:
        members["expires_at"] = granted.expires_at
    return {"reservation_id": f"{pool_id}~{part}", **members} if part else members


def _by_the_clock(state: PoolSeen, wanted: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield a change as it is, and what it amounts to if a closing time has passed."""
    yield wanted
    closes_at = wanted.get("closes_at", state.closes_at)
    if wanted.get("closed") is False and closes_at is not None:
        yield {**wanted, "closes_at": None}
    elif "closed" not in wanted and (closes_at or state.closes_at):
        yield {**wanted, "closed": True}


def _close(state: PoolSeen, version: int) -> list[_Answer]:
    """The event with this version has closed the pool on time. A client's write may have come before the reminder."""
    if state.version >= version:
        return [_Answer(state, {})]
    if state.version == version - 1 and state.closes_at is not None:
        return [_Answer(state._replace(version=version, closed=True), {})]
    return []


def _adjust(
    state: PoolSeen, pool_id: str, wanted: Mapping[str, Any], add_capacity: int | None, if_version: int | None
) -> _Answer:
    if if_version not in (None, state.version):
        return _rejection(state, "version-conflict")
    if add_capacity is not None:
        capacity = state.total("capacity") + add_capacity
        if not state.version or "capacity" in wanted or not 0 <= capacity <= _CAPACITY_MAX:
            return _Answer(state, {}, "invalid-request")
        wanted = {**wanted, "capacity": capacity}
    return _change(state, pool_id, wanted)


def _change(state: PoolSeen, pool_id: str, wanted: Mapping[str, Any]) -> _Answer:
    labels = wanted.get("labels")
    changed = {**wanted, "labels": tuple(sorted(labels.items()))} if labels is not None else dict(wanted)
    attributes = tuple(changed.get(name, old) for name, old in zip(_ATTRIBUTES, state.attributes, strict=True))
    _, starts_at, ends_at, _ = attributes
    if not _in_order(starts_at, ends_at):
        return _Answer(state, {}, "invalid-request")
    has_slots = state.has_slots if state.version else "slots" in wanted
    if ("capacity" if has_slots else "slots") in wanted or not (state.version or has_slots or "capacity" in wanted):
        return _Answer(state, {}, "invalid-request")
    capacities = {**dict(state.capacities), **wanted.get("slots", {})}
    if "capacity" in wanted:
        capacities[""] = wanted["capacity"]
    on_sale = tuple(sorted(each for each in capacities.items() if each[1] is not None))
    after = state._replace(capacities=on_sale, attributes=attributes)
    after = after._replace(closed=wanted.get("closed", state.closed))
    after = after._replace(closes_at=wanted.get("closes_at", state.closes_at))
    if after != state or not state.version:
        after = after._replace(version=state.version + 1)
    return _Answer(after, _numbers(after, pool_id, wanted.get("slots")))


def _in_order(starts_at: str | None, ends_at: str | None) -> bool:
    if starts_at is None or ends_at is None:
        return True
    return datetime.fromisoformat(starts_at) < datetime.fromisoformat(ends_at)


def _numbers(state: PoolSeen, pool_id: str, slots: Collection[str] | None) -> dict[str, Any]:
    shown = None
    if slots is not None:
        shown = {slot: each for slot, each in state.numbers().items() if slot in slots}
    return {
        "pool_id": pool_id,
        **{name: state.total(name) for name in ("capacity", "reserved", "remaining")},
        "slots": shown,
        "version": state.version,
        "closed": state.closed or None,
    }


def _describe(state: PoolSeen, pool_id: str) -> _Answer:
    if not state.version:
        return _Answer(state, {}, "pool-not-found")
    *attributes, labels = state.attributes
    named = dict(zip(_ATTRIBUTES, [*attributes, dict(labels)], strict=True))
    slots = dict(state.capacities) if state.has_slots else None
    return _Answer(state, {**_numbers(state, pool_id, slots), **named, "closes_at": state.closes_at})


def _unknown(state: PoolSeen, part: str) -> _Answer:
    """A successor is named even after its predecessor is forgotten."""
    forgotten = state.granted.get(part)
    if forgotten is None:
        return _Answer(state, {}, "reservation-not-found")
    return _Answer(state, _shown_successor(forgotten), "reservation-not-found")


def _release(state: PoolSeen, pool_id: str, part: str, quantity: int | None, sent_us: int) -> _Answer:
    known = state.granted[part]
    freed = known.held if quantity is None else min(quantity, known.held)
    held = known.held - freed
    after = state
    if freed:
        left = known._replace(held=held, released_us=0 if held else max(1, sent_us))
        after = _stored(state, part, left)
    members: dict[str, Any] = {
        "reservation_id": f"{pool_id}~{part}",
        "pool_id": pool_id,
        "released": freed,
        "held": held,
        "remaining": after.remaining_in(known.slots),
        "version": after.version,
        **_shown_successor(known),
    }
    return _Answer(after, members)


def _reservation(state: PoolSeen, pool_id: str, part: str) -> _Answer:
    known = state.granted[part]
    members: dict[str, Any] = {
        "reservation_id": f"{pool_id}~{part}",
        "pool_id": pool_id,
        "quantity": known.resized_to or known.quantity,
        "held": known.held,
        "status": known.status,
        **_shown_expiry(known),
        **_shown_successor(known),
        **_shown_slots(known),
    }
    if known.hold != "unknown":
        members["confirmed"] = known.hold == "confirmed"
    return _Answer(state, members)


# ---------------------------------------------------------------------------------------------------- what was said


def _unheard(answer: _Answer) -> PoolSeen:
    """Return the pool after an answer that was lost."""
    if answer.makes_id is None:
        return answer.after
    return answer.after._replace(nameless=tuple(sorted([*answer.after.nameless, answer.makes_id])))


def _told(answer: _Answer, operation: Operation) -> PoolSeen | None:
    """Return the pool after this answer, or ``None`` if the client got another answer."""
    if answer.code != (operation.code or ""):
        return None
    if answer.code:
        # Other details may be missing, but not the successor.
        said = {"moved_to": None, **operation.details}
        return answer.after if all(said.get(name, value) == value for name, value in answer.members.items()) else None
    said = operation.value
    with_defaults = {"confirmed": False, **said}
    if any(with_defaults.get(name) != value for name, value in answer.members.items()):
        return None
    if answer.makes_id is None:
        return answer.after
    pool_id, _, part = said["reservation_id"].partition("~")
    after = answer.after
    if pool_id != said["pool_id"] or not part.startswith("~") or part in after.granted:
        return None
    return after._replace(granted=after.granted.set(part, answer.makes_id))
