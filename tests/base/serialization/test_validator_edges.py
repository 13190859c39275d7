"""A validator in two places, one that expects a typed value, and Pydantic's own types outside a model."""

import html
import warnings
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated

import httpx
import pytest
from pydantic import (
    AfterValidator,
    AwareDatetime,
    BeforeValidator,
    EmailStr,
    Field,
    HttpUrl,
    PastDate,
    WrapValidator,
)

from actorkit import (
    ActorSystem,
    Event,
    HandlerFailed,
    PersistentActor,
    State,
    StateActor,
    applies,
    command,
)
from actorkit._base.serialization.encoding import Encoding, read_json
from actorkit.errors import DeclarationError, InvalidValue
from actorkit.http import Allow, Api
from actorkit.testing import given

pytestmark = pytest.mark.thorough
NEEDS_DEV = pytest.mark.slow  # Only the extra `dev` installs email-validator.

Cents = Annotated[int, AfterValidator(lambda euros, info: euros * 100)]
Escaped = Annotated[str, AfterValidator(html.escape)]
Stripped = Annotated[str, BeforeValidator(str.strip)]
Price = Annotated[Decimal, BeforeValidator(lambda amount: amount.quantize(Decimal("0.01")))]


@dataclass(eq=False)
class Point:
    x: int


def entity_of(parameter, stored, compute=lambda value: value):
    class Changed(Event):
        value: stored

    class Nothing(State):
        @applies(Changed)
        def changed(self, event: Changed) -> None: ...

    class Item(PersistentActor[Nothing, Changed]):
        @command
        def put(self, value: parameter) -> stored:
            self.emit(Changed(compute(value)))
            return value

    return Item


@pytest.mark.parametrize(
    ("parameter", "stored", "value"),
    [(Cents, Cents, 5), (list[Cents], list[Cents], [5, 6])],
)
async def test_a_second_conversion_fails_the_command(parameter, stored, value):
    cls = entity_of(parameter, stored)
    async with ActorSystem("memory://", shards=1, entities=[cls]) as system:
        for id in "ab":
            with pytest.raises(HandlerFailed, match=r"Changed\.value .* second time"):
                await system.get(cls, id).put(value)
    given(cls).when(lambda item: item.put(value)).fails(DeclarationError, "second time")


@pytest.mark.parametrize(
    ("parameter", "stored", "value", "expected"),
    [
        (Escaped, Escaped, "R & D", "R &amp; D"),
        (Escaped | None, Escaped, "R & D", "R &amp; D"),
        (Stripped | None, Stripped, " tea ", "tea"),
        (Cents, int, 5, 500),
        (int, Cents, 5, 500),
    ],
)
def test_a_single_conversion_is_stored(parameter, stored, value, expected):
    [event] = given(entity_of(parameter, stored)).when(lambda item: item.put(value)).events
    assert event.value == expected


def test_a_text_that_is_converted_already_still_meets_the_checks_that_its_validator_wraps():
    escape = WrapValidator(lambda text, check: html.escape(check(text)))
    cls = entity_of(Annotated[str, escape], Annotated[str, Field(max_length=7), escape])
    [event] = given(cls).when(lambda item: item.put("R&D")).events
    assert event.value == "R&amp;D"
    given(cls).when(lambda item: item.put("research")).fails(TypeError, "at most 7")


class Till(State):
    cents: int = 0


class Shop(StateActor[Till]):
    @command
    def echo(self, amount: Cents) -> Cents:
        return amount

    @command
    def pass_on(self, fee: Cents, euros: int) -> Cents:
        self.send(self.get(Shop, "other").echo(euros))
        return euros

    @command
    def forward(self, amount: Cents, as_euros: bool) -> None:
        if as_euros:
            amount //= 100
        self.send(self.get(Shop, "other").echo(amount))


def test_a_reply_and_a_message_are_not_converted_twice_either():
    given(Shop).when(lambda shop: shop.echo(5)).fails(DeclarationError, "second time")
    given(Shop).when(lambda shop: shop.forward(5, as_euros=False)).fails(DeclarationError, "second time")
    given(Shop).when(lambda shop: shop.forward(5, as_euros=True)).replies(None)
    given(Shop).when(lambda shop: shop.pass_on(1, 5)).replies(500)


@pytest.mark.parametrize(
    ("declared", "value", "compute"),
    [
        (Price, Decimal("1.11"), lambda net: net * Decimal("1.19")),
        (Annotated[list[int], AfterValidator(sorted)], [2, 1], lambda given: [*given, 0]),
        (Annotated[float, AfterValidator(abs)], float("nan"), float),
        (Annotated[Decimal, BeforeValidator(str)], Decimal(1), Decimal),
        (Annotated[Point, AfterValidator(lambda point: Point(abs(point.x)))], Point(1), lambda point: Point(point.x)),
    ],
)
async def test_a_validator_that_only_normalizes_may_run_twice(declared, value, compute):
    cls = entity_of(declared, declared, compute)
    async with ActorSystem("memory://", shards=1, entities=[cls]) as system:
        await system.get(cls, "a").put(value)
        assert system.counters.commands == 1


def test_other_validators_keep_the_raw_input():
    with warnings.catch_warnings(action="error"):
        assert read_json('"3,5"', Annotated[Decimal, BeforeValidator(lambda text: text.replace(",", "."))]) == 3.5
        with pytest.raises(AttributeError):
            read_json("1", Annotated[int, BeforeValidator(lambda number: number.typo)])


@pytest.mark.parametrize(
    ("declared", "valid", "invalid"),
    [
        pytest.param(EmailStr, "ann@example.com", "ann", marks=NEEDS_DEV),
        pytest.param(EmailStr | None, "ann@example.com", "ann", marks=NEEDS_DEV),
        (AwareDatetime, datetime(2030, 1, 1, tzinfo=UTC), datetime.fromisoformat("2030-01-01T00:00")),
        (Annotated[PastDate, "a birthday"], date(2000, 1, 1), date(9000, 1, 1)),
    ],
)
async def test_a_type_of_pydantic_works_as_a_parameter_a_field_and_a_reply(declared, valid, invalid):
    cls = entity_of(declared, declared)
    async with ActorSystem("memory://", shards=1, entities=[cls]) as system:
        assert await system.get(cls, "a").put(valid) == valid
        with pytest.raises(InvalidValue):
            await system.get(cls, "a").put(invalid)
        api = Api(system, authorize=lambda call: Allow("ann"), entities={cls: [cls.put]})
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://test") as http:
            for value, status in ((valid, 200), (invalid, 400)):
                answer = await http.post("/item/a/put", json={"value": str(value).replace(" ", "T")})
                assert answer.status_code == status


def test_elsewhere_the_error_names_the_form_that_works():
    @dataclass
    class Booking:
        at: AwareDatetime

    with pytest.raises(DeclarationError, match=r"Annotated\[datetime, AwareDatetime]"):
        Encoding(Booking, "")
    with pytest.raises(DeclarationError, match="BaseModel"):
        Encoding(HttpUrl, "")
