"""The bodies of requests. An unknown member or a value outside the contract is an error.

An absent member is ``UNSET`` (or its default), which is not the same as a null: only attributes of pools may be null,
and that removes them.
"""

from __future__ import annotations

from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from typing import Annotated, Any, Final, Generic, TypeVar

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from actorkit.problems import Problem
from examples.capacity_service.domain import (
    CAPACITY_MAX,
    HOLD_MAX_S,
    LABELS_MAX,
    QUANTITY_MAX,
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

__all__ = [
    "ITEMS_MAX",
    "AvailabilityRequest",
    "Body",
    "ChangeRequest",
    "ConfirmAllRequest",
    "ConfirmRequest",
    "PoolRequest",
    "ReleaseAllRequest",
    "ReleaseRequest",
    "ReserveAllRequest",
    "ReserveRequest",
    "or_none",
    "parse_query",
]

T = TypeVar("T")

ITEMS_MAX: Final = 64
"""The most items of an all-or-nothing request. Each is one call, and a transaction takes this many calls."""

Id = Annotated[str, Meta(pattern=ID_PATTERN, min_length=1, max_length=128)]
ReservationId = Annotated[str, Meta(pattern=RESERVATION_PATTERN, min_length=3, max_length=258)]
Time = Annotated[str, Meta(pattern=TIME_PATTERN, max_length=TIME_MAX_CHARS, extra_json_schema={"format": "date-time"})]
Text = Annotated[str, Meta(min_length=1, max_length=TEXT_MAX_CHARS)]
Capacity = Annotated[int, Meta(ge=0, le=CAPACITY_MAX)]
Quantity = Annotated[int, Meta(ge=1, le=QUANTITY_MAX)]
Labels = Annotated[dict[Id, Text], Meta(max_length=LABELS_MAX)]
Limit = Annotated[int, Meta(ge=1, le=10_000)]
HoldSeconds = Annotated[int, Meta(ge=1, le=HOLD_MAX_S)]
AddedCapacity = Annotated[int, Meta(ge=-CAPACITY_MAX, le=CAPACITY_MAX, description="Give this instead of `capacity`.")]
IfVersion = Annotated[int, Meta(ge=0, le=(1 << 63) - 1, description="The pool's version, or 0 if it must be new.")]
Cursor = Annotated[str, Meta(min_length=1, max_length=1024, description="The `next` of the previous page.")]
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

    def __post_init__(self) -> None:
        if self.capacity is not UNSET and self.add_capacity is not UNSET:
            raise ValueError("give capacity or add_capacity, not both")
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
        )


class ReserveRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Reserves units of a pool. With `hold_s`, they are free again after that time unless they are confirmed."""

    pool_id: Id
    quantity: Quantity = 1
    reservation_id: Id | UnsetType = UNSET
    hold_s: HoldSeconds | UnsetType = UNSET

    def arguments(self) -> tuple[int, str | None]:
        """The arguments of ``Pool.reserve``."""
        return self.quantity, None if self.reservation_id is UNSET else self.reservation_id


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

    def arguments(self) -> tuple[str, int | None]:
        """The arguments of ``Pool.release``."""
        return self.part, or_none(self.quantity)


class ConfirmRequest(_AboutReservation, frozen=True):
    """Confirms a hold, so that it no longer expires. Confirming twice is no error."""


class ChangeRequest(_AboutReservation, frozen=True):
    """Gives a reservation another quantity, another pool, or both. After a rejection it is unchanged."""

    quantity: Quantity | UnsetType = UNSET
    to_pool_id: Id | UnsetType = msgspec.field(default=UNSET, name="pool_id")

    def __post_init__(self) -> None:
        if self.quantity is UNSET and self.to_pool_id is UNSET:
            raise ValueError("give quantity, pool_id or both")


class ConfirmAllRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Confirms several holds, all or nothing."""

    confirmations: Annotated[list[ConfirmRequest], Meta(min_length=1, max_length=ITEMS_MAX)]


class ReserveAllRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Reserves units of several pools, all or nothing. Each pool may appear once."""

    reservations: Annotated[list[ReserveRequest], Meta(min_length=1, max_length=ITEMS_MAX)]

    def __post_init__(self) -> None:
        [(pool_id, times)] = Counter(each.pool_id for each in self.reservations).most_common(1)
        if times > 1:
            raise ValueError(f"pool {pool_id} appears {times} times: name it once, with the total quantity")


class ReleaseAllRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Releases units of several reservations, all or nothing."""

    releases: Annotated[list[ReleaseRequest], Meta(min_length=1, max_length=ITEMS_MAX)]


class AvailabilityRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Lists the open pools that match all given filters, a page at a time."""

    pool_ids: list[Id] | UnsetType = UNSET
    region: Text | UnsetType = UNSET
    starts_before: Time | UnsetType = UNSET
    ends_after: Time | UnsetType = UNSET
    labels: Labels | UnsetType = UNSET
    min_remaining: MinRemaining = 0
    limit: Limit = 1000
    cursor: Cursor | UnsetType = UNSET

    def __post_init__(self) -> None:
        _time("starts_before", self.starts_before)
        _time("ends_after", self.ends_after)

    def filter(self) -> Filter:
        return Filter(
            pool_ids=None if self.pool_ids is UNSET else frozenset(self.pool_ids),
            region=None if self.region is UNSET else self.region,
            starts_before=None if self.starts_before is UNSET else parse_time(self.starts_before),
            ends_after=None if self.ends_after is UNSET else parse_time(self.ends_after),
            labels=() if self.labels is UNSET else tuple(self.labels.items()),
            min_remaining=self.min_remaining,
        )


class Body(Generic[T]):
    """Decodes one kind of body."""

    def __init__(self, type: type[T]) -> None:
        self._decode = msgspec.json.Decoder(type).decode

    def decode(self, body: bytes) -> T:
        """Raises ``Problem`` that says what is wrong, and where."""
        try:
            if body.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
                return self._decode(body.decode("utf-16"))
            return self._decode(body.removeprefix(BOM_UTF8))
        except UnicodeDecodeError:
            raise Problem(400, "invalid-request", "The body is not UTF-8.") from None
        except (msgspec.MsgspecError, RecursionError) as error:
            raise _invalid("body", error) from None


def parse_query(query: Mapping[str, str]) -> AvailabilityRequest:
    """Read the filters of a stream. ``pool_ids`` are separated by commas, and ``labels`` is a JSON object."""
    asked: dict[str, Any] = {name: query[name] for name in AvailabilityRequest.__struct_fields__ if name in query}
    asked.pop("cursor", None)  # A stream has no pages.
    if "pool_ids" in asked:
        asked["pool_ids"] = asked["pool_ids"].split(",")
    for name in asked.keys() & {"starts_before", "ends_after"}:
        asked[name] = restore_plus(asked[name])
    try:
        if "labels" in asked:
            asked["labels"] = msgspec.json.decode(asked["labels"])
    except (msgspec.MsgspecError, UnicodeEncodeError, RecursionError):
        raise Problem(
            400, "invalid-request", 'labels must be a JSON object of strings, such as {"kind":"large"}.'
        ) from None
    try:
        return msgspec.convert(asked, AvailabilityRequest, strict=False)
    except msgspec.MsgspecError as error:
        raise _invalid("query", error) from None


def or_none(value: T | UnsetType) -> T | None:
    """Return a member's value, or ``None`` if it is absent."""
    if isinstance(value, UnsetType):
        return None
    return value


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
