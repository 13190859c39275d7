"""The types that Python programmers use work as arguments, in events and states, as replies and published (P16)."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID

import msgspec

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published

T = TypeVar("T")
OrderId = NewType("OrderId", str)


class Card(msgspec.Struct, frozen=True, tag=True):
    number: str


class Cash(msgspec.Struct, frozen=True, tag=True):
    cents: int


@dataclass(frozen=True)
class Guest:
    name: str
    birthday: date | None = None


class Seat(NamedTuple):
    row: int
    number: int = 1


class Extras(TypedDict, total=False):
    breakfast: bool


class Box(msgspec.Struct, Generic[T], frozen=True):
    content: T


class Color(Enum):
    RED = "red"


class Order(msgspec.Struct, frozen=True):
    id: OrderId
    paid: Card | Cash
    guest: Guest
    seats: list[Seat]
    extras: Extras
    kind: Literal["stay", "day"]
    box: Box[int]
    nights: Annotated[int, msgspec.Meta(ge=1)]
    price: Decimal
    reference: UUID
    at: datetime
    length: timedelta
    colors: frozenset[Color]
    notes: dict[int, tuple[str, ...]] = {}


class Ordered(Event, name="types.ordered"):
    order: Order


class Orders(State):
    last: Order | None = None

    @applies(Ordered)
    def ordered(self, event: Ordered) -> None:
        self.last = event.order


class Desk(PersistentActor[Orders, Ordered], name="types.desk"):
    @command
    def order(self, order: Order) -> Order | None:
        self.emit(Ordered(order))
        return self.state.last

    @published
    def last(self) -> Order | None:
        return self.state.last


async def test_ordinary_types_come_back_as_they_were(tmp_path: Path) -> None:
    order = Order(
        OrderId("o1"),
        Cash(500),
        Guest("Ann", date(2000, 2, 29)),
        [Seat(1), Seat(2, 3)],
        {"breakfast": True},
        "stay",
        Box(7),
        2,
        Decimal("9.90"),
        UUID(int=5),
        datetime(2026, 6, 18, 0, 30, tzinfo=UTC),
        timedelta(days=2),
        frozenset({Color.RED}),
        {1: ("a", "b")},
    )
    journal = f"sqlite:///{tmp_path}/a.db"
    async with ActorSystem(journal, entities=(Desk,)) as system:
        desk = system.get(Desk, "d")
        for _ in range(2):
            assert await desk.order.options(idempotency_key="k")(order) == order
    async with ActorSystem(journal, entities=(Desk,)) as system:
        await system.view(Desk.last).wait_for("d", version=1, deadline_s=10)
        entry = system.view(Desk.last).get("d")
        assert entry is not None
        assert entry.value == order
        assert await system.get(Desk, "d").order.options(idempotency_key="k")(order) == order
        assert (await system.state_at(Desk, "d", version=1)).state.last == order
