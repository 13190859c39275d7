"""The bodies of 200 answers. The entity replies with most of them, so that they go to the client as they are."""

import math
from datetime import datetime
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from examples.capacity_service.ids import ID_PATTERN, RESERVATION_PATTERN

UNKNOWN_AGE_MS: Final = 2**31 - 1
"""Almost 25 days. Null, 0 or -1 would pass a client's test for freshness, and a larger number may overflow."""

# Requests are matched against these patterns. Matching each reply again would only cost time.
PoolId = Annotated[str, Meta(extra_json_schema={"pattern": ID_PATTERN})]
ReservationId = Annotated[str, Meta(extra_json_schema={"pattern": RESERVATION_PATTERN})]
Count = Annotated[int, Meta(ge=0)]
Quantity = Annotated[int, Meta(ge=1, le=1_000_000)]
Version = Annotated[int, Meta(ge=1)]
Status = Literal["held", "unconfirmed", "released", "expired"]


def time_text(time: datetime | None) -> str | UnsetType:
    if time is None:
        return UNSET
    return time.isoformat().replace("+00:00", "Z")


class SlotAnswer(Struct, frozen=True, gc=False):
    """A slot of a pool. `reserved` may exceed `capacity`, because a slot can shrink."""

    capacity: Count
    reserved: Count
    remaining: Count


class SlotView(Struct, frozen=True, gc=False):
    """A slot that an availability query has asked for."""

    capacity: Count
    remaining: Count


class PoolAnswer(Struct, frozen=True, gc=False):
    """The pool after a write. `reserved` may exceed `capacity`, because a pool can shrink.

    Only a closed pool has `closed`. `slots` has the slots that the request has named, and that are on sale.
    """

    pool_id: PoolId
    capacity: Count
    reserved: Count
    remaining: Count
    version: Version
    closed: bool | UnsetType = UNSET
    slots: dict[str, SlotAnswer] | UnsetType = UNSET


class PoolDescription(Struct, frozen=True):
    """A pool with its attributes. Missing attributes are null. Without labels, `labels` is an empty object.

    Only a closed pool has `closed`, and only a pool with a closing time has `closes_at`.
    In a pool with `slots`, `capacity`, `reserved` and `remaining` are their sums.
    """

    pool_id: PoolId
    capacity: Count
    reserved: Count
    remaining: Count
    version: Version
    region: str | None
    starts_at: datetime | None
    ends_at: datetime | None
    labels: dict[str, str]
    closed: bool | UnsetType = UNSET
    closes_at: datetime | UnsetType = UNSET
    slots: dict[str, SlotAnswer] | UnsetType = UNSET


class PoolView(Struct, frozen=True, gc=False):
    """A pool as availability queries return it. `slots` has the slots that the query has asked for."""

    pool_id: PoolId
    capacity: Count
    remaining: Count
    version: Version
    region: str | None
    starts_at: datetime | None
    ends_at: datetime | None
    labels: dict[str, str]
    slots: dict[str, SlotView] | UnsetType = UNSET


class PoolEntry(Struct, frozen=True, gc=False):
    """A pool's entry in the read model. Only a pool with slots has ``packed_slots``."""

    pool_id: str
    capacity: int
    remaining: int
    version: int
    region: str | None
    starts_at: datetime | None
    ends_at: datetime | None
    labels: dict[str, str]
    packed_slots: bytes | UnsetType = UNSET

    def answer(self, slots: dict[str, SlotView] | UnsetType = UNSET) -> PoolView:
        numbers = self.capacity, self.remaining, self.version
        return PoolView(self.pool_id, *numbers, self.region, self.starts_at, self.ends_at, self.labels, slots)


class ReserveAnswer(Struct, frozen=True, gc=False):
    """A granted or changed reservation. Only a hold has `expires_at`. A retry gets the same response.

    With `slots`, `remaining` is the least that remains in one of them.
    """

    reservation_id: ReservationId
    pool_id: PoolId
    quantity: Quantity
    remaining: Count
    version: Version
    expires_at: str | UnsetType = UNSET
    """RFC 3339. A field of the type ``datetime`` would make every reply slower to check, even where it is unset."""
    slots: tuple[str, ...] | UnsetType = UNSET


