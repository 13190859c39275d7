"""The comparison of forms says what msgspec does: what is accepted decodes, and what always decodes is accepted."""

import enum
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import product
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET, Meta, UnsetType

from actorkit import Event, added
from actorkit._base.serialization.encoding import Encoding
from actorkit._base.serialization.schemas import (
    Incompatibility,
    encode_schema,
    format_schema,
    incompatibilities,
    schema_of,
)
from actorkit.errors import DeclarationError

pytestmark = pytest.mark.thorough


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class MoreColours(enum.Enum):
    RED = "red"
    BLUE = "blue"
    GREEN = "green"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Sample(NamedTuple):
    """A type, and values of it of which one fails wherever any does."""

    type: Any
    values: list[Any]


ZONED, LOCAL = datetime(2024, 2, 29, 12, tzinfo=UTC), datetime(2024, 2, 29, 12)  # noqa: DTZ001 - both are types
PLAIN = [
    Sample(None, [None]),
    Sample(bool, [True, False]),
    Sample(int, [0, 1, 3, -1, -(2**63), 2**64 - 1]),
    Sample(Annotated[int, Meta(ge=0)], [0, 1, 3, 2**64 - 1]),
    Sample(Annotated[int, Meta(gt=0, le=3)], [1, 2, 3]),
    Sample(Annotated[int, Meta(multiple_of=2)], [0, 2, -2, 10]),
    Sample(Annotated[int, Meta(multiple_of=6)], [0, 6, -6, 12]),
    Sample(float, [0.0, 1.5, -1.5, 1e300, float("nan")]),
    Sample(Annotated[float, Meta(gt=0)], [0.5, 1.0, 1e300]),
    Sample(str, ["", "red", "x", "long enough"]),
    Sample(Annotated[str, Meta(min_length=2, max_length=4)], ["ab", "abcd", "1234"]),
    Sample(Annotated[str, Meta(pattern="^[a-z]+$")], ["a", "red", "abcdefghijklmnopqrst"]),
    Sample(bytes, [b"", b"red"]),
    Sample(date, [date(2024, 2, 29)]),
    Sample(datetime, [ZONED, LOCAL]),
    Sample(Annotated[datetime, Meta(tz=True)], [ZONED]),
    Sample(Annotated[datetime, Meta(tz=False)], [LOCAL]),
    Sample(time, [time(1, 2), time(1, 2, tzinfo=UTC)]),
    Sample(Annotated[time, Meta(tz=False)], [time(1, 2)]),
    Sample(timedelta, [timedelta(0), timedelta(days=-3, microseconds=5)]),
    Sample(UUID, [UUID(int=7)]),
    Sample(Decimal, [Decimal("1.50"), Decimal(3)]),
    Sample(Colour, list(Colour)),
    Sample(MoreColours, list(MoreColours)),
    Sample(Level, list(Level)),
    Sample(Literal["red"], ["red"]),
    Sample(Literal["red", "blue", 1], ["red", "blue", 1]),
    Sample(Any, [None, True, 7, 1.5, "red", b"x", [1], {"a": 1}]),
]


def list_of(each: Sample) -> Sample:
    return Sample(list[each.type], [[], *([value] for value in each.values)])


def set_of(each: Sample) -> Sample:
    return Sample(set[each.type], [[], *([value] for value in each.values)])


def optional(each: Sample) -> Sample:
    return Sample(each.type | None if each.type is not None else None, [None, *each.values])


def tuple_of(*each: Sample) -> Sample:
    longest = max(len(sample.values) for sample in each)
    rows = [tuple(sample.values[n % len(sample.values)] for sample in each) for n in range(longest)]
    return Sample(tuple[*(sample.type for sample in each)], rows)


def map_of(each: Sample) -> Sample:
    return Sample(dict[str, each.type], [{}, *({"a": value} for value in each.values)])


