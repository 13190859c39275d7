"""The invariants of pools, checked against the clients' answers and the journal.

- A: no reservation was granted beyond a pool's or slot's capacity, in a closed pool, or from ``closes_at`` on.
- B: every acknowledged reservation is there exactly once.
- C: every acknowledged release is effective.
- D: what remains is the capacity less what is held, and never negative, in every answer.
- slots: an event names the slots that it changes, and has the right sums.
- P24: of a request for several pools, every reservation was granted or none.
- holds: a hold is confirmed or extended before its ``expires_at``, or freed after it, and never both.
- moves: the successor of a moved reservation was granted, and has no other predecessor.
- list: a pool's pages have its reservations once each, oldest first.

Both sides are plain data: a recorded history, and the pools' events as any reader of the journal finds them.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec

from actorkit.journal.protocols import Recorded
from actorkit.testing.checkers import History, Operation, Outcome, Violation

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_GRANTING = ("reserve", "hold", "arrive")


class PoolFacts(msgspec.Struct):
    """The sum of a pool's events, and the effect of each."""

    capacity: int = 0
    reserved: int = 0
    quantities: dict[str, int] = {}
    """The granted quantity of each reservation."""
    held: dict[str, int] = {}
    grants: dict[int, tuple[str, int]] = {}
    """The reservation and its quantity, by the version of the event."""
    releases: dict[int, tuple[str, int]] = {}
    remaining: list[int] = msgspec.field(default_factory=lambda: [0])
    """The remaining units after each event."""
    closed: bool = False
    times: dict[int, datetime] = {}
    """The time of each event, by its version."""
    expires_at: dict[str, datetime] = {}
    """The latest expiry time of each hold, even if it has ended or was confirmed."""
    confirmed: set[str] = set()
    expired: dict[int, tuple[str, int]] = {}
    """The hold and its freed units, by the version of the event."""
    moves: dict[int, str] = {}
    """The full id of a moved reservation's successor, by the version of the event."""
    first_expires_at: dict[str, datetime] = {}
    extensions: dict[int, datetime] = {}
    """The new end of a hold, by the version of the event."""
    closes_at: datetime | None = None
    closings: dict[int, datetime] = {}
    """The ``closes_at`` that had passed, by the version of each event that has closed the pool after one."""
    slot_capacity: dict[str, int] | None = None
    """The slots that are on sale, if the pool has slots."""
    slot_reserved: dict[str, int] = {}
    slots: dict[str, dict[int, list[str]]] = {}
    """The slots of each reservation, by the version of the event that gave them."""
    slots_remaining: list[dict[str, int]] = msgspec.field(default_factory=lambda: [{}])
    """The remaining units of each slot after each event."""

    def slots_of(self, part: str, version: int) -> list[str]:
        given = self.slots.get(part, {})
        return given.get(max((each for each in given if each <= version), default=0), [])

    def can_expire(self, part: str) -> bool:
        return part in self.expires_at and part not in self.confirmed and self.held[part] > 0


def pools_of(records: Iterable[Recorded]) -> tuple[dict[str, PoolFacts], list[Violation]]:
    """Return the pools by stream, and the violations in their events. Each stream's records must be in order."""
    pools: dict[str, PoolFacts] = {}
    violations: list[Violation] = []
    for record in records:
        if record.sequence and record.stream.startswith("pool/"):
            pool = pools.setdefault(record.stream, PoolFacts())
            event: dict[str, Any] = msgspec.msgpack.decode(record.payload)
            held_before = pool.held.get(event.get("part", ""), 0)
            violations += _take(pool, record, event)
            if record.type == "pool-created-with-slots":
                pool.slot_capacity = {}
            if pool.slot_capacity is None:
                pool.remaining.append(max(0, pool.capacity - pool.reserved))
            else:
                violations += _take_slots(pool, record, event, held_before)
    return pools, violations


