"""Constraints and validators outside a Pydantic model apply to new values, and never to stored ones."""

import dataclasses
import html
import itertools
import json
import operator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import annotated_types
import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, Field, PositiveInt, StringConstraints, field_validator
from typing_extensions import Doc

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published, query
from actorkit._base.serialization import accepted
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.signatures import Signature
from actorkit._base.serialization.values import EXACT
from actorkit.errors import DeclarationError, HandlerFailed, InvalidValue, ValueTooLarge
from actorkit.problems import Problem

T = TypeVar("T")
Doubled = Annotated[int, AfterValidator(lambda number: 2 * number)]
Name = Annotated[str, StringConstraints(strip_whitespace=True, to_lower=True, min_length=1)]


def taking(declared):
    def take(value: declared) -> None: ...

    return Signature("Test", take, {}, bound=False)


class Paid(Event):
    cents: PositiveInt


class Payments(State):
    last: PositiveInt = 0

    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.last = event.cents


class Payer(PersistentActor[Payments, Paid]):
    @command
    def pay(self, cents: PositiveInt, rebate: PositiveInt = 0) -> None:
        self.emit(Paid(cents - rebate))

    @query
    def last(self) -> PositiveInt:
        return self.state.last

    @published
    def debts(self) -> PositiveInt:
        return -self.state.last


async def test_arguments_and_events_are_checked():
    async with ActorSystem("memory://", shards=1) as system:
        payer = system.get(Payer, "ann")
        with pytest.raises(InvalidValue, match=r"Payer\.pay: cents: .*greater than 0") as raised:
            await payer.pay(-100)
        assert Problem.of(raised.value).status == 400
        with pytest.raises(HandlerFailed, match="greater than 0"):
            await payer.pay(1, rebate=2)
        assert await payer.last() == 0
        await payer.pay(5)
        assert await payer.last() == 5
        view = system.view(Payer.debts)
        await view.caught_up()
        assert view.get("ann").value == -5


def test_stored_events_and_messages_stay_readable():
    assert Encoding(Paid, "").decode(msgspec.msgpack.encode({"cents": -1})) == Paid(-1)
    earlier = taking(int)
    assert taking(PositiveInt).decode_sent(earlier.encode((-1,)), earlier.digest((-1,))) == (-1,)


@dataclass(frozen=True)
class Box(Generic[T]):
    content: T


@dataclass(frozen=True)
class Crate(Box[PositiveInt]):
    pass


@dataclass
class Assigned:
    count: int = Field(gt=0)


@dataclass
class Decorated:
    count: int

    @field_validator("count")
    @classmethod
    def positive(cls, count):
        assert count > 0
        return count


class Tree(msgspec.Struct):
    size: PositiveInt
    below: "list[Tree]" = []


class Pair(NamedTuple):
    count: PositiveInt


class Options(TypedDict):
    count: NotRequired[PositiveInt]


class Limited(BaseModel):
    count: Annotated[int, msgspec.Meta(gt=0)]


PLACES = {
    "msgspec": (Annotated[int, msgspec.Meta(gt=0)], int),
    "conint": (pydantic.conint(gt=0), int),
    "predicate": (Annotated[int, annotated_types.Predicate(lambda n: n > 0)], int),
    "optional": (Annotated[int | None, Field(gt=0, description="a count")], int),
    "union": (str | PositiveInt | None, int),
    "beside a model": (Limited | PositiveInt, int),
    "new type": (NewType("Count", PositiveInt), int),
    "length": (Annotated[list[Tree], Field(min_length=1)], lambda n: [Tree(1)] * n),
    "key": (dict[PositiveInt, str], lambda n: {n: ""}),
    "tuples": (tuple[int, tuple[PositiveInt, ...]], lambda n: (-1, (1, n))),
    "generic": (Box[list[PositiveInt]], lambda n: Box([n])),
    "inherited": (Crate, Crate),
    "assigned": (Assigned, Assigned),
    "decorated": (Decorated, Decorated),
    "recursive": (Tree, lambda n: Tree(1, [Tree(n)])),
    "named tuple": (Pair, Pair),
    "typed dict": (Options | None, lambda n: {"count": n}),
    "msgspec in a model": (Limited, lambda n: Limited(count=n)),
}


@pytest.mark.parametrize("place", PLACES)
def test_a_check_applies_wherever_it_stands(place):
    declared, make = PLACES[place]
    signature = taking(declared)

    def posted(number):
        return signature.from_json(msgspec.json.encode({"value": make(number)}, enc_hook=dict).decode())

    assert signature.bind((make(1),), {}) == (make(1),)
    assert posted(1) == (make(1),)
    with pytest.raises(InvalidValue):
        signature.bind((make(-1),), {})
    with pytest.raises(TypeError):
        posted(-1)


def test_a_model_that_a_route_cannot_build_is_the_clients_fault():
    with pytest.raises(pydantic.ValidationError) as raised:
        Limited(count="secret")
    problem = Problem.of(raised.value)
    assert problem.status == 400
    assert "secret" not in problem.detail


