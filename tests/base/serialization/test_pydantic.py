"""Pydantic models as events, state, arguments, replies, steps, signals, published values and table columns."""

import enum
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, PrivateAttr, RootModel, create_model

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Run,
    State,
    applies,
    by,
    command,
    field,
    published,
    query,
    step,
    upcasts,
    workflow,
)
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.schemas import encode_schema, incompatibilities, schema_of
from actorkit._base.serialization.signatures import Signature
from actorkit._base.serialization.values import canonical
from actorkit.errors import DeclarationError, IdempotencyKeyReused
from actorkit.persistence.events import EventCodec
from actorkit.persistence.history import plain
from actorkit.persistence.recovering.snapshots import describe_round_trip_loss, encode_state
from actorkit.persistence.user_code.identity import identity_of_state
from actorkit.projection import Table, key, on
from actorkit.projection.rows.columns import Columns

T = TypeVar("T")


class Card(BaseModel):
    last4: str = Field(pattern=r"^\d{4}$")


class Cash(BaseModel):
    drawer: int = 1


class Line(BaseModel):
    sku: str
    count: int = Field(default=1, ge=1)


class Order(BaseModel):
    buyer: str = Field(alias="buyerName")
    lines: list[Line] = []
    note: str | None = None
    receipt: HttpUrl | None = None


class Summary(BaseModel):
    buyer: str
    orders: int


class OrderPlaced(Event):
    order: Order
    payment: Card | Cash


class Orders(State):
    orders: list[Order] = field(default_factory=list)
    payment: Card | Cash | None = None

    @applies(OrderPlaced)
    def placed(self, event: OrderPlaced) -> None:
        self.orders.append(event.order)
        self.payment = event.payment


class PydanticCustomer(PersistentActor[Orders, OrderPlaced]):
    @command
    def place(self, order: Order, payment: Card | Cash) -> Order:
        self.emit(OrderPlaced(order, payment))
        return order

    @query
    def orders(self) -> list[Order]:
        return self.state.orders

    @query
    def payment(self) -> Card | Cash | str:
        return self.state.payment or "none yet"

    @published(indexes=[by("buyer")])
    def summary(self) -> Summary | None:
        orders = self.state.orders
        return Summary(buyer=orders[-1].buyer, orders=len(orders)) if orders else None


ORDER = Order(buyerName="Ann", lines=[Line(sku="a"), Line(sku="b", count=2)], receipt="https://example.org/r/1")


def stored(declared, value):
    return Encoding(declared, "no").store(value, "value")[1]


