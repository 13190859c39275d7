"""The bodies of requests. An unknown member or a value outside the contract is an error.

An absent member is ``UNSET`` (or its default). A null removes an attribute of a pool. It counts as absent for a filter
and for a client's ``reservation_id``, and is refused where absence would do more, as for the quantity of a release.
"""

import math
from codecs import BOM_UTF8
from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from hashlib import sha256
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from actorkit.problems import Problem
from examples.capacity_service.domain import (
    CAPACITY_MAX,
    HOLD_MAX_S,
    LABELS_MAX,
    QUANTITY_MAX,
    SLOTS_TAKEN_MAX,
    TEXT_MAX_CHARS,
    PoolChange,
)
from examples.capacity_service.http.times import TIME_MAX_CHARS, TIME_PATTERN, TIME_WORDS, parse_time, restore_plus
from examples.capacity_service.ids import (
    ID_PATTERN,
    ID_WORDS,
    RESERVATION_PATTERN,
    RESERVATION_WORDS,
)
from examples.capacity_service.views import Filter

ITEMS_MAX: Final = 64
"""The most items of an all-or-nothing request. Each is one call, and a transaction takes this many calls."""
POOLS_PER_PAGE: Final = 1_000
KEY_MAX_CHARS: Final = 255
_PLAIN_KEY_MAX_CHARS: Final = 128

Id = Annotated[str, Meta(pattern=ID_PATTERN, min_length=1, max_length=128)]
ReservationId = Annotated[str, Meta(pattern=RESERVATION_PATTERN, min_length=3, max_length=258)]
Time = Annotated[str, Meta(pattern=TIME_PATTERN, max_length=TIME_MAX_CHARS, extra_json_schema={"format": "date-time"})]
Text = Annotated[str, Meta(min_length=1, max_length=TEXT_MAX_CHARS)]
Capacity = Annotated[int, Meta(ge=0, le=CAPACITY_MAX)]
Quantity = Annotated[int, Meta(ge=1, le=QUANTITY_MAX)]
Labels = Annotated[dict[Id, Text], Meta(max_length=LABELS_MAX)]
SlotIds = Annotated[
    tuple[Id, ...], Meta(min_length=1, max_length=SLOTS_TAKEN_MAX, extra_json_schema={"uniqueItems": True})
]
Limit = Annotated[int, Meta(ge=1, le=10_000)]
HoldSeconds = Annotated[int, Meta(ge=1, le=HOLD_MAX_S)]
AddedCapacity = Annotated[int, Meta(ge=-CAPACITY_MAX, le=CAPACITY_MAX)]
IfVersion = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Cursor = Annotated[str, Meta(min_length=1, max_length=1024)]
MinRemaining = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]

_WORDS: Final = {ID_PATTERN: ID_WORDS, RESERVATION_PATTERN: RESERVATION_WORDS, TIME_PATTERN: TIME_WORDS}
"""The words that replace each pattern in error messages."""


class PoolRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Creates a pool, or changes the given fields of an existing one. A null value removes an attribute."""

    pool_id: Id
    capacity: Capacity | UnsetType = UNSET
    region: Text | UnsetType | None = UNSET
    starts_at: Time | UnsetType | None = UNSET
    ends_at: Time | UnsetType | None = UNSET
    labels: Labels | UnsetType | None = UNSET
    add_capacity: AddedCapacity | UnsetType = UNSET
    if_version: IfVersion | UnsetType = UNSET
    closed: bool | UnsetType = UNSET
    closes_at: Time | UnsetType | None = UNSET
    slots: dict[Id, Capacity | None] | UnsetType = UNSET

    def __post_init__(self) -> None:
        if self.capacity is not UNSET and self.add_capacity is not UNSET:
            raise ValueError("give capacity or add_capacity, not both")
        _time("closes_at", self.closes_at)
        starts_at, ends_at = _time("starts_at", self.starts_at), _time("ends_at", self.ends_at)
        if isinstance(starts_at, datetime) and isinstance(ends_at, datetime) and not starts_at < ends_at:
            raise ValueError("starts_at must be before ends_at")

    def change(self) -> PoolChange:
        return PoolChange(
            capacity=self.capacity,
            region=self.region,
            starts_at=_time("starts_at", self.starts_at),
            ends_at=_time("ends_at", self.ends_at),
            labels=self.labels or {} if self.labels is not UNSET else UNSET,
            closes_at=_time("closes_at", self.closes_at),
            slots=self.slots,
        )


class ReserveRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Reserves units of a pool. With `hold_s`, they are free again after that time unless they are confirmed."""

    pool_id: Id
    quantity: Quantity = 1
    reservation_id: Id | UnsetType | None = UNSET
    hold_s: HoldSeconds | UnsetType = UNSET
    slots: SlotIds | UnsetType = UNSET

    def arguments(self) -> tuple[int, str | None]:
        """The required arguments of ``Pool.reserve``."""
        return self.quantity, or_none(self.reservation_id)