class ReleaseAnswer(Struct, frozen=True, gc=False):
    """How much this call has released, and how much of the reservation is held after it.

    With `moved_to`, the reservation has moved to another pool, and nothing was freed. Release that id to cancel it.
    """

    reservation_id: ReservationId
    pool_id: PoolId
    released: Count
    held: Count
    remaining: Count
    version: Version
    moved_to: ReservationId | UnsetType = UNSET


class ReserveAllAnswer(Struct, frozen=True):
    """The granted reservations, in the order of the request. Each one can also be read or released alone."""

    reservations: list[ReserveAnswer]


class ReleaseAllAnswer(Struct, frozen=True):
    """The releases, in the order of the request."""

    releases: list[ReleaseAnswer]


class ReservationAnswer(Struct, frozen=True, gc=False):
    """The current state of a reservation. Only a hold that awaits its confirmation has `expires_at`.

    Only a hold that was confirmed has `confirmed`.
    A reservation that has moved to another pool is `released`, and `moved_to` is the id of its successor.
    """

    reservation_id: ReservationId
    pool_id: PoolId
    quantity: Quantity
    held: Count
    status: Literal["held", "released", "expired"]
    expires_at: datetime | UnsetType = UNSET
    moved_to: ReservationId | UnsetType = UNSET
    confirmed: bool | UnsetType = UNSET
    slots: tuple[str, ...] | UnsetType = UNSET


class ReservationPage(Struct, frozen=True):
    """Reservations of a pool, oldest first. While `truncated` is true, send `next` as the `cursor` of the next page.

    A page can be short or empty although more follow.
    """

    reservations: list[ReservationAnswer]
    truncated: bool
    next: str | UnsetType = UNSET


class ReservationState(Struct, frozen=True, gc=False):
    """The reply of ``Pool.reservation``. Over HTTP, an unconfirmed hold has the status ``held``."""

    reservation_id: ReservationId
    pool_id: PoolId
    quantity: Quantity
    held: Count
    status: Status
    expires_at: datetime | None = None
    moved_to: str | None = None
    confirmed: bool = False
    slots: tuple[str, ...] | UnsetType = UNSET

    def answer(self) -> ReservationAnswer:
        status = self.status
        if status == "unconfirmed":
            status = "held"
        return ReservationAnswer(
            self.reservation_id,
            self.pool_id,
            self.quantity,
            self.held,
            status,
            self.expires_at or UNSET,
            self.moved_to or UNSET,
            self.confirmed or UNSET,
            self.slots,
        )


class Confirmation(Struct, frozen=True, gc=False):
    """The reply of ``Pool.confirm``. The version goes into the consistency token."""

    reservation_id: ReservationId
    pool_id: PoolId
    quantity: Quantity
    held: Count
    version: Version
    confirmed: bool = False
    slots: tuple[str, ...] | UnsetType = UNSET

    def answer(self) -> ReservationAnswer:
        confirmed = self.confirmed or UNSET
        return ReservationAnswer(
            self.reservation_id, self.pool_id, self.quantity, self.held, "held", confirmed=confirmed, slots=self.slots
        )


class ConfirmAllAnswer(Struct, frozen=True):
    """The confirmed reservations, in the order of the request."""

    reservations: list[ReservationAnswer]

    @classmethod
    def of(cls, confirmations: list[Confirmation]) -> ConfirmAllAnswer:
        return cls([each.answer() for each in confirmations])


class AsOf(Struct, frozen=True, gc=False):
    """The time of an availability query, and how stale its data may have been at that time."""

    time: datetime
    oldest_source_ms: Annotated[
        Count, Meta(description=f"An upper bound on the age of the data, or {UNKNOWN_AGE_MS} if no bound is known.")
    ]


def age_ms(age_s: float) -> int:
    """Return ``oldest_source_ms`` for a read model's age, which is infinite while it is unknown."""
    if math.isinf(age_s):
        return UNKNOWN_AGE_MS
    return math.ceil(age_s * 1000)


class AvailabilityAnswer(Struct, frozen=True):
    """The matching pools, ordered by id. If `truncated` is true, send `next` as the `cursor` of the next page."""

    pools: list[PoolView]
    truncated: bool
    as_of: AsOf
    next: str | UnsetType = UNSET
    incomplete: Annotated[bool, Meta(description="True if a pool that cannot be loaded may be missing.")] = False