async def test_models_survive_a_restart_as_arguments_events_state_and_replies(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(url, entities=[PydanticCustomer]) as system:
        customer = system.get(PydanticCustomer, "ann")
        assert await customer.payment() == "none yet"
        assert await customer.place(ORDER, Cash()) == ORDER
    async with ActorSystem(url, entities=[PydanticCustomer]) as system:
        customer = system.get(PydanticCustomer, "ann")
        (order,) = await customer.orders()
        assert order == ORDER
        assert order.model_dump(exclude_unset=True) == ORDER.model_dump(exclude_unset=True)
        assert await customer.payment() == Cash()


async def test_a_retry_with_an_equal_model_acts_once_and_another_model_is_refused():
    async with ActorSystem("memory:", entities=[PydanticCustomer]) as system:
        place = system.get(PydanticCustomer, "ann").place.options(idempotency_key="k")
        await place(ORDER, Card(last4="1234"))
        assert await place(ORDER.model_copy(deep=True), Card(last4="1234")) == ORDER
        with pytest.raises(IdempotencyKeyReused):
            await place(ORDER.model_copy(update={"receipt": HttpUrl("https://example.org/2")}), Card(last4="1234"))
        assert len(await system.get(PydanticCustomer, "ann").orders()) == 1


async def test_changing_a_model_after_a_call_does_not_change_the_entity():
    async with ActorSystem("memory:", entities=[PydanticCustomer]) as system:
        customer = system.get(PydanticCustomer, "ann")
        order = ORDER.model_copy(deep=True)
        reply = await customer.place(order, Cash())
        order.lines.clear()
        reply.lines.clear()
        (await customer.orders())[0].lines.clear()
        assert await customer.orders() == [ORDER]


async def test_a_published_model_is_found_by_its_index():
    async with ActorSystem("memory:", entities=[PydanticCustomer]) as system:
        await system.get(PydanticCustomer, "c-1").place(ORDER, Cash())
        view = system.view(PydanticCustomer.summary)
        assert [entry.value for entry in view.find(buyer="Ann").entries.values()] == [Summary(buyer="Ann", orders=1)]


class Verdict(BaseModel):
    approved: bool


@step
async def pydantic_price(order: Order) -> Line | None:
    return order.lines[-1]


@workflow
async def pydantic_review(run: Run, order: Order) -> Line | str:
    line = await pydantic_price(order)
    verdict = await run.wait(Verdict, about=order)
    return line if verdict.approved and line else "declined"


async def test_a_run_with_models_replays_after_a_restart(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(url) as system:
        await system.get(pydantic_review, "r").start(ORDER)
    async with ActorSystem(url) as system:
        run = system.get(pydantic_review, "r")
        await run.signal(Verdict(approved=True), about=ORDER)
        assert await run.result() == Line(sku="b", count=2)


def test_a_state_with_models_has_a_faithful_snapshot():
    state = Orders([ORDER], Card(last4="1234"))
    assert describe_round_trip_loss(state, encode_state(state)) is None


class PydanticOrderRow(Table):
    id: str = key()
    order: Order | None = None
    payment: Card | Cash | None = None

    @on(OrderPlaced)
    def placed(self, event: OrderPlaced) -> None:
        self.order, self.payment = event.order, event.payment


def test_a_table_column_holds_a_model_as_json():
    columns = Columns(PydanticOrderRow, "sqlite")
    row = PydanticOrderRow(id="1", order=ORDER, payment=Cash(drawer=2))
    values = msgspec.json.decode(msgspec.json.encode(columns.to_sql(row)))
    assert values["order"]["buyer"] == "Ann"
    assert columns.of_sql(values) == row


def test_history_shows_the_fields_of_a_model():
    assert plain(OrderPlaced(Order(buyerName="Ann"), Cash())) == {
        "order": {"buyer": "Ann", "lines": [], "note": None, "receipt": None},
        "payment": {"drawer": 1},
    }


class Colour(enum.Enum):
    RED = "red"


class Page(BaseModel, Generic[T]):
    items: list[T]


class Tree(BaseModel):
    children: list[Tree] = []


@dataclass
class Point:
    x: int


BERLIN = datetime(2026, 7, 1, 0, 30, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (bytes, b"\xff\x00"),
        (float, float("inf")),
        (Decimal, Decimal("1.50")),
        (datetime, BERLIN),
        (pydantic.AwareDatetime, BERLIN),
        (pydantic.NaiveDatetime, datetime(2026, 1, 1)),  # noqa: DTZ001
        (date, date(2026, 1, 1)),
        (timedelta, timedelta(days=1, microseconds=1)),
        (UUID, uuid4()),
        (pydantic.UUID4, uuid4()),
        (Colour, Colour.RED),
        (dict[int, Line], {1: Line(sku="a")}),
        (dict[UUID, bytes], {uuid4(): b"\xff"}),
        (tuple[int, ...], (1, 2)),
        (set[str], {"a", "b"}),
        (Path, Path("a/b")),
        (set[IPv4Address], {IPv4Address("192.0.2.1"), IPv4Address("192.0.2.2")}),
        (list[HttpUrl], ["https://example.org"]),
        (list[Card | Cash], [Cash(), Card(last4="1234")]),
        (Annotated[Card | Cash, Field(description="how")] | None, Cash()),
        (Card | dict[str, int], {"last4": 1}),
        (int | Decimal | str, 3),
        (pydantic.JsonValue, {"a": [1, None]}),
        (pydantic.Json[list[int]], "[1]"),
        (pydantic.Base64Bytes, b"/w=="),
        (Any, {"a": [1]}),
        (Page[Line], Page[Line](items=[Line(sku="a")])),
        (Tree, Tree(children=[Tree()])),
        (RootModel[list[int]], [1, 2]),
        (Point, Point(1)),
    ],
)
def test_a_field_comes_back_equal_and_has_a_digest(declared, value):
    model = create_model("Holder", value=(declared, ...))
    holder = model(value=value)
    back = stored(model, holder)
    assert back == holder
    assert type(back.value) is type(holder.value)
    assert msgspec.msgpack.encode(canonical(back)) == msgspec.msgpack.encode(canonical(holder))


def test_model_options_do_not_change_what_is_stored():
    class Odd(BaseModel):
        model_config = ConfigDict(extra="allow", use_enum_values=True, strict=False, frozen=True)
        a: int = Field(alias="b")
        b: int = Field(alias="a")
        colour: Colour
        day: date
        sloppy: str = None
        made: int = Field(default_factory=lambda fields: fields["a"] * 2)
        _sum: int = PrivateAttr()

        def model_post_init(self, context):
            self._sum = self.a + self.b

        @pydantic.field_serializer("day")
        def german(self, day):
            return day.strftime("%d.%m.")

        @pydantic.computed_field
        @cached_property
        def twice(self) -> int:
            return self.a * 2

    odd = Odd(a=1, b=2, colour="red", day="2026-01-02", more=[1])
    assert odd.twice == 4
    back = stored(Odd, odd)
    assert back == odd
    assert (back.model_dump(), back.model_fields_set, back._sum) == (odd.model_dump(), odd.model_fields_set, 3)


def test_a_generic_model_may_be_given_without_its_argument():
    assert stored(Page[Line], Page(items=[Line(sku="a")])) == Page[Line](items=[Line(sku="a")])


def test_validators_do_not_run_again_when_a_value_is_read():
    now = [datetime(2026, 1, 1, tzinfo=UTC)]

    class Offer(BaseModel):
        cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]
        until: datetime

        @pydantic.field_validator("until")
        @classmethod
        def in_the_future(cls, until):
            assert until > now[0]
            return until

    encoding = Encoding(Offer, "no")
    data, _ = encoding.store(Offer(cents=3, until="2026-02-01T00:00:00Z"))
    now[0] += timedelta(days=365)
    assert encoding.decode(data).cents == 300