def _take_slots(pool: PoolFacts, record: Recorded, event: dict[str, Any], held_before: int) -> Iterator[Violation]:
    """Follow an event that ``_take`` has taken, slot by slot."""
    capacities = pool.slot_capacity
    assert capacities is not None
    where = f"event {record.sequence}"
    differences: Counter[str] = Counter()
    if "part" in event:
        part = event["part"]
        before = pool.slots_of(part, record.sequence)
        if record.type in ("reserved", "held", "resized") and "slots" in event:
            pool.slots.setdefault(part, {})[record.sequence] = event["slots"]
        elif record.type not in ("confirmed", "resized") and event.get("slots") != before:
            yield Violation("slots", record.stream, f"{where} names {event.get('slots')}, but {part} has {before}")
        differences.update(dict.fromkeys(pool.slots_of(part, record.sequence), pool.held.get(part, 0)))
        differences.subtract(dict.fromkeys(before, held_before))
    else:
        for slot, capacity in event.get("slots", {}).items():
            capacities[slot] = capacity
            if capacity is None:
                del capacities[slot]
    for slot, units in differences.items():
        reserved = pool.slot_reserved.get(slot, 0) + units
        pool.slot_reserved[slot] = reserved
        if units > 0 and reserved > capacities.get(slot, 0):
            what = f"{where} grants {units} in {slot}, so that {reserved} are reserved of {capacities.get(slot)}"
            yield Violation("A", record.stream, what)
    if any(units > 0 for units in differences.values()):
        yield from _check_open(pool, record, f"{where} grants units")
    units = sum(differences[slot] for slot in capacities)
    sums = {
        "capacity": sum(capacities.values()),
        "reserved": sum(pool.slot_reserved.get(slot, 0) for slot in capacities),
        "units": units if record.type == "resized" else -units,
        "differences": {slot: units for slot, units in differences.items() if units},
    }
    for name, right in sums.items():
        if event.get(name, right) != right:
            yield Violation("slots", record.stream, f"{where} has the {name} {event[name]}, not {right}")
    remaining = {slot: max(0, each - pool.slot_reserved.get(slot, 0)) for slot, each in capacities.items()}
    pool.slots_remaining.append(remaining)
    pool.remaining.append(sum(remaining.values()))


def _take(pool: PoolFacts, record: Recorded, event: dict[str, Any]) -> Iterator[Violation]:
    part, quantity = event.get("part", ""), event.get("quantity", 0)
    where = f"event {record.sequence}"
    now = _EPOCH + timedelta(microseconds=record.time_us)
    pool.times[record.sequence] = now
    if record.type in ("confirmed", "resized") and pool.can_expire(part) and now >= pool.expires_at[part]:
        yield Violation("holds", record.stream, f"{where} has {record.type} {part} after its expiry time")
    if record.type in ("confirmed", "expired") and not pool.can_expire(part):
        yield Violation("holds", record.stream, f"{where} has {record.type} {part}, which is no unconfirmed hold")
    if record.type == "pool-closed" and pool.closes_at is not None and pool.closes_at <= now:
        pool.closings[record.sequence] = pool.closes_at
    if "closes_at" in event or record.type == "pool-opened":
        pool.closes_at = msgspec.convert(event.get("closes_at"), datetime | None)
    match record.type:
        case "pool-created" | "pool-changed":
            pool.capacity = event.get("capacity", pool.capacity)
        case "pool-created-with-slots":
            pool.closed = event.get("closed", False)
        case "pool-closed" | "pool-opened":
            pool.capacity = event.get("capacity", pool.capacity)
            pool.closed = record.type == "pool-closed"
        case "reserved" | "held":
            if pool.held.get(part):
                yield Violation("B", record.stream, f"{where} grants {part} again, which is held already")
            pool.quantities[part] = quantity
            pool.grants[record.sequence] = part, quantity
            # The id of a forgotten reservation can be used again.
            pool.confirmed.discard(part)
            pool.expires_at.pop(part, None)
            pool.first_expires_at.pop(part, None)
            if record.type == "held":
                pool.expires_at[part] = msgspec.convert(event["expires_at"], datetime)
                pool.first_expires_at[part] = pool.expires_at[part]
            yield from _add_units(pool, record, part, quantity)
        case "resized":
            if not pool.held.get(part):
                yield Violation("B", record.stream, f"{where} resizes {part}, which holds nothing")
            if "expires_at" in event:
                if not pool.can_expire(part):
                    yield Violation("holds", record.stream, f"{where} extends {part}, which is no unconfirmed hold")
                pool.expires_at[part] = msgspec.convert(event["expires_at"], datetime)
                pool.extensions[record.sequence] = pool.expires_at[part]
            yield from _add_units(pool, record, part, event["difference"])
        case "confirmed":
            pool.confirmed.add(part)
        case "expired":
            if now < pool.expires_at.get(part, now):
                yield Violation("holds", record.stream, f"{where} frees {part} before its expiry time")
            if quantity != pool.held.get(part):
                what = f"{where} frees {quantity} of {part}, which holds {pool.held.get(part)}"
                yield Violation("holds", record.stream, what)
            pool.expired[record.sequence] = part, quantity
            yield from _add_units(pool, record, part, -quantity)
        case "released":
            held = pool.held.get(part, 0)
            if quantity > held:
                yield Violation("C", record.stream, f"{where} releases {quantity} of {part}, which holds {held}")
            pool.reserved -= quantity
            pool.held[part] = held - quantity
            pool.releases[record.sequence] = part, quantity
            if event.get("moved_to") is not None:
                pool.moves[record.sequence] = event["moved_to"]
                if pool.held[part]:
                    yield Violation("moves", record.stream, f"{where} moves {part}, which still holds units")
        case other:
            yield Violation("F", record.stream, f"{where} is of the unknown type {other!r}")