CONTAINERS = [list_of(PLAIN[2]), set_of(PLAIN[2]), list_of(PLAIN[9]), tuple_of(PLAIN[2], PLAIN[2]), map_of(PLAIN[2])]
"""Of whole numbers and texts."""
SAMPLES = [*PLAIN, *CONTAINERS]


def event_with(type: Any) -> type[Event]:
    return make_event({"it": type})


def make_event(fields: dict[str, Any], **defaults: Any) -> Any:
    return type(Event)("Made", (Event,), {"__annotations__": fields, "__module__": __name__, **defaults})


def fits(own: Any, stored: Any) -> bool:
    return not incompatibilities(schema_of(own), encode_schema(schema_of(stored)))


def all_decode(own: Any, stored: Any, values: list[Any]) -> bool:
    encode, decode = Encoding(stored, "").encode, Encoding(own, "").decode
    for value in values:
        try:
            decode(encode(stored(value)))
        except msgspec.ValidationError:
            return False
    return True


def test_whatever_msgspec_reads_of_all_values_fits_and_nothing_else() -> None:
    events = [(sample, event_with(sample.type)) for sample in SAMPLES]
    wrong = [
        f"{sample.type} read as {own_sample.type}"
        for (sample, stored), (own_sample, own) in product(events, events)
        if fits(own, stored) is not all_decode(own, stored, sample.values)
    ]
    assert not wrong, "\n".join(wrong)


def pairs() -> st.SearchStrategy[tuple[Sample, Sample]]:
    """Two types that are built alike, and differ here and there."""
    plain = st.sampled_from(PLAIN)
    leaves = plain.map(lambda sample: (sample, sample)) | st.tuples(plain, plain)

    def both(make: Any) -> Any:
        return lambda pair: (make(pair[0]), make(pair[1]))

    def larger(inner: st.SearchStrategy[tuple[Sample, Sample]]) -> st.SearchStrategy[tuple[Sample, Sample]]:
        two = st.tuples(inner, inner).map(lambda two: (tuple_of(two[0][0], two[1][0]), tuple_of(two[0][1], two[1][1])))
        widened = inner.map(lambda pair: (pair[0], optional(pair[1])))
        records = st.tuples(inner, inner).map(record_pair)
        return st.one_of(*(inner.map(both(make)) for make in (list_of, map_of, optional)), two, widened, records)

    return st.recursive(leaves, larger, max_leaves=4)


def record_pair(two: tuple[tuple[Sample, Sample], tuple[Sample, Sample]]) -> tuple[Sample, Sample]:
    (a, own_a), (b, own_b) = two
    return record_of(a, b), record_of(own_a, own_b)


def record_of(a: Sample, b: Sample) -> Sample:
    record = make_dataclass("Made", [("a", a.type), ("b", b.type)])
    return Sample(record, [record(*values) for values in tuple_of(a, b).values])


@given(pairs())
def test_the_same_holds_of_types_in_types(pair: tuple[Sample, Sample]) -> None:
    sample, own_sample = pair
    stored, own = event_with(sample.type), event_with(own_sample.type)
    assert fits(own, stored) is all_decode(own, stored, sample.values)
    assert fits(stored, stored)


def missing(own: Any, stored: Any) -> list[str]:
    """The fields that only one of them has."""
    found = incompatibilities(schema_of(own), encode_schema(schema_of(stored)))
    assert all(misfit.lacking or "removed" in misfit.why for misfit in found)
    return [misfit.field for misfit in found]


class Money(msgspec.Struct):
    cents: int = 0


class RenamedMoney(msgspec.Struct):
    amount: int = 0


class MoneyWithNote(msgspec.Struct):
    cents: int = 0
    note: str = added(default="")


def test_a_field_that_is_not_stored_must_say_that_its_default_is_meant() -> None:
    stored = make_event({"cents": int})
    assert missing(make_event({"amount": int}), stored) == ["amount"]
    assert missing(make_event({"amount": int}, amount=0), stored) == ["amount"]
    assert missing(make_event({"cents": int, "note": str}, note=""), stored) == ["note"]
    assert missing(make_event({"cents": int, "note": str}, note=added(default="")), stored) == []
    assert missing(make_event({"cents": int, "tags": list[str]}, tags=added(default_factory=list)), stored) == []
    assert missing(make_event({"amount": int}, amount=msgspec.field(name="cents")), stored) == []
    assert missing(make_event({"cents": int, "note": str | UnsetType}, note=UNSET), stored) == []
    assert missing(make_event({}), stored) == []


