"""The pool as an entity. Each command asks ``domain`` for a decision, emits the event, and builds the reply."""

from collections.abc import Iterable
from datetime import datetime
from typing import ClassVar, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from actorkit import PersistentActor, by, by_each, by_range, by_window, command, published, query
from examples.capacity_service import domain
from examples.capacity_service.answers import (
    Confirmation,
    PoolAnswer,
    PoolDescription,
    PoolEntry,
    ReleaseAnswer,
    ReservationState,
    ReserveAnswer,
    SlotAnswer,
    time_text,
)
from examples.capacity_service.domain import Plan, PlanNeeded, PoolChange
from examples.capacity_service.events import PoolEvent, Slots
from examples.capacity_service.ids import full_id, made_part
from examples.capacity_service.packed_slots import pack_numbers
from examples.capacity_service.state import PoolState

_CLOSING: Final = "close the pool"
"""The name of the reminder for ``closes_at``. A hold's reminder is named by its part, which has no space."""


class PoolSettings(Struct, frozen=True, kw_only=True):
    """The limits on the memory of each pool."""

    released_memory_s: float = 24 * 3600
    """A released or expired reservation is remembered for at least this long.

    A reservation takes about 200 bytes, and 100 more for each of its slots.
    """
    reservations_max: int = 1_000_000
    """The most reservations that one pool remembers. It rejects further ones as ``overloaded``."""