class _AboutReservation(Struct, frozen=True, forbid_unknown_fields=True):
    reservation_id: ReservationId

    def split(self) -> tuple[str, str]:
        """Return the pool's id and the reservation's part."""
        pool_id, _, part = self.reservation_id.partition("~")
        return pool_id, part

    @property
    def pool_id(self) -> str:
        return self.split()[0]

    @property
    def part(self) -> str:
        return self.split()[1]


class ReleaseRequest(_AboutReservation, frozen=True):
    """Releases units of a reservation. Without a quantity, it releases all that remain."""

    quantity: Quantity | UnsetType = UNSET
    only_unconfirmed: bool = False

    def arguments(self) -> tuple[str, int | None]:
        """The required arguments of ``Pool.release``."""
        return self.part, or_none(self.quantity)


class ConfirmRequest(_AboutReservation, frozen=True):
    """Confirms a hold, so that it no longer expires. Confirming twice is no error."""


class ChangeRequest(_AboutReservation, frozen=True):
    """Gives a reservation another quantity, pool or slots, or a hold another end. A rejection changes nothing."""

    quantity: Quantity | UnsetType = UNSET
    to_pool_id: Id | UnsetType = msgspec.field(default=UNSET, name="pool_id")
    hold_s: HoldSeconds | UnsetType = UNSET
    slots: SlotIds | UnsetType = UNSET

    def __post_init__(self) -> None:
        if self.quantity is UNSET and self.to_pool_id is UNSET and self.hold_s is UNSET and self.slots is UNSET:
            raise ValueError("give at least one of quantity, pool_id, slots and hold_s")


class ConfirmAllRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Confirms several holds, all or nothing."""

    confirmations: Annotated[list[ConfirmRequest], Meta(min_length=1, max_length=ITEMS_MAX)]


class ReserveAllRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Reserves units of several pools, all or nothing. A pool without slots may appear once."""

    reservations: Annotated[list[ReserveRequest], Meta(min_length=1, max_length=ITEMS_MAX)]

    def __post_init__(self) -> None:
        items = self.reservations
        for pool_id, times in Counter(each.pool_id for each in items if not each.slots).items():
            if times > 1:
                raise ValueError(f"pool {pool_id} appears {times} times: name it once, with the total quantity")
        # The second item would count as a retry of the first.
        ids = Counter((each.pool_id, each.reservation_id) for each in items if each.reservation_id)
        for (pool_id, id), times in ids.items():
            if times > 1:
                raise ValueError(f"the reservation_id {id} appears {times} times in pool {pool_id}: give each its own")


class ReleaseAllRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Releases units of several reservations, all or nothing."""

    releases: Annotated[list[ReleaseRequest], Meta(min_length=1, max_length=ITEMS_MAX)]


class AvailabilityRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Lists the open pools that match all given filters, a page at a time."""

    pool_ids: list[Id] | UnsetType | None = UNSET
    region: Text | UnsetType | None = UNSET
    starts_before: Time | UnsetType | None = UNSET
    ends_after: Time | UnsetType | None = UNSET
    labels: Labels | UnsetType | None = UNSET
    min_remaining: MinRemaining | None = 0
    limit: Limit | None = POOLS_PER_PAGE
    cursor: Cursor | UnsetType | None = UNSET
    slots: SlotIds | UnsetType | None = UNSET

    def __post_init__(self) -> None:
        _time("starts_before", self.starts_before)
        _time("ends_after", self.ends_after)
        if self.slots and len(set(self.slots)) < len(self.slots):
            raise ValueError("a slot is named twice: name it once")

    def filter(self) -> Filter:
        starts_before = None
        if isinstance(self.starts_before, str):
            starts_before = parse_time(self.starts_before)
        ends_after = None
        if isinstance(self.ends_after, str):
            ends_after = parse_time(self.ends_after)
        return Filter(
            pool_ids=frozenset(self.pool_ids) if isinstance(self.pool_ids, list) else None,
            region=or_none(self.region),
            starts_before=starts_before,
            ends_after=ends_after,
            labels=tuple((or_none(self.labels) or {}).items()),
            min_remaining=self.min_remaining or 0,
            slots=self.slots or (),
        )