def test_a_field_whose_default_is_not_meant_for_later_events_is_not_dropped() -> None:
    own = make_event({"cents": int})
    assert missing(own, make_event({"cents": int, "note": str}, note="")) == ["note"]
    assert missing(own, make_event({"cents": int, "tags": list[str]}, tags=msgspec.field(default_factory=list))) == [
        "tags"
    ]
    # Who reads without these is told, or has said what is meant.
    assert missing(own, make_event({"cents": int, "note": str})) == []
    assert missing(own, make_event({"cents": int, "note": str}, note=added(default=""))) == []
    assert missing(own, make_event({"cents": int, "note": str | UnsetType}, note=UNSET)) == []


@pytest.mark.parametrize("place", [lambda it: it, lambda it: it | None, lambda it: list[it], lambda it: dict[str, it]])
def test_the_same_holds_of_records_in_events(place: Any) -> None:
    stored = event_with(place(Money))
    assert missing(event_with(place(RenamedMoney)), stored) == ["it.amount", "it.cents"]
    assert missing(event_with(place(MoneyWithNote)), stored) == []


def test_an_added_field_has_its_default_where_an_event_lacks_it() -> None:
    event = make_event({"it": MoneyWithNote, "tags": list[str]}, tags=added(default_factory=list, name="labels"))
    read = msgspec.msgpack.decode(msgspec.msgpack.encode({"it": {"cents": 5}}), type=event)
    assert (read.it, read.tags) == (MoneyWithNote(5, ""), [])
    assert event(Money(1)) == event(Money(1), [])
    for wrong in ({}, {"default": 1, "default_factory": int}):
        with pytest.raises(DeclarationError):
            added(**wrong)


class Leaf(msgspec.Struct):
    next: Leaf | None = None
    size: int = 0


class OtherLeaf(msgspec.Struct):
    next: OtherLeaf | None = None
    size: str = ""


def test_a_type_that_has_itself_in_it_is_compared_once() -> None:
    stored = event_with(Leaf)
    assert fits(stored, stored)
    (misfit,) = incompatibilities(schema_of(event_with(OtherLeaf)), encode_schema(schema_of(stored)))
    assert misfit == Incompatibility("it.size", "int is stored, which cannot be read as str")


class Card(msgspec.Struct, tag=True):
    number: str


class Cash(msgspec.Struct, tag=True):
    coins: int


def test_records_of_a_union_are_told_by_their_tags() -> None:
    both = event_with(Card | Cash)
    assert fits(both, event_with(Card))
    assert fits(both, both)
    (misfit,) = incompatibilities(schema_of(event_with(Card)), encode_schema(schema_of(both)))
    assert misfit.why == "{coins} is stored, which cannot be read as {number}"
    assert not fits(both, event_with(Money))


class Point(msgspec.Struct, array_like=True):
    x: int
    y: int


class Turned(msgspec.Struct, array_like=True):
    y: int
    x: int


class Space(msgspec.Struct, array_like=True):
    x: int
    y: int
    z: int = added(default=0)


def test_records_without_names_keep_their_order() -> None:
    assert fits(event_with(Space), event_with(Point))
    assert fits(event_with(Point), event_with(Space))
    assert not fits(event_with(Turned), event_with(Point))
    assert not fits(event_with(Point), event_with(Money))


class Sparse(msgspec.Struct, omit_defaults=True):
    rate: int = 1
    tags: list[str] = []


class OtherSparse(msgspec.Struct, omit_defaults=True):
    rate: int = 2
    tags: list[str] = []