def _add_units(pool: PoolFacts, record: Recorded, part: str, units: int) -> Iterator[Violation]:
    pool.reserved += units
    pool.held[part] = pool.held.get(part, 0) + units
    grant = f"event {record.sequence} grants {units}"
    if units <= 0 or pool.slot_capacity is not None:
        return
    if pool.reserved > pool.capacity:
        what = f"{grant}, so that {pool.reserved} are reserved of a capacity of {pool.capacity}"
        yield Violation("A", record.stream, what)
    yield from _check_open(pool, record, grant)


def _check_open(pool: PoolFacts, record: Recorded, grant: str) -> Iterator[Violation]:
    if pool.closed:
        yield Violation("A", record.stream, f"{grant} in a closed pool")
    elif pool.closes_at is not None and pool.closes_at <= pool.times[record.sequence]:
        yield Violation("A", record.stream, f"{grant} after the pool's closing time")


def check_holds_ended(pools: Mapping[str, PoolFacts], *, within_s: float = float("inf")) -> list[Violation]:
    """Check that no hold is left, and that each expired one was freed at most ``within_s`` after its expiry time.

    The same limit applies to a pool that closes by itself.
    """
    violations: list[Violation] = []
    for stream, pool in pools.items():
        for part in filter(pool.can_expire, pool.expires_at):
            what = f"{part} is still held after {pool.expires_at[part]}"
            violations.append(Violation("holds", stream, what))
        for version, (part, _) in pool.expired.items():
            freed_at = pool.times[version]
            late_s = (freed_at - pool.expires_at.get(part, freed_at)).total_seconds()
            if late_s > within_s:
                violations.append(Violation("holds", stream, f"{part} was freed {late_s:.1f} s late"))
        for version, closes_at in pool.closings.items():
            late_s = (pool.times[version] - closes_at).total_seconds()
            if late_s > within_s:
                violations.append(Violation("A", stream, f"the pool was closed {late_s:.1f} s late"))
    return violations


def check_listed(stream: str, pool: PoolFacts, listed: Sequence[str], version: int) -> list[Violation]:
    """Check the parts on all pages of a pool that had ``version`` before the first, and that has forgotten nothing."""
    granted = [part for part, _ in pool.grants.values()]
    required = sum(1 for each in pool.grants if each <= version)
    if len(listed) >= required and list(listed) == granted[: len(listed)]:
        return []
    return [Violation("list", stream, f"the pages have {list(listed)}, not {granted[:required]}")]