class ListRequest(Struct, frozen=True):
    """Lists the reservations of a pool, oldest first."""

    status: Literal["held", "released", "expired"] | UnsetType = UNSET
    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100
    cursor: str = ""


class Body[T]:
    """Decodes one kind of body."""

    def __init__(self, type: type[T]) -> None:
        self._decode_exact = msgspec.json.Decoder(type).decode

    def decode(self, body: bytes) -> T:
        """Raises ``Problem`` that says what is wrong, and where."""
        try:
            return self._decode(body.removeprefix(BOM_UTF8).decode())
        except UnicodeDecodeError:
            raise Problem(400, "invalid-request", "The body is not UTF-8.") from None
        except (msgspec.MsgspecError, RecursionError) as error:
            raise _invalid("body", error) from None

    def _decode(self, text: str) -> T:
        try:
            return self._decode_exact(text)
        except msgspec.ValidationError:
            return self._decode_exact(msgspec.json.encode(_decode_with_whole_numbers(text)))


def _number(text: str) -> int | float:
    """Read ``9.0`` as 9. From 2**53 on, a float may not be the number that the client wrote."""
    number = float(text)
    if number.is_integer() and abs(number) < 2**53:
        return int(number)
    if math.isinf(number):
        raise ValueError("a number is too large")  # JSON has no infinity, so it would become null.
    return number


_decode_with_whole_numbers: Final = msgspec.json.Decoder(float_hook=_number).decode


def scoped_key(call: str, key: str) -> str:
    """Scope an idempotency key to its call. A long one is hashed, because actorkit takes only 256 characters."""
    if len(key) > _PLAIN_KEY_MAX_CHARS:
        return f"{call}#{sha256(key.encode()).hexdigest()}"
    return f"{call}:{key}"


def parse_query(query: Mapping[str, str]) -> AvailabilityRequest:
    """Read the filters of a stream. Lists are repeated or separated by commas, and ``labels`` is JSON."""
    asked: dict[str, Any] = {name: query[name] for name in AvailabilityRequest.__struct_fields__ if name in query}
    asked.pop("cursor", None)  # A stream has no pages.
    for listed in asked.keys() & {"pool_ids", "slots"}:
        asked[listed] = [id for name, ids in query.items() if name == listed for id in ids.split(",")]
    for name in asked.keys() & {"starts_before", "ends_after"}:
        asked[name] = restore_plus(asked[name])
    try:
        if "labels" in asked:
            asked["labels"] = msgspec.json.decode(asked["labels"])
    except msgspec.MsgspecError, UnicodeEncodeError, RecursionError:
        raise Problem(
            400, "invalid-request", 'labels must be a JSON object of strings, such as {"kind":"large"}.'
        ) from None
    try:
        return msgspec.convert(asked, AvailabilityRequest, strict=False)
    except msgspec.MsgspecError as error:
        raise _invalid("query", error) from None


def parse_list_query(query: Mapping[str, str]) -> ListRequest:
    """Read the parameters of a list of reservations. An empty ``cursor`` stands for the first page."""
    try:
        return msgspec.convert(dict(query), ListRequest, strict=False)
    except msgspec.MsgspecError as error:
        raise _invalid("query", error) from None


def or_none[T](value: T | UnsetType) -> T | None:
    """Return a member's value, or ``None`` if it is absent."""
    if isinstance(value, UnsetType):
        return None
    return value


def invalid_cursor() -> Problem:
    return Problem(400, "invalid-request", "The cursor is invalid. Send the `next` of an earlier answer.")


def _invalid(what: str, error: Exception) -> Problem:
    why = str(error)
    for pattern, words in _WORDS.items():
        why = why.replace(f"`str` matching regex {pattern!r}", words)
    return Problem(400, "invalid-request", f"The {what} is invalid: {why}")


def _time(name: str, text: str | UnsetType | None) -> datetime | UnsetType | None:
    if not isinstance(text, str):
        return text
    try:
        return parse_time(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
