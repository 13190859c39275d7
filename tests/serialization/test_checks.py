"""Constraints and validators outside a Pydantic model apply to new values, and never to stored ones."""

import json
from dataclasses import dataclass
from typing import Annotated, Generic, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import annotated_types
import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, Field, PositiveInt, StringConstraints, field_validator
from typing_extensions import Doc

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published, query
from actorkit.errors import DeclarationError, HandlerFailed, InvalidValue
from actorkit.problems import Problem
from actorkit.serialization.encoding import Encoding
from actorkit.serialization.signatures import Signature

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


@pytest.mark.thorough
def test_generated_values_get_the_verdict_of_pydantic():
    declared = Annotated[list[tuple[Name, Annotated[Doubled, Field(le=6)] | None]], Field(max_length=2)]
    signature = taking(declared)
    adapter = pydantic.TypeAdapter(declared)

    @settings(max_examples=100)
    @given(st.lists(st.tuples(st.text(" aB", max_size=3), st.none() | st.integers(0, 4)), max_size=3))
    def check(value):
        try:
            expected = adapter.validate_python(value)
        except pydantic.ValidationError:
            with pytest.raises(InvalidValue):
                signature.bind((value,), {})
        else:
            assert signature.bind((value,), {}) == (expected,)

    check()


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
    with pytest.raises(DeclarationError, match=r"Box\.content changes its own result"):
        taking(Box[Doubled]).bind((Box(1),), {})


def test_only_descriptions_pass_in_silence():
    class Signed(msgspec.Struct):
        name: str

        @field_validator("name")
        @classmethod
        def known(cls, name):
            return name

    taking(Annotated[int, "cents", Doc("cents"), annotated_types.Unit("ct"), Field(title="Cents")])
    for declared in (Annotated[int, lambda n: n > 0], Annotated[int, annotated_types.Timezone(None)], Signed):
        with pytest.raises(DeclarationError, match="cannot"):
            taking(declared)
    with pytest.warns(UserWarning, match="'value' of Test.take is unknown"):
        taking(Annotated[int, Box("at most 5")])
