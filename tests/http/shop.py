"""The application behind the API's tests. It has msgspec structs, dataclasses and Pydantic models."""

import enum
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
from pydantic import BaseModel, ConfigDict, Field

import actorkit
from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Request,
    Run,
    Sealed,
    State,
    applies,
    by,
    by_each,
    by_range,
    command,
    published,
    query,
    step,
    workflow,
)
from actorkit.http import Allow, Api
from actorkit.problems import Problem

SECRET = "postgresql://shop:hunter2@10.1.2.3"


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Put(Event):
    item: str
    count: int
    user: str


class Items(State):
    counts: dict[str, int] = actorkit.field(default_factory=dict)
    owner: str = ""

    @applies(Put)
    def put(self, event: Put) -> None:
        self.counts[event.item] = self.counts.get(event.item, 0) + event.count
        self.owner = self.owner or event.user


class Row(msgspec.Struct, frozen=True, rename="camel"):
    """A cart in a list."""

    owner: str
    item_count: int
    items: tuple[str, ...]
    labels: dict[str, int]
    size: Size
    price: Decimal
    due: datetime | None


class Wrapping(msgspec.Struct, frozen=True):
    paper: str = "brown"


@dataclass(frozen=True)
class Line:
    """One line of an order."""

    item: str
    count: int = 1
    wrapping: Wrapping | None = None


class Door(BaseModel):
    kind: Literal["door"]
    floor: int = 0


class Locker(BaseModel):
    kind: Literal["locker"]
    code: str = ""


class Notes(BaseModel):
    model_config = ConfigDict(extra="allow")


class Address(BaseModel):
    """Where a parcel goes."""

    zip_code: str = Field(alias="zipCode", min_length=1, description="The postal code.")
    place: Door | Locker | None = None
    notes: Notes | None = None


class Quote(msgspec.Struct):
    lines: list[Line]
    to: Address | None


class OutOfStock(Rejected, code="http-tests.out-of-stock"):
    pass


class Cart(PersistentActor[Items, Put]):
    @command
    def put(self, item: str, *, count: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 1) -> int:
        """Put an item into the cart.

        Returns the number of all items.
        """
        if item == "unicorn":
            raise OutOfStock("There are none.", left=0)
        self.emit(Put(item, count, actorkit.current_context().get("user", "")))
        return sum(self.state.counts.values())

    @command
    def put_one(self) -> None:
        self.emit(Put("one", 1, ""))

    @query
    def read(self) -> dict[str, int]:
        return self.state.counts

    @query
    def name(self) -> str:
        return self.entity_id

    @query
    def quote(self, lines: list[Line], to: Address | None = None) -> Quote:
        return Quote(lines, to)

    @query
    def double(self, price: Decimal) -> Decimal:
        return price + price

    @query
    def echo(self, value: Any = None) -> Any:
        return value

    @command
    def clear(self) -> None:
        raise AssertionError("not listed")

    @published(indexes=[by("owner", "size"), by_each("items", "labels"), by_range("item_count", "price", "due")])
    def rows(self) -> Row | None:
        """The carts that have items."""
        counts = self.state.counts
        if not (total := sum(counts.values())):
            return None
        size = Size.LARGE if total > 2 else Size.SMALL
        due = datetime(2030, 1, total, tzinfo=UTC) if total < 4 else None
        return Row(self.state.owner, total, tuple(counts), dict(counts), size, Decimal(total) / 2, due)


class Gift(Cart):
    pass


class Faulty(PersistentActor[Items, Put]):
    @command
    def crash(self) -> None:
        raise RuntimeError(SECRET)

    @command
    def grid(self) -> dict[Any, int]:
        self.emit(Put("cell", 1, ""))
        return {None: 1}

    @command
    def tell(self) -> None:
        raise OutOfStock("Taken.", by=msgspec.to_builtins(Sealed(b"ciphertext")))

    @query
    def read(self) -> dict[str, int]:
        return self.state.counts


@dataclass
class Approval:
    """Approve the order."""

    by: str


@dataclass
class Discount(Request[int]):
    percent: Annotated[int, msgspec.Meta(ge=0, le=100)]


@dataclass
class Override:
    pass


@workflow
async def checkout(run: Run, cents: Annotated[int, msgspec.Meta(ge=0, le=10_000)], note: str = "") -> str:
    """Pay for a cart."""
    if note == "haggle":
        async with run.receive(Discount) as request:
            cents -= cents * request.value.percent // 100
            request.reply(cents)
    approval = await run.wait(Approval, about=cents if note == "exact" else None)
    return f"{cents} approved by {approval.by}"


@step(attempts=1)
async def call_bank() -> None:
    raise ConnectionError(SECRET)


@workflow
async def failing(run: Run) -> None:
    await call_bank()


def by_header(call):
    user = call.headers.get("x-user")
    if user is None:
        raise Problem(401, "unauthenticated", "Sign in.", headers={"WWW-Authenticate": "Bearer"})
    return Allow(user, any_run=user == "boss")


def shop_api(system, authorize=by_header, **options):
    cart = [Cart.put, Cart.put_one, Cart.read, Cart.name, Cart.quote, Cart.double, Cart.echo, Cart.rows]
    listed = {
        "entities": {Cart: cart, Faulty: [Faulty.crash, Faulty.grid, Faulty.tell, Faulty.read]},
        "workflows": {checkout: [Approval, Discount], failing: []},
    }
    return Api(system, authorize=authorize, **(listed | options))