def test_a_pydantic_dataclass_is_validated_once():
    @pydantic.dataclasses.dataclass
    class Line:
        count: Doubled
        pair: Box[Name]
        price: int = Field(default=3, gt=0)

    signature = taking(Line)
    line = Line(1, Box("a"))
    assert signature.bind((line,), {}) == (line,)
    sent = {"count": 1, "pair": {"content": " A"}}
    assert signature.from_json(json.dumps({"value": sent})) == (line,)
    with pytest.raises(TypeError, match=r"value\.price"):
        signature.from_json(json.dumps({"value": sent | {"price": 0}}))


def test_a_field_is_converted_in_a_copy_and_never_twice():
    box = Box(" Ann")
    assert taking(Box[Name]).bind((box,), {}) == (Box("ann"),)
    assert box.content == " Ann"
    doubling = taking(Box[Doubled])
    received = doubling.bind((Box(1),), {})
    assert received == (Box(2),)
    assert doubling.bind(received, {}) == (Box(2),)
    assert doubling.bind((Box(2),), {}) == (Box(4),)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "item",
    ["cents", Doc("cents"), annotated_types.Unit("ct"), Field(title="Cents"), operator.add, Box("a"), {"max": 5}, int],
    ids=lambda item: type(item).__name__,
)
def test_metadata_of_other_libraries_is_left_alone(item):
    assert taking(Annotated[int, item]).bind((-1,), {}) == (-1,)
    assert taking(Annotated[PositiveInt, item]).bind((1,), {}) == (1,)
    with pytest.raises(InvalidValue):
        taking(Annotated[PositiveInt, item]).bind((-1,), {})


def test_a_validator_method_of_a_struct_is_refused():
    class Signed(msgspec.Struct):
        name: str

        @field_validator("name")
        @classmethod
        def known(cls, name):
            return name

    with pytest.raises(DeclarationError, match="cannot"):
        taking(Signed)


def posted(declared, text):
    return taking(declared).from_json(f'{{"value": {text}}}')[0]


class Card(msgspec.Struct, tag="card", rename="camel"):
    last_digits: Name
    scan: bytes = b""


class Voucher(msgspec.Struct, tag="voucher", forbid_unknown_fields=True):
    cents: PositiveInt = 0


class Point(msgspec.Struct, array_like=True, tag=1):
    x: PositiveInt
    y: int = 0


def test_the_json_of_a_struct_keeps_its_tag_names_and_layout():
    payment = Card | Voucher
    assert posted(payment, '{"type": "card", "lastDigits": " AB", "scan": "AP8="}') == Card("ab", b"\0\xff")
    assert posted(payment, '{"type": "voucher"}') == Voucher()
    assert posted(Voucher, '{"cents": 1}') == Voucher(1)
    assert posted(Point, "[1, 2, 3]") == Point(2, 3)
    for declared, text in ((payment, '{"cents": 1}'), (Voucher, '{"euros": 1}'), (Point, "[1, 0, 3]")):
        with pytest.raises(TypeError):
            posted(declared, text)


def test_bytes_stay_base64_in_json():
    @pydantic.dataclasses.dataclass
    class Upload:
        plain: bytes
        encoded: pydantic.Base64Bytes

    assert posted(Annotated[bytes, Field(max_length=2)], '"AP8="') == b"\0\xff"
    upload = posted(Upload, '{"plain": "AP8=", "encoded": "AP8="}')
    assert upload.plain == b"\0\xff"
    assert upload.encoded == b"\0\xff"


def test_a_decimal_keeps_the_digits_that_a_float_would_lose():
    assert posted(Annotated[Decimal, Field(gt=0)], "12345678901234567.89") == Decimal("12345678901234567.89")


def test_a_first_validator_may_return_the_record():
    declared = Annotated[Pair, pydantic.BeforeValidator(lambda text: Pair(len(text)))]
    assert posted(declared, '"abc"') == Pair(3)
    with pytest.raises(TypeError, match="greater than 0"):
        posted(declared, '""')


@dataclass
class Order:
    note: Annotated[str | None, AfterValidator(str.strip)] = None
    lines: Annotated[list[int], Field(min_length=1)] = dataclasses.field(default_factory=list)


def test_an_omitted_field_is_not_validated():
    assert taking(Order).bind((Order(),), {}) == (Order(),)
    assert posted(Order, "{}") == Order()


def test_an_assigned_field_is_validated_and_the_others_are_not():
    @dataclass
    class Size:
        width: Doubled
        height: Doubled

    signature = taking(Size)
    (size,) = signature.bind((Size(1, 1),), {})
    size.height = 5
    assert signature.bind((size,), {}) == (Size(2, 10),)


def test_what_storing_would_lose_is_still_refused():
    @dataclass
    class RushOrder(Order):
        hours: int = 1

    with pytest.raises(TypeError, match="subclass is not stored"):
        taking(Order).bind((RushOrder(),), {})
    with pytest.raises(TypeError, match="colour"):
        taking(Options).bind(({"count": 1, "colour": "red"},), {})


