"""The events of a pool. They are stored for ever, so a field that comes later is optional."""

from datetime import datetime

from msgspec import UNSET, UnsetType, field

from actorkit import Event, added

Slots = tuple[str, ...]


class PoolCreated(Event, name="pool-created"):
    """The pool exists from now on."""

    capacity: int
    region: str | None = None
    starts_at: datetime | None = None
    ends_at: datetime | None = None
    labels: dict[str, str] = field(default_factory=dict[str, str])
    closes_at: datetime | UnsetType = added(default=UNSET)


class PoolChanged(Event, name="pool-changed", omit_defaults=True):
    """Some members of the pool have new values; ``None`` removes an attribute, an absent member stays."""

    capacity: int | UnsetType = UNSET
    region: str | UnsetType | None = UNSET
    starts_at: datetime | UnsetType | None = UNSET
    ends_at: datetime | UnsetType | None = UNSET
    labels: dict[str, str] | UnsetType = UNSET
    closes_at: datetime | UnsetType | None = UNSET
    slots: dict[str, int | None] | UnsetType = UNSET
    """The slots with a new capacity. ``capacity`` and ``reserved`` are then the pool's new sums."""
    reserved: int | UnsetType = UNSET


class PoolCreatedWithSlots(PoolChanged, name="pool-created-with-slots"):
    """The pool exists from now on. Code that knows no slots cannot read this event, and so cannot oversell them."""

    closed: bool = False


class PoolClosed(PoolChanged, name="pool-closed"):
    """The pool is closed, or is created closed. The fields are the other changes of the same write."""


class PoolOpened(PoolChanged, name="pool-opened"):
    """The pool is open again. The fields are the other changes of the same write, and a ``closes_at`` that stays."""


class Reserved(Event, name="reserved"):
    """Units are held under a new reservation."""

    part: str
    quantity: int
    forget_before_us: int = 0
    confirmed: bool | UnsetType = UNSET
    """Whether this is a confirmed hold that has moved here. ``UNSET`` counts as ``added``, and costs no call."""
    slots: Slots | UnsetType = UNSET


class Released(Event, name="released"):
    """Some or all units of a reservation are free again."""

    part: str
    quantity: int
    at_us: int
    forget_before_us: int = 0
    moved_to: str | None = added(default=None)
    """The full id of the successor, if the units went to another pool."""
    slots: Slots | UnsetType = UNSET
    units: int | UnsetType = UNSET
    """The sum of the freed units in the slots that are on sale."""


class Held(Event, name="held"):
    """Units are held under a new reservation, which expires unless it is confirmed."""

    part: str
    quantity: int
    expires_at: datetime
    forget_before_us: int = 0
    slots: Slots | UnsetType = UNSET


class Confirmed(Event, name="confirmed"):
    """A hold no longer expires."""

    part: str


class Expired(Event, name="expired"):
    """A hold was not confirmed in time, and its units are free again."""

    part: str
    quantity: int
    at_us: int
    forget_before_us: int = 0
    slots: Slots | UnsetType = UNSET
    units: int | UnsetType = UNSET
    """The sum of the freed units in the slots that are on sale."""


class Resized(Event, name="resized"):
    """A reservation holds more units, or fewer if the difference is negative. A hold may also get another end."""

    part: str
    difference: int
    expires_at: datetime | UnsetType = added(default=UNSET)
    slots: Slots | UnsetType = UNSET
    """All slots of the reservation from now on."""
    differences: dict[str, int] | UnsetType = UNSET
    """The additional units in each slot that has changed."""
    units: int | UnsetType = UNSET
    """The sum of the differences in the slots that are on sale."""


PoolEvent = (PoolCreated | PoolCreatedWithSlots | PoolChanged | PoolClosed | PoolOpened) | (
    Reserved | Released | Held | Confirmed | Expired | Resized
)
