"""For generated annotations and inputs, a handler gets exactly what Pydantic gives, or both refuse the input."""

import html
import json
from collections import Counter
from dataclasses import dataclass, is_dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any

import annotated_types
import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, StringConstraints, WrapValidator
from typing_extensions import TypedDict

from actorkit._base.serialization.signatures import Signature
from actorkit.http import ApiSettings
from actorkit.http.inputs import Arguments
from actorkit.problems import Problem

pytestmark = pytest.mark.thorough

RUNS = Counter()


def counted(name, function):
    def validator(value):
        RUNS[name] += 1
        return function(value)

    return validator


def zero_if_invalid(value, handler):
    RUNS["wrap"] += 1
    try:
        return handler(value)
    except pydantic.ValidationError:
        return 0


def with_earlier_fields(value, info):
    RUNS["info"] += 1
    return f"{value} after {sorted(info.data or ())}"


def even(number):
    if number % 2:
        raise ValueError("it is odd")
    return number


def split(given):
    if isinstance(given, str):
        return given.split(",")
    return given


UUID_4 = "c0ffee00-0000-4000-8000-000000000000"
UUID_1 = "c0ffee00-0000-1000-8000-000000000000"
NUMBERS = [-1, 0, 2, 7]
TEXTS = ["", "  ", " Ann ", "R & D", "1234 5678"]
CATALOGUE = [
    (pydantic.PositiveInt, NUMBERS),
    (pydantic.NonPositiveInt, NUMBERS),
    (pydantic.StrictInt, [1, 1.5, True]),
    (pydantic.StrictBool, [True, 1]),
    (pydantic.StrictStr, ["a", 1]),
    (pydantic.conint(ge=0, multiple_of=2), NUMBERS),
    (pydantic.NegativeFloat, [-0.5, -1, 0.5]),
    (pydantic.FiniteFloat, [0.5, 3]),
    (pydantic.condecimal(max_digits=4, decimal_places=2), ["1.50", "1.505", "123.45"]),
    (pydantic.condate(ge=date(2030, 1, 1)), ["2030-01-01", "2029-12-31"]),
    (Annotated[datetime, Field(lt=datetime(2031, 1, 1, tzinfo=UTC))], ["2030-01-01T10:00:00Z", "2032-01-01T10:00:00Z"]),
    (Annotated[date, pydantic.Strict()], ["2030-01-01", "soon"]),
    (Annotated[Decimal, annotated_types.Interval(gt=0, le=10)], ["0", "10", "2.5"]),
    (pydantic.UUID4, [UUID_4, UUID_1]),
    (pydantic.Base64Bytes, ["aW52b2ljZSAyMDMw", "YUdrPQ==", "a"]),
    (pydantic.Base64UrlBytes, ["_-8=", "a"]),
    (pydantic.Base64Str, ["YUdrPQ==", "a"]),
    (pydantic.Json[list[int]], ["[1, 2]", "[", '["a"]']),
    (Annotated[str, StringConstraints(strip_whitespace=True, to_upper=True, min_length=1)], TEXTS),
    (Annotated[str, StringConstraints(pattern="^ [A-Z]", to_lower=True)], TEXTS),
    (Annotated[str, annotated_types.Len(1, 5), "a label", max], TEXTS),
    (Annotated[str, annotated_types.Predicate(str.isspace)], TEXTS),
    (pydantic.conlist(int, min_length=1, max_length=2), [[], [1], [1, 2, 3]]),
    (pydantic.conset(int, min_length=2), [[1, 1], [1, 2]]),
    (Annotated[int, AfterValidator(counted("double", lambda number: 2 * number)), Field(le=6)], NUMBERS),
    (Annotated[int, AfterValidator(counted("even", even))], NUMBERS),
    (Annotated[str, AfterValidator(counted("escape", html.escape))], TEXTS),
    (Annotated[str, Field(pattern=r"^\d{4} \d{4}$"), AfterValidator(counted("card", lambda text: text[:4]))], TEXTS),
    (Annotated[str, Field(min_length=1), BeforeValidator(counted("strip", lambda text: str(text).strip()))], TEXTS),
    (Annotated[list[pydantic.PositiveInt], BeforeValidator(counted("split", split))], ["1,2", "0,1", [3]]),
    (Annotated[int, PlainValidator(counted("length", lambda given: len(str(given))))], ["abc", 10]),
    (Annotated[pydantic.PositiveInt, WrapValidator(zero_if_invalid)], [*NUMBERS, "none"]),
    (Annotated[str, AfterValidator(with_earlier_fields)], TEXTS),
]
"""Pydantic's documented types, constraints and validators, each with valid and invalid JSON."""


@dataclass
class Drawn:
    """Our annotation, its twin with dataclasses in place of structs, and a strategy for its JSON."""

    declared: Any
    twin: Any
    inputs: Any