class Everything(BaseModel):
    number: int = Field(default=0, ge=-(2**63), lt=2**63)
    text: str = ""
    data: bytes | None = None
    when: datetime | None = None
    payments: list[Card | Cash] = []
    lines: dict[str, Line] = {}


@pytest.mark.thorough
@given(
    st.builds(
        lambda fields: Everything(**fields),
        st.fixed_dictionaries(
            {},
            optional={
                "number": st.integers(-(2**63), 2**63 - 1),
                "text": st.text(),
                "data": st.none() | st.binary(),
                "when": st.datetimes(timezones=st.none() | st.just(UTC)).map(lambda when: when.replace(fold=0)),
                "payments": st.lists(st.just({"last4": "0001"}) | st.just({}) | st.just({"drawer": 1}), max_size=3),
                "lines": st.dictionaries(st.text(), st.builds(Line, sku=st.text()), max_size=3),
            },
        ),
    )
)
def test_a_stored_model_behaves_like_a_deep_copy(model):
    back, copy = stored(Everything, model), model.model_copy(deep=True)
    assert back == copy
    assert back.model_dump(exclude_unset=True) == copy.model_dump(exclude_unset=True)


class Socket: ...


@pytest.mark.parametrize(
    "declared",
    [
        (pydantic.SecretStr, ...),
        (list[pydantic.SecretBytes] | None, None),
        (pydantic.Secret[int], ...),
        (str, Field(exclude=True)),
        (Socket, ...),
    ],
)
def test_a_field_that_cannot_be_stored_is_refused_at_declaration(declared):
    inner = create_model("Login", __config__=ConfigDict(arbitrary_types_allowed=True), password=declared)
    with pytest.raises(DeclarationError, match=r"Login\.password"):
        Encoding(list[create_model("Outer", login=(inner, ...))], "no")


class GiftLine(Line):
    wrapping: str


class Cached(BaseModel):
    _token: str = ""


def with_token():
    cached = Cached()
    cached._token = "hunter2"
    return cached


@pytest.mark.parametrize(
    ("declared", "value", "named"),
    [
        (Order, Order(buyerName="Ann", lines=[GiftLine(sku="a", wrapping="red")]), r"value\.lines"),
        (Line, Line.model_construct(sku="a", count="many"), r"Line\.count"),
        (Line, Line.model_construct(), r"sku"),
        (Line, {"sku": "a"}, "value"),
        (Card | Cash, Line(sku="a"), "Line"),
        (Page[Any], Page[Any](items=[Line(sku="a")]), r"value\.items"),
        (Order, ORDER.model_copy(update={"receipt": "no url"}), "receipt"),
        (Cached, with_token(), r"value\._token"),
    ],
)
def test_a_value_that_would_not_come_back_is_refused_by_name(declared, value, named):
    with pytest.raises(TypeError, match=named) as caught:
        stored(declared, value)
    assert "hunter2" not in str(caught.value)


def test_a_path_stays_readable_after_its_file_is_gone(tmp_path):
    file = tmp_path / "upload.csv"
    file.touch()
    upload = create_model(
        "Upload",
        file=(pydantic.FilePath, ...),
        others=(list[pydantic.FilePath] | None, None),
        folder=(Annotated[Path, pydantic.AfterValidator(lambda path: path / "out")], ...),
    )
    value, encoding = upload(file=file, others=[file], folder=tmp_path), Encoding(upload, "no")
    data, _ = encoding.store(value)
    file.unlink()
    assert encoding.decode(data) == value


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Line, GiftLine(sku="a", wrapping="red")),
        (Line, Line.model_construct(sku="a", count=True)),
        (Cached, with_token()),
    ],
)
def test_a_flat_model_in_an_event_is_checked_as_closely(declared, value):
    event = event_of(declared)
    with pytest.raises(TypeError):
        stored(event, event(value))


