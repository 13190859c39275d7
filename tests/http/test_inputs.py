"""Harmless variants of a request, declared checks and masks, and what the document says about them."""

import json
import math
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Literal

import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PlainSerializer, PositiveInt, create_model

from actorkit._base.serialization.public_json import encode
from actorkit._base.serialization.signatures import Signature
from actorkit.errors import DeclarationError
from actorkit.http import ApiSettings
from actorkit.http.inputs import Arguments, Parameter, read_query
from actorkit.http.schemas import Schemas
from actorkit.problems import Problem

pytestmark = pytest.mark.thorough


def body_of(function):
    return Arguments(Signature("Test", function, {}, bound=False), "Test.take")


def read(declared, sent):
    def take(value: declared) -> None: ...

    return body_of(take).read(json.dumps({"value": sent}).encode("utf-8-sig"), ApiSettings())["value"]


def model_with(declared):
    return create_model("Holder", held=(declared, ...))


@pytest.mark.parametrize(
    ("declared", "sent", "expected"),
    [(int, 2.0, 2), (list[int | None], [1e3], [1000]), (Literal[1, 2], 2.0, 2), (int | float, 2.0, 2.0)],
)
def test_a_whole_number_may_have_a_point(declared, sent, expected):
    assert repr(read(declared, sent)) == repr(expected)
    assert repr(read(model_with(declared), {"held": sent}).held) == repr(expected)


@pytest.mark.parametrize(
    ("declared", "sent"),
    [
        (int, 2.5),
        (int, 2.0**53),
        (PositiveInt, -100),
        (datetime, "20300101"),
        (date | None, "86400"),
        (dict[datetime, int], {"20300101.5": 1}),
    ],
)
def test_a_wrong_value_gets_status_400(declared, sent):
    for arguments in ((declared, sent), (model_with(declared), {"held": sent})):
        with pytest.raises(Problem) as raised:
            read(*arguments)
        assert raised.value.status == 400


def test_a_bug_in_a_validator_is_not_the_clients_fault():
    with pytest.raises(DeclarationError):
        read(Annotated[int, AfterValidator(lambda number: number + "")], 1)


@pytest.mark.parametrize("body", [b"", b"\r\n", b"null", b"\xef\xbb\xbf"])
def test_a_call_without_arguments_needs_no_body(body):
    def take() -> None: ...

    assert body_of(take).read(body, ApiSettings()) == {}


def test_blank_fields_of_a_form_are_absent():
    parameters = {"limit": Parameter(int, "", 20), "by": Parameter(str, ""), "in": Parameter(list[int], "", None, True)}
    assert read_query("limit=&by=&in=&in=3", parameters) == {"limit": 20, "in": [3]}
    with pytest.raises(Problem, match="repeated"):
        read_query("by=&by=bob", parameters)


@pytest.mark.parametrize("is_input", [True, False])
@pytest.mark.parametrize(
    "item", [object(), range(5), str.lower, {"max": 5}], ids=["marker", "range", "function", "dict"]
)
def test_metadata_of_other_libraries_is_left_alone(item, is_input):
    schemas = Schemas()
    schemas.of(make_dataclass("Card", [("number", Annotated[str, item])]), "Test.take", is_input=is_input)
    assert schemas.components["Card"]["properties"] == {"number": {"type": "string"}}


def test_a_first_validator_gets_json_of_any_form():
    tags = Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]
    assert read(tags, "a,b") == ["a", "b"]
    assert read(pydantic.Json[list[int]], "[1]") == [1]
    with pytest.raises(Problem, match="expected array, got integer"):
        read(tags, 5)


@pytest.mark.parametrize("item", [..., b"cents", {"unit": "cents"}, pydantic.SkipValidation])
def test_harmless_metadata_is_accepted(item):
    assert Schemas().of(Annotated[int, item], "Test.take", is_input=False) == {"type": "integer"}


def test_a_users_label_is_not_taken_for_a_sealed_value():
    assert encode({"__sealed__": "true"}) == b'{"__sealed__":"true"}'


@pytest.mark.parametrize("mask", [PlainSerializer(lambda number: "****"), Field(exclude=True)])
def test_a_mask_outside_a_model_is_refused(mask):
    masked = Annotated[str, mask]
    card = make_dataclass("Card", [("number", masked)])
    for declared in (masked | None, list[card], pydantic.dataclasses.dataclass(card)):
        with pytest.raises(DeclarationError, match=r"Purse\.card .* would be ignored"):
            Schemas().of(declared, "Purse.card", is_input=False)