def in_collection(inner, kind):
    if kind is list:
        return Drawn(list[inner.declared], list[inner.twin], st.lists(inner.inputs, max_size=2))
    if kind is dict:
        inputs = st.dictionaries(st.sampled_from("ab"), inner.inputs)
        return Drawn(dict[str, inner.declared], dict[str, inner.twin], inputs)
    inputs = st.tuples(st.integers(0, 1), inner.inputs).map(list)
    return Drawn(tuple[int, inner.declared], tuple[int, inner.twin], inputs)


def optional(inner):
    return Drawn(inner.declared | None, inner.twin | None, st.none() | inner.inputs)


def in_union(inner):
    """A list beside a number. msgspec stores no union of two arrays, two objects or two kinds of text."""
    members = in_collection(inner, list)
    number = pydantic.PositiveInt
    return Drawn(members.declared | number, members.twin | number, members.inputs | st.sampled_from(NUMBERS))


def record(kind, first, second):
    if kind == "typed dict":
        return TypedDict("Record", {"first": first, "second": second})
    fields = [("first", first), ("second", second), ("count", pydantic.PositiveInt, 0)]
    if kind == "struct":
        return msgspec.defstruct("Record", fields)
    return make_dataclass("Record", fields)


def in_record(kind, first, second):
    inputs = st.fixed_dictionaries({"first": first.inputs, "second": second.inputs})
    if kind in ("struct", "dataclass"):
        inputs |= st.fixed_dictionaries({"first": first.inputs, "second": second.inputs, "count": st.integers(0, 2)})
    twin = record(kind.replace("struct", "dataclass"), first.twin, second.twin)
    return Drawn(record(kind, first.declared, second.declared), twin, inputs)


def nested(kinds):
    def extend(inner):
        return st.one_of(
            st.builds(in_collection, inner, st.sampled_from([list, dict, tuple])),
            st.builds(optional, inner),
            st.builds(in_union, inner),
            st.builds(in_record, st.sampled_from(kinds), inner, inner),
        )

    leaves = [Drawn(declared, declared, st.sampled_from(inputs)) for declared, inputs in CATALOGUE]
    return st.recursive(st.sampled_from(leaves), extend, max_leaves=3)


def shown(value):
    """Return a form in which a struct equals its twin, and 1 differs from 1.0."""
    if is_dataclass(value):
        return "record", shown(vars(value))
    if isinstance(value, msgspec.Struct):
        return "record", shown(msgspec.structs.asdict(value))
    if isinstance(value, dict):
        return {key: shown(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value).__name__, [shown(each) for each in value]
    return type(value), value


def outcome(validate, refusals):
    RUNS.clear()
    try:
        return shown(validate()), dict(RUNS)
    except refusals:
        return "refused"


def signature_of(declared):
    def take(value: declared) -> None: ...

    return Signature("Test", take, {}, bound=False)


@settings(max_examples=150, deadline=None)
@given(nested(["struct", "dataclass", "typed dict"]), st.data())
def test_json_gets_the_result_of_pydantic_and_each_validator_runs_as_often(drawn, data):
    signature = signature_of(drawn.declared)
    body = Arguments(signature, "Test.take")
    adapter = pydantic.TypeAdapter(drawn.twin)
    for sent in data.draw(st.lists(drawn.inputs, min_size=3, max_size=3)):
        text = json.dumps({"value": sent})
        expected = outcome(lambda: adapter.validate_json(json.dumps(sent)), pydantic.ValidationError)  # noqa: B023
        assert outcome(lambda: signature.from_json(text)[0], TypeError) == expected  # noqa: B023
        assert outcome(lambda: body.read(text.encode(), ApiSettings())["value"], Problem) == expected  # noqa: B023


@settings(max_examples=150, deadline=None)
@given(nested(["dataclass", "typed dict"]), st.data())
def test_objects_get_the_result_of_validate_call_and_are_not_validated_on_arrival(drawn, data):
    signature = signature_of(drawn.declared)

    @pydantic.validate_call
    def reference(value: drawn.twin):
        return value

    def sent_and_received(sent):
        bound = signature.bind((sent,), {})
        return signature.decode_sent(signature.encode_sent(bound), signature.sent_digest(bound))[0]

    for sent in data.draw(st.lists(drawn.inputs, min_size=3, max_size=3)):
        expected = outcome(lambda: reference(sent), pydantic.ValidationError)  # noqa: B023
        assert outcome(lambda: sent_and_received(sent), TypeError) == expected  # noqa: B023


@pytest.mark.heavy
@settings(max_examples=150, deadline=None)
@given(st.sampled_from(["struct", "dataclass", "typed dict"]), nested(["dataclass"]), nested(["dataclass"]), st.data())
def test_a_record_is_validated_as_its_fields_are_and_only_once(kind, first, second, data):
    drawn = in_record(kind, first, second)
    signature = signature_of(drawn.declared)
    fields = {"first": data.draw(first.inputs), "second": data.draw(second.inputs)}

    def passed_twice():
        return signature.bind(signature.bind((drawn.declared(**fields),), {}), {})[0]

    expected = outcome(lambda: pydantic.TypeAdapter(drawn.twin).validate_python(fields), pydantic.ValidationError)
    assert outcome(passed_twice, TypeError) == expected