def check_moves(pools: Mapping[str, PoolFacts]) -> list[Violation]:
    """Check the successors of moved reservations. Read the journal as for ``check_all_or_nothing``."""
    violations: list[Violation] = []
    named: set[str] = set()
    for stream, pool in pools.items():
        for version, successor in pool.moves.items():
            pool_id, _, part = successor.partition("~")
            what = f"event {version} names the successor {successor}"
            if part not in pools.get(f"pool/{pool_id}", PoolFacts()).quantities:
                violations.append(Violation("moves", stream, f"{what}, which was never granted"))
            if successor in named:
                violations.append(Violation("moves", stream, f"{what}, which has another predecessor"))
            named.add(successor)
    return violations


def expiries(history: History, pools: Mapping[str, PoolFacts]) -> list[Operation]:
    """Return the journal's expiries and closings as operations, which ``PoolModel`` needs besides the clients' own.

    The journal's clock is not the clients'. So each operation lasts from the first request for its hold to the end of
    the history, and its version fixes its place.
    """
    first_attempts_us: dict[object, int] = {}
    requested_us: dict[str, int] = {}
    end_us = 0
    for operation in history.operations:
        end_us = max(end_us, operation.completed_us or operation.invoked_us)
        began_us = first_attempts_us.setdefault(operation.key or operation.number, operation.invoked_us)
        for call in operation.calls:
            if call.name == "hold" and call.arguments[1] is not None:
                requested_us.setdefault(f"{call.entity}~{call.arguments[1]}", began_us)
            elif call.name in _GRANTING and call.outcome is Outcome.REPLIED:
                requested_us.setdefault(f"pool/{call.value['reservation_id']}", began_us)
    found: list[Operation] = []
    for stream, pool in pools.items():
        for version, (part, freed) in pool.expired.items():
            expiry = Operation(
                number=len(history.operations) + len(found) + 1,
                client="reminder",
                entity=stream,
                name="expire",
                arguments=(part,),
                invoked_us=requested_us.get(f"{stream}~{part}", 0),
                completed_us=end_us + 1,
                outcome=Outcome.REPLIED,
                value={"freed": freed, "version": version},
            )
            found.append(expiry)
        for version in pool.closings:
            closing = Operation(
                number=len(history.operations) + len(found) + 1,
                client="reminder",
                entity=stream,
                name="close",
                arguments=(version,),
                invoked_us=0,
                completed_us=end_us + 1,
                outcome=Outcome.REPLIED,
                value={},
            )
            found.append(closing)
    return found


def check_pools(history: History | Iterable[Operation], pools: Mapping[str, PoolFacts]) -> list[Violation]:
    """Check the answers in the history against the pools in the journal, which ``pools_of`` returns."""
    recorded = history.operations if isinstance(history, History) else list(history)
    operations = [call for operation in recorded for call in operation.calls]
    violations: list[Violation] = []
    in_orders = {operation.number for operation in recorded if operation.is_transaction}
    executed: set[tuple[str, str]] = set()
    for operation in operations:
        if not operation.entity.startswith("pool/"):
            continue
        pool = pools.get(operation.entity, PoolFacts())
        if operation.outcome is Outcome.REPLIED:
            violations += _check_reply(operation, pool, operation.number in in_orders)
        if operation.code == "reservation-expired" and operation.arguments[0] in pool.confirmed:
            what = f"operation {operation.number} found {operation.arguments[0]} expired, and yet it is confirmed"
            violations.append(Violation("holds", operation.entity, what))
        if operation.name in ("reserve", "hold") and operation.outcome in (Outcome.REPLIED, Outcome.UNKNOWN):
            executed.add((operation.entity, operation.arguments[1] or ""))
    for operation in operations:
        part = operation.arguments[1] if operation.name in ("reserve", "hold") else None
        if (
            operation.outcome is Outcome.NOT_EXECUTED
            and part is not None
            and (operation.entity, part) not in executed
            and part in pools.get(operation.entity, PoolFacts()).quantities
        ):
            what = f"operation {operation.number} was not executed, and yet reservation {part} is there"
            violations.append(Violation("B", operation.entity, what))
    return violations