@dataclass
class Range:
    counts: list[PositiveInt] | None
    default: float = math.inf


class Price(BaseModel):
    amount: Decimal
    ceiling: float = math.inf


def test_the_document_has_bounds_and_distinct_titles_but_no_infinity():
    def take(within: Range, price: Price, count: PositiveInt, limit: float = math.inf) -> None: ...

    schemas = Schemas()
    schemas.of(Price, "Test.take", is_input=False)
    properties = body_of(take).describe(schemas)["properties"]
    assert properties["count"] == {"type": "integer", "exclusiveMinimum": 0}
    assert properties["limit"] == {"type": "number"}
    assert schemas.components["Range"]["properties"]["default"] == {"type": "number"}
    assert b"exclusiveMinimum" in encode(schemas.components)
    assert sorted(each["title"] for each in schemas.components.values()) == ["Price", "PriceInput", "Range"]


class Black(BaseModel):
    pet: Literal["cat"]
    colour: Literal["black"]


class White(BaseModel):
    pet: Literal["cat"]
    colour: Literal["white"]


class Dog(BaseModel):
    pet: Literal["dog"]


Cat = Annotated[Black | White, Field(discriminator="colour")]


@pytest.mark.parametrize("declared", [Cat | Dog, Cat | Dog | None, Annotated[Cat | Dog, Field(discriminator="pet")]])
def test_a_union_can_extend_another(declared):
    for guest in (White(pet="cat", colour="white"), Dog(pet="dog")):
        assert read(declared, dict(guest)) == guest
        assert read(model_with(declared), {"held": dict(guest)}).held == guest
    schemas = Schemas()
    schemas.of(model_with(declared), "Hotel.book", is_input=True)
    assert "discriminator" not in schemas.components["Holder"]["properties"]["held"]


@dataclass
class Beat:
    volts: int


@dataclass
class Batch:
    beats: list[Beat]


class Narrow(BaseModel, extra="forbid"):
    volts: int


class Wide(Narrow):
    amperes: int


@pytest.mark.parametrize(
    ("declared", "sent", "expected"),
    [
        (int, 1, 1),
        (Batch, {"beats": [{"volts": 1.0, "new": {"a": 1}}], "new": 2}, Batch([Beat(1)])),
        (dict[str, int], {"new": 1}, {"new": 1}),
        (Narrow, {"volts": 1, "new": 2}, Narrow(volts=1)),
    ],
)
def test_unknown_fields_may_be_ignored(declared, sent, expected):
    def take(value: declared) -> None: ...

    body = json.dumps({"value": sent, "firmware": "2.0"}).encode()
    assert body_of(take).read(body, ApiSettings(ignore_unknown_fields=True)) == {"value": expected}
    with pytest.raises(Problem):
        body_of(take).read(body, ApiSettings())


def test_ignoring_unknown_fields_drops_none_that_a_member_of_a_union_has():
    holder = model_with(Narrow | Wide)

    def take(value: holder) -> None: ...

    body = json.dumps({"value": {"held": {"volts": 1, "amperes": 2.0, "new": 3}}}).encode()
    arguments = body_of(take).read(body, ApiSettings(ignore_unknown_fields=True))
    assert arguments["value"].held == Wide(volts=1, amperes=2)
    with pytest.raises(Problem, match="amperes: expected integer"):
        body_of(take).read(body.replace(b"2.0", b'"2"'), ApiSettings(ignore_unknown_fields=True))


def test_ignoring_unknown_fields_drops_none_that_a_validator_reads():
    def from_old_firmware(sent):
        return Beat(sent["volts"] + sent.get("kilovolts", 0) * 1_000)

    def take(value: Annotated[Beat, BeforeValidator(from_old_firmware)]) -> None: ...

    body = b'{"value": {"volts": 1, "kilovolts": 2}, "new": 3}'
    assert body_of(take).read(body, ApiSettings(ignore_unknown_fields=True)) == {"value": Beat(2_001)}


def test_an_ignored_field_is_not_blamed_for_a_wrong_value():
    def take(value: PositiveInt) -> None: ...

    with pytest.raises(Problem, match="greater than 0"):
        body_of(take).read(b'{"new": 3, "value": -1}', ApiSettings(ignore_unknown_fields=True))