def test_a_value_that_contains_itself_is_too_deep():
    tree = Tree(1)
    tree.below.append(tree)
    with pytest.raises(ValueTooLarge, match="nested too deeply"):
        taking(Tree).bind((tree,), {})


def test_the_validator_of_a_model_does_not_run_again_beside_a_check():
    class Price(BaseModel):
        cents: int

        @pydantic.model_validator(mode="after")
        def with_tax(self):
            self.cents += 1
            return self

    (prices,) = taking(Annotated[list[Price], Field(min_length=1)]).bind(([Price(cents=1)],), {})
    assert prices[0].cents == 2


def test_only_records_that_are_in_use_stay_remembered():
    signature = taking(Box[Doubled])
    kept = [signature.bind((Box(number),), {}) for number in range(300)]
    before = len(accepted._entries)
    for number in range(3_000):
        signature.bind((Box(number),), {})
    assert len(accepted._entries) <= before + 100
    assert [signature.bind(each, {}) for each in kept] == kept


Sku = Annotated[str, Field(pattern="^[A-Z]+$")]
Escaped = Annotated[str, AfterValidator(html.escape)]


@pytest.mark.parametrize("item", [Sku, Annotated[Sku, AfterValidator(str.strip)]], ids=["constraint", "validator"])
def test_a_received_record_is_checked_after_a_change_in_place(item):
    signature = taking(Box[list[item]])
    (box,) = signature.bind((Box(["A"]),), {})
    box.content.append("not a sku")
    with pytest.raises(InvalidValue, match="pattern"):
        signature.bind((box,), {})


def test_validated_text_stays_validated_in_a_copy_of_its_record_and_in_an_event():
    @dataclass(frozen=True)
    class Note:
        text: Escaped
        is_done: bool = False

    signature = taking(Note)
    (note,) = signature.bind((Note("R & D"),), {})
    assert signature.bind((dataclasses.replace(note, is_done=True),), {}) == (Note("R &amp; D", True),)
    (text,) = taking(Escaped).bind(("R & D",), {})
    assert signature.bind((Note(text),), {}) == (Note("R &amp; D"),)
    assert taking(Box[Name]).bind((Box(text),), {}) == (Box("r &amp; d"),)


def test_a_bound_applies_to_an_instance_in_a_pydantic_dataclass():
    @pydantic.dataclasses.dataclass
    class Outer:
        inner: Box[tuple[Sku, PositiveInt]]

    with pytest.raises(InvalidValue, match="greater than 0"):
        taking(Outer).bind((Outer(Box(("A", -1))),), {})


def test_only_a_decimal_keeps_the_digits_of_its_json():
    declared = tuple[Annotated[Decimal, Field(gt=0, decimal_places=2)], Any, pydantic.StrictFloat]
    price, untyped, strict = posted(declared, "[19.90, 0.10000000000000001, 0.10000000000000001]")
    assert str(price) == "19.90"
    assert untyped == 0.1
    assert strict == 0.1


def test_json_that_msgspec_reads_is_still_read_beside_a_check():
    class Patch(msgspec.Struct):
        count: PositiveInt
        note: str | msgspec.UnsetType = msgspec.UNSET

    class Stay(NamedTuple):
        day: Annotated[date, pydantic.Strict()]

    @pydantic.dataclasses.dataclass(config={"strict": True})
    class Scan:
        day: date
        image: bytes

    day = date(2030, 1, 1)
    assert posted(Patch, '{"count": 1}') == Patch(1)
    assert posted(Stay, '["2030-01-01"]') == Stay(day)
    assert posted(Scan, '{"day": "2030-01-01", "image": "AP8="}') == Scan(day, b"\0\xff")
    assert posted(dict[Literal[1, 2], PositiveInt], '{"1": 5}') == {1: 5}
    assert posted(pydantic.SkipValidation[date], '"2030-01-01"') == day


def test_the_hash_of_given_arguments_tells_classes_apart_and_ignores_the_order_of_keys():
    metres = {Assigned: 1000, Decorated: 1609}
    signature = taking(Annotated[int, pydantic.BeforeValidator(lambda given: metres[type(given)] * given.count)])
    stored = signature.digest(signature.bind((Assigned(1),), {}), EXACT)
    assert signature.is_digest_of(stored, signature.bind((Assigned(1),), {}))
    assert not signature.is_digest_of(stored, signature.bind((Decorated(1),), {}))

    salts = itertools.count()
    signature = taking(dict[str, Annotated[int, AfterValidator(lambda _: next(salts))]])
    stored = signature.digest(signature.from_json('{"value": {"a": 1, "b": 2}}'), EXACT)
    assert signature.is_digest_of(stored, signature.from_json('{"value": {"b": 2,  "a": 1}}'))
    assert not signature.is_digest_of(stored, signature.from_json('{"value": {"b": 1, "a": 2}}'))