def check_all_or_nothing(requests: Mapping[str, Collection[str]], pools: Mapping[str, PoolFacts]) -> list[Violation]:
    """P24: ``requests`` has the pool ids of each request to ``reserve-all``, by the reservation id that it gave to all.

    Read the journal while nothing is written and every shard has an owner. Until then a log may lack its part.
    """
    violations: list[Violation] = []
    for part, pool_ids in requests.items():
        lacking = [id for id in pool_ids if part not in pools.get(f"pool/{id}", PoolFacts()).quantities]
        if 0 < len(lacking) < len(pool_ids):
            what = f"reservation {part} is missing, but {len(pool_ids) - len(lacking)} other pools have granted it"
            violations += [Violation("P24", f"pool/{id}", what) for id in lacking]
    return violations


def _check_reply(operation: Operation, pool: PoolFacts, is_in_order: bool) -> Iterator[Violation]:
    reply: dict[str, Any] = operation.value
    version: int | None = reply.get("version")
    # The answer to a move describes the pool of arrival.
    if version is None or operation.name in ("depart", "confirm"):
        return
    subject, who = operation.entity, f"operation {operation.number} ({operation.name})"
    last = len(pool.remaining) - 1
    if version > last:
        yield Violation("I", subject, f"{who} was answered from version {version}, the journal ends with {last}")
        return
    part = str(reply.get("reservation_id", "")).partition("~")[2]
    remaining = pool.remaining[version]
    if part and pool.slot_capacity is not None:
        slots = pool.slots_of(part, version)
        remaining = min((each for slot, each in pool.slots_remaining[version].items() if slot in slots), default=0)
        if operation.name != "release" and reply.get("slots") != slots:
            yield Violation("slots", subject, f"{who} says that {part} has {reply.get('slots')}, not {slots}")
    if reply["remaining"] != remaining:
        yield Violation(
            "D", subject, f"{who} says that {reply['remaining']} remain in version {version}, not {remaining}"
        )
    if operation.name in _GRANTING and pool.grants.get(version) != (part, reply["quantity"]):
        there = pool.grants.get(version) or "no reservation"
        what = f"{who} granted {reply['quantity']} as {part}, but event {version} is {there}"
        yield Violation("B", subject, what)
    elif operation.name in _GRANTING:
        answered = msgspec.convert(reply.get("expires_at"), datetime | None)
        right = pool.first_expires_at.get(part)
        # A client's own id may be repeated with another ``hold_s``, and then gets the first answer.
        if answered == right and operation.name == "hold" and operation.arguments[1] is None:
            length = timedelta(seconds=operation.arguments[2])
            right = pool.times[version] + length
            # The holds of one order count from its arrival, by the clock of the node that got it.
            if is_in_order and answered and abs(answered - right) <= min(length / 2, timedelta(seconds=10)):
                right = answered
        if answered != right:
            yield Violation("holds", subject, f"{who} says that {part} expires at {answered}, not {right}")
    elif operation.name == "resize" and any(operation.arguments[2:3]) and version in pool.extensions:
        answered = msgspec.convert(reply.get("expires_at"), datetime | None)
        right = pool.times[version] + timedelta(seconds=operation.arguments[2])
        if answered != right or pool.extensions[version] != right:
            yield Violation("holds", subject, f"{who} says that {part} expires at {answered}, not {right}")
    elif operation.name == "release" and reply["released"]:
        there = pool.releases.get(version) or "no release"
        if there != (part, reply["released"]):
            what = f"{who} released {reply['released']} of {part}, but event {version} is {there}"
            yield Violation("C", subject, what)