def test_json_from_outside_is_validated():
    def place(self, order: Order, payment: Card | Cash) -> None: ...

    signature = Signature("Shop", place, {})
    assert signature.from_json('{"order": {"buyerName": "Ann"}, "payment": {"last4": "1234"}}') == (
        Order(buyerName="Ann"),
        Card(last4="1234"),
    )
    with pytest.raises(TypeError, match=r"lines\.0\.count"):
        signature.from_json('{"order": {"buyer": "Ann", "lines": [{"sku": "a", "count": 0}]}, "payment": {}}')


def test_members_of_a_discriminated_union_have_different_digests():
    yes, no = (create_model("Vote", kind=(Literal[kind], kind)) for kind in ("yes", "no"))
    assert canonical(yes()) != canonical(no())


def test_a_digest_does_not_depend_on_the_day_on_which_it_is_computed():
    today = [date(2026, 1, 1)]
    header = create_model("Header", day=(date, Field(default_factory=lambda: today[0])))
    invoice = create_model("Invoice", header=(header, Field(default_factory=header)))
    values = header(), invoice()
    before = canonical(values)
    today[0] = date(2026, 1, 2)
    assert canonical(values) == before != canonical((header(), invoice()))


def test_a_new_field_with_a_mutable_default_keeps_the_digest():
    newer = model(a=int, tags=(list[str], Field(default_factory=list)), cash=(Cash, Field(default_factory=Cash)))
    assert canonical(newer(a=1)) == canonical(model(a=int)(a=1))


@pydantic.dataclasses.dataclass
class Seat:
    row: int = Field(default=1, ge=1)
    id: UUID = Field(default_factory=uuid4)


def test_a_pydantic_dataclass_with_fields_has_a_schema():
    seat, form = Seat(), schema_of(event_of(Seat))
    assert stored(Seat, seat) == seat
    assert incompatibilities(form, encode_schema(form)) == []
    assert [each.field for each in incompatibilities(form, encode_schema(schema_of(event_of(model(row=int)))))] == [
        "value.id"
    ]


def event_of(declared):
    event = msgspec.defstruct("Happened", [("value", declared)])
    Encoding(event, "no")
    return event


def model(name="Item", **fields):
    return create_model(name, **{key: each if isinstance(each, tuple) else (each, ...) for key, each in fields.items()})


@pytest.mark.parametrize(
    ("before", "after", "fields"),
    [
        (model(a=int), model(a=int), []),
        (model(a=int), model("Renamed", a=int), []),
        (model(a=int), model(a=int | None), []),
        (model(a=int), model(a=(int, Field(ge=5))), []),
        (model(a=HttpUrl), model(a=HttpUrl | None), []),
        (Point, model(x=int), []),
        (model(x=int), Point, []),
        (Card, Card | Cash, []),
        (model(a=int), model(a=str), ["value.a"]),
        (model(a=int), model(b=(int, 0)), ["value.b"]),
        (model(a=HttpUrl), model(a=IPv4Address), ["value.a"]),
        (model(a=list[model(b=int)]), model(a=list[model(b=str)]), ["value.a.b"]),
        (Card | Cash, Card | Line, ["value"]),
        (Card | Cash, Card, ["value.last4", "value.drawer"]),
    ],
)
def test_the_schema_check_looks_inside_models(before, after, fields):
    found = incompatibilities(schema_of(event_of(after)), encode_schema(schema_of(event_of(before))))
    assert [each.field for each in found] == fields


def test_an_upcaster_renames_a_field_of_a_model():
    item = model(code=str)
    old = event_of(item)
    data = Encoding(old, "no").encode(old(item(code="a")))

    class LineAdded(Event, version=2):
        value: Line

    @upcasts(LineAdded, version=1)
    def rename(members):
        members["value"]["sku"] = members["value"].pop("code")
        return members

    assert EventCodec([LineAdded]).decode("LineAdded", 1, data) == LineAdded(Line(sku="a"))


def test_snapshots_are_discarded_when_a_model_in_the_state_changes():
    def digest(**fields):
        item = create_model("Item", __module__=__name__, **fields)
        state = type("Holder", (State,), {"__annotations__": {"item": item | Cash | None}, "item": None})
        state.__module__ = __name__
        Encoding(state, "no")
        return identity_of_state(state).digest

    assert digest(a=(int, 0)) == digest(a=(int, 0))
    assert len({digest(a=(int, 0)), digest(a=(int, 1)), digest(b=(int, 0))}) == 3


@pytest.mark.thorough
def test_actorkit_does_not_import_pydantic():
    code = "import sys, actorkit, actorkit.testing; sys.exit('pydantic' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=100).returncode == 0