def test_a_default_that_was_left_out_when_stored_stays_what_it_was() -> None:
    assert fits(event_with(Sparse), event_with(Sparse))
    (misfit,) = incompatibilities(schema_of(event_with(OtherSparse)), encode_schema(schema_of(event_with(Sparse))))
    assert misfit.field == "it.rate"
    assert fits(event_with(OtherSparse), event_with(Money)) is False


class Status(enum.Enum):
    OPEN = enum.auto()
    CLOSED = enum.auto()


class LaterStatus(enum.Enum):
    """One more, in the middle: what was stored as closed would be read as held."""

    OPEN = enum.auto()
    HELD = enum.auto()
    CLOSED = enum.auto()


class OtherStatus(enum.Enum):
    """A member of its own has the number of another one that is gone; or a new name, nobody can tell."""

    OPEN = 1
    DONE = 2
    HELD = 3


class RenamedStatus(enum.Enum):
    OPEN = 1
    DONE = 2
    CLOSED = DONE


@pytest.mark.verifies("P16")
def test_an_enum_whose_members_have_other_numbers_does_not_fit() -> None:
    for place in (lambda it: it, lambda it: list[it], lambda it: it | None):
        stored = event_with(place(Status))
        for other, now in ((LaterStatus, "HELD"), (OtherStatus, "DONE")):
            (misfit,) = incompatibilities(schema_of(event_with(place(other))), encode_schema(schema_of(stored)))
            assert misfit.why == f"2 is stored for CLOSED, and now means {now}"
            assert misfit.misread
        assert fits(event_with(place(RenamedStatus)), stored)
        assert fits(event_with(place(int)), stored)


def enums() -> st.SearchStrategy[Any]:
    """Enums of the same few names and values."""
    texts, numbers = st.sampled_from("xyz"), st.integers(1, 3)
    members = [st.dictionaries(st.sampled_from("ABC"), values, min_size=1) for values in (texts, numbers)]
    return st.one_of(members).map(lambda members: enum.Enum("Made", members))


@pytest.mark.verifies("P16")
@given(enums(), enums())
def test_no_member_of_an_enum_is_taken_for_another(stored: Any, own: Any) -> None:
    """It is not read at all, or the program does not start. Only a text may have another name since."""
    found = incompatibilities(schema_of(event_with(own)), encode_schema(schema_of(event_with(stored))))
    encode, decode = Encoding(stored, "").encode, Encoding(own, "").decode
    taken_for_another = False
    for name, member in stored.__members__.items():
        try:
            read = decode(encode(member))
        except msgspec.ValidationError:
            continue
        is_renamed = isinstance(member.value, str) and name not in own.__members__
        taken_for_another |= not is_renamed and own.__members__.get(name) is not read
    assert any(misfit.misread for misfit in found) is taken_for_another


class Strict(msgspec.Struct, forbid_unknown_fields=True):
    pass


class Loose(TypedDict, total=False):
    cents: int
    note: str


@dataclass
class Plain:
    cents: int = 0
    tags: list[str] = field(default_factory=list)


def test_records_of_every_kind() -> None:
    assert not fits(event_with(Strict), event_with(Money))
    assert fits(event_with(Loose), event_with(Money))
    assert missing(event_with(Money), event_with(Plain)) == ["it.tags"]
    assert missing(event_with(Plain), event_with(Money)) == ["it.tags"]
    assert not fits(event_with(Money), event_with(Loose))


def test_equal_forms_are_equal_text_whatever_the_order() -> None:
    one = make_event({"note": str | None, "colour": Colour, "cents": int}, cents=0)
    other = make_event({"colour": Colour, "note": None | str, "cents": int}, cents=1)
    assert encode_schema(schema_of(one)) == encode_schema(schema_of(other))


def test_forms_are_described_as_people_write_them() -> None:
    event = make_event({"a": list[int] | None, "b": Colour, "c": Money, "d": dict[str, date]})
    told = "a: list[int] | None, b: 'blue' | 'red', c: {cents}, d: dict[str, date]"
    assert format_schema(encode_schema(schema_of(event))) == told