class Pool(PersistentActor[PoolState, PoolEvent], name="pool"):
    """A limited number of units, which are never oversold. Each change is one event, also in several slots."""

    settings: ClassVar[PoolSettings] = PoolSettings()
    """Set this before the first pool is activated. A replay under other settings gives the same state."""

    @command
    def change(self, wanted: PoolChange) -> PoolAnswer:
        """Create the pool, or change the given members."""
        return self._change(domain.adjust(self.state, wanted, None, None, None, self._now_for(wanted)), wanted)

    @command
    def adjust(
        self,
        wanted: PoolChange,
        add_capacity: int | None = None,
        if_version: int | None = None,
        closed: bool | None = None,
    ) -> PoolAnswer:
        """Like ``change``, but it can also add capacity, require a version, and close or open the pool."""
        event = domain.adjust(self.state, wanted, add_capacity, if_version, closed, self._now_for(wanted))
        return self._change(event, wanted)

    @command
    def reserve(self, quantity: int, client_part: str | None, slots: Slots = ()) -> ReserveAnswer:
        """Reserve units in each slot. A client that repeats its own ``client_part`` gets the first reply again."""
        return self._grant(quantity, client_part, slots)

    @command
    def hold(self, quantity: int, client_part: str | None, hold_s: int, slots: Slots = ()) -> ReserveAnswer:
        """Like ``reserve``, but the units are free again after ``hold_s`` seconds unless the hold is confirmed.

        The holds of one order count from the time ``ordered_at`` of their context, so that they end together.
        """
        ordered_at = None
        if "ordered_at" in self.context.metadata:
            ordered_at = datetime.fromisoformat(self.context.metadata["ordered_at"])
        return self._grant(quantity, client_part, slots, domain.expiry(self.context.now, hold_s, ordered_at))

    @command
    def reserve_one_of(
        self, count: int, quantity: int, client_part: str | None, hold_s: int | None, slots: Slots = ()
    ) -> ReserveAnswer:
        """Reserve or hold one of ``count`` items whose idempotency keys are numbered.

        A key covers all arguments. So a retry with fewer items is refused, and does not get the replies of other items.
        """
        if hold_s is None:
            return self._grant(quantity, client_part, slots)
        return self._grant(quantity, client_part, slots, domain.expiry(self.context.now, hold_s))

    @command
    def confirm(self, part: str) -> Confirmation:
        """Make a hold permanent. A pool handles one call at a time, so either this or ``expire`` wins."""
        pool_id = self.entity_id
        state = self.state
        event = domain.confirm(state, pool_id, part, self.context.now)
        if event is not None:
            self.emit(event)
            self.forget(part)
        known = state.reservations[part]
        return Confirmation(
            full_id(pool_id, part),
            pool_id,
            known.resized_to or known.quantity,
            known.held,
            state.version,
            known.is_confirmed,
            known.slots or UNSET,
        )

    @command
    def expire(self, part: str) -> None:
        """Free the units of an unconfirmed hold. Only the hold's reminder calls this.

        A late reminder also frees other overdue holds, and cancels their reminders, so a backlog takes few commands.
        """
        state = self.state
        now_us = self.context.now_us
        forget_before_us = self._forget_before_us(now_us)
        others = domain.overdue_with(state, part, self.context.now)
        events = [
            domain.expire(state, each, now_us=now_us, forget_before_us=forget_before_us) for each in (*others, part)
        ]
        self.emit(*(event for event in events if event is not None))
        for other in others:
            self.forget(other)

    @command
    def release(self, part: str, quantity: int | None, only_unconfirmed: bool = False) -> ReleaseAnswer:
        """Free up to ``quantity`` units of a reservation, or all if it is ``None``."""
        return self._release(part, quantity, only_unconfirmed=only_unconfirmed)

    @command
    def resize(self, part: str, quantity: int | None, hold_s: int | None = None, slots: Slots = ()) -> ReserveAnswer:
        """Give a reservation another quantity or other slots. With ``hold_s``, a hold ends that long from now."""
        pool_id = self.entity_id
        state = self.state
        event = domain.resize(state, pool_id, part, quantity, self.context.now, hold_s, slots)
        self._record(event)
        if event is not None and event.expires_at is not UNSET:
            # This replaces the hold's reminder.
            self.remind(part, self.expire(part), at=event.expires_at)
        known = state.reservations[part]
        remaining = state.remaining_in(known.slots)
        expiry = time_text(known.expires_at)
        return ReserveAnswer(
            full_id(pool_id, part), pool_id, known.held, remaining, state.version, expiry, known.slots or UNSET
        )

    @command
    def depart(self, part: str, quantity: int | None, to_pool_id: str, hold_s: int | None = None) -> ReleaseAnswer:
        """Release a reservation, and record its successor. ``changes.py`` calls ``arrive`` in the same transaction."""
        terms = domain.terms_of_move(self.state, self.entity_id, part, quantity, self.context.now, hold_s)
        confirmed = self.state.reservations[part].is_confirmed
        plan = self._plan()
        if plan is not None and hold_s is not None:
            # The new end counts from the attempt that made the plan.
            terms = replace(terms, expires_at=plan.terms.expires_at)
        if plan is None or plan != Plan(plan.part, terms, confirmed):
            plan = Plan(made_part(self.context.new_id()), terms, confirmed)
            raise PlanNeeded("repeat the move with this plan", plan=msgspec.json.encode(plan).decode())
        return self._release(part, None, moved_to=full_id(to_pool_id, plan.part))

    @command
    def arrive(self, slots: Slots = ()) -> ReserveAnswer:
        """Grant the successor of a reservation that departs from another pool."""
        plan = self._plan()
        if plan is None:
            raise PlanNeeded("call depart first, in the same transaction")
        return self._grant_part(plan.terms.quantity, plan.part, slots, plan.terms.expires_at, plan.confirmed)

    @query
    def check_exists(self) -> None:
        """Raise ``PoolNotFound`` unless the pool has been created."""
        domain.check_exists(self.state)

    @query
    def describe(self) -> PoolDescription:
        """Return the pool with its attributes."""
        return describe(self.entity_id, self.state, self.context.now)

    @query
    def reservation(self, part: str) -> ReservationState:
        """Return the current state of a reservation."""
        return self._state_of(part)

    @query
    def reservations(self, grants: list[tuple[int, str]]) -> list[tuple[int, ReservationState]]:
        """Look up reservations by the version and the part of their grants. Leave out those that are forgotten."""
        found: list[tuple[int, ReservationState]] = []
        for version, part in grants:
            known = self.state.reservations.get(part)
            # The id of a forgotten reservation may have been used again.
            if known is not None and known.version == version:
                found.append((version, self._state_of(part)))
        return found

    @published(indexes=[by("region"), by_each("labels"), by_window("starts_at", "ends_at"), by_range("pool_id")])
    def availability(self) -> PoolEntry | None:
        """Return the pool's entry in the view that every node keeps. A closed pool has none."""
        state = self.state
        if not state.version or state.closed:
            return None
        packed: bytes | UnsetType = UNSET
        if state.has_slots:
            packed = state.packed_capacities + pack_numbers(state.slot_remaining.values())
        return PoolEntry(
            pool_id=self.entity_id,
            capacity=state.capacity,
            remaining=state.remaining,
            version=state.version,
            region=state.region,
            starts_at=state.starts_at,
            ends_at=state.ends_at,
            labels=state.labels,
            packed_slots=packed,
        )

    def _state_of(self, part: str) -> ReservationState:
        pool_id = self.entity_id
        known = domain.find(self.state, pool_id, part)
        quantity = known.resized_to or known.quantity
        moved_to = self.state.moved.get(part)
        return ReservationState(
            full_id(pool_id, part),
            pool_id,
            quantity,
            known.held,
            known.status,
            known.expires_at,
            moved_to,
            known.is_confirmed,
            known.slots or UNSET,
        )

    def _now_for(self, wanted: PoolChange) -> datetime | None:
        """Only a closing time needs the time as a datetime, which is slow to build."""
        if wanted.closes_at is UNSET and self.state.closes_at is None:
            return None
        return self.context.now

    def _change(self, event: PoolEvent | None, wanted: PoolChange) -> PoolAnswer:
        domain.check_id("a pool's id", self.entity_id)
        state = self.state
        closes_at_before = state.closes_at
        self._record(event)
        # Without an event, `forget` would take a number in the journal, and the pool's version would fall behind.
        if state.closes_at != closes_at_before:
            if state.closes_at is not None and state.closes_at > self.context.now:
                self.remind(_CLOSING, self.adjust(PoolChange(), closed=True), at=state.closes_at)
            else:
                self.forget(_CLOSING)
        closed = state.closed or UNSET
        slots = UNSET if wanted.slots is UNSET else _describe_slots(state, wanted.slots)
        return PoolAnswer(self.entity_id, state.capacity, state.reserved, state.remaining, state.version, closed, slots)

    def _grant(
        self, quantity: int, part: str | None, slots: Slots, expires_at: datetime | None = None
    ) -> ReserveAnswer:
        if part is None:
            part = made_part(self.context.new_id())
        else:
            domain.check_id("client_part", part)
        return self._grant_part(quantity, part, slots, expires_at)

    def _grant_part(
        self, quantity: int, part: str, slots: Slots, expires_at: datetime | None, confirmed: bool = False
    ) -> ReserveAnswer:
        pool_id = self.entity_id
        state = self.state
        context = self.context
        now = None
        # Most grants do not need the time as a datetime, which is slow to build.
        if part in state.reservations or state.closes_at is not None:
            now = context.now
        event = domain.reserve(
            state,
            part,
            quantity,
            forget_before_us=self._forget_before_us(context.now_us),
            reservations_max=self.settings.reservations_max,
            expires_at=expires_at,
            now=now,
            slots=slots,
        )
        if confirmed and event is not None:
            event = replace(event, confirmed=True)
        self._record(event)
        if event is not None and expires_at is not None:
            # The reminder is committed with the event, so no crash leaves a hold that never expires.
            self.remind(part, self.expire(part), at=expires_at)
        first = state.reservations[part]
        first_expiry: str | UnsetType = UNSET
        if first.hold is not None and not confirmed:
            first_expiry = time_text(state.first_ends.get(part, first.hold.expires_at))
        first_slots = first.first_slots or first.slots or UNSET
        return ReserveAnswer(
            full_id(pool_id, part), pool_id, quantity, first.remaining, first.version, first_expiry, first_slots
        )

    def _release(
        self, part: str, quantity: int | None, moved_to: str | None = None, *, only_unconfirmed: bool = False
    ) -> ReleaseAnswer:
        pool_id = self.entity_id
        state = self.state
        now_us = self.context.now_us
        event = domain.release(
            state,
            pool_id,
            part,
            quantity,
            now_us=now_us,
            forget_before_us=self._forget_before_us(now_us),
            only_unconfirmed=only_unconfirmed,
        )
        known = state.reservations[part]
        released = 0
        if event is not None:
            released = event.quantity
            if released == known.held and known.expires_at is not None:
                self.forget(part)
            self.emit(replace(event, moved_to=moved_to))
        successor = state.moved.get(part, UNSET)
        remaining = state.remaining_in(known.slots)
        return ReleaseAnswer(full_id(pool_id, part), pool_id, released, known.held, remaining, state.version, successor)

    def _record(self, event: PoolEvent | None) -> None:
        if event is not None:
            self.emit(event)

    def _plan(self) -> Plan | None:
        text = self.context.metadata.get("move")
        if text is None:
            return None
        return msgspec.json.decode(text, type=Plan)

    def _forget_before_us(self, now_us: int) -> int:
        return now_us - int(self.settings.released_memory_s * 1_000_000)


def describe(pool_id: str, state: PoolState, now: datetime | None = None) -> PoolDescription:
    """Describe a present or past state. Raises ``PoolNotFound`` if the pool did not exist."""
    domain.check_exists(state)
    return PoolDescription(
        pool_id=pool_id,
        capacity=state.capacity,
        reserved=state.reserved,
        remaining=state.remaining,
        version=state.version,
        region=state.region,
        starts_at=state.starts_at,
        ends_at=state.ends_at,
        labels=state.labels,
        closed=domain.is_closed(state, now) or UNSET,
        closes_at=state.closes_at or UNSET,
        slots=_describe_slots(state, state.slot_capacity) if state.has_slots else UNSET,
    )


def _describe_slots(state: PoolState, slots: Iterable[str]) -> dict[str, SlotAnswer]:
    return {
        slot: SlotAnswer(state.slot_capacity[slot], state.slot_reserved.get(slot, 0), state.slot_remaining[slot])
        for slot in slots
        if slot in state.slot_capacity
    }
