"""A value that is encoded or decoded in slices is the same as one that is handled in one piece."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from typing import Annotated, Any, Generic, TypeVar
from unittest.mock import patch
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import UNSET, Meta, Struct, UnsetType, field
from pydantic import BaseModel

from actorkit._base.serialization.comparison import find_difference
from actorkit._base.serialization.encoding import encoder_of
from actorkit._base.serialization.model_types import storable
from actorkit._base.serialization.models import loaded
from actorkit._base.serialization.values import find_alteration
from actorkit.persistence.recovering import slices
from actorkit.persistence.recovering.snapshots import encode_state, is_large
from tests.persistence.bulky_states import (
    PLACES,
    Catalog,
    Closed,
    Draft,
    Item,
    Ledger,
    Listing,
    Open,
    Pair,
    catalog,
    holding,
)

pytestmark = pytest.mark.thorough


class Packed(Struct, array_like=True, tag=True):
    numbers: list[int]


class Renamed(Struct, rename="camel", tag="renamed", omit_defaults=True, kw_only=True):
    some_words: set[str] = field(default_factory=set)
    unset: int | UnsetType = UNSET


@dataclass
class Plain:
    rows: list[list[int]]


class Model(BaseModel):
    numbers: list[int]


class Whole(Struct):
    packed: dict[int, Packed] = {}
    renamed: Renamed | None = None
    plain: list[Plain] = []
    models: dict[str, Model] = {}
    times: dict[datetime, tuple[int, ...]] = {}
    anything: Any = None
    phases: Sequence[Draft | Open[int] | Closed[int] | tuple[int, ...] | str] = []
    pair: Pair[int] | Ledger[int] | None = None
    groups: tuple[str, frozenset[frozenset[int]]] | None = None
    frozen: frozendict[str, frozendict[int, list[int]]] = frozendict()


NUMBERS = st.lists(st.integers(-(2**40), 2**40), max_size=20)
TIMES = st.integers(0, 10**6).map(lambda n: datetime.fromtimestamp(n, timezone(timedelta(hours=n % 3))))
KEYS = NUMBERS.map(tuple)
PHASES = st.builds(Draft) | st.builds(Open, NUMBERS.map(enumerate).map(dict)) | st.builds(Closed, NUMBERS)
WHOLES = st.builds(
    Whole,
    st.dictionaries(st.integers(0, 99), st.builds(Packed, NUMBERS)),
    st.none() | st.builds(Renamed, some_words=st.sets(st.text("abc"))),
    st.lists(st.builds(Plain, st.lists(NUMBERS, max_size=4)), max_size=4),
    st.dictionaries(st.text("ab"), st.builds(Model, numbers=NUMBERS), max_size=3),
    st.dictionaries(TIMES, NUMBERS.map(tuple), max_size=3),
    st.recursive(NUMBERS, lambda inner: st.lists(inner) | st.dictionaries(st.text("ab") | KEYS, inner), max_leaves=4),
    st.lists(PHASES | KEYS | st.text("ab"), max_size=4),
    st.builds(Pair, st.text("ab"), NUMBERS)
    | st.fixed_dictionaries({"title": st.just("a")}, optional={"rows": NUMBERS}),
    st.tuples(st.text("ab"), st.frozensets(NUMBERS.map(frozenset), max_size=3)),
    st.dictionaries(st.text("ab"), st.dictionaries(st.integers(0, 9), NUMBERS).map(frozendict)).map(frozendict),
)


@pytest.fixture(autouse=True, scope="module")
def small_slices():
    with patch.object(slices, "_SLICE_PARTS", 6), patch.object(slices, "_SLICE_BYTES", 12):
        yield


def encoded(value):
    return b"".join(asyncio.run(slices.encode_in_slices(value, checks=True)))


@settings(max_examples=30)
@given(WHOLES)
def test_either_encoding_is_read_by_either_decoder(value):
    for data in (encoded(value), encoder_of(Whole)(value)):
        at_once = msgspec.msgpack.decode(data, type=Whole, dec_hook=loaded)
        sliced = asyncio.run(slices.decode_in_slices(data, Whole))
        assert find_alteration(value, at_once) is None
        assert find_alteration(value, sliced) is None


def assert_same_as_in_one_piece(state):
    for data in (encoded(state), encode_state(state)):
        assert find_difference(state, slices.decoder_of(type(state))(data)) is None
        assert find_difference(state, asyncio.run(slices.decode_in_slices(data, type(state)))) is None


@pytest.mark.parametrize("place", PLACES)
def test_the_bulk_is_seen_and_kept_wherever_it_lies(place):
    declared, make = PLACES[place]
    assert is_large(holding(declared, make(list(range(6_000)))))
    state = holding(declared, make(list(range(20))))
    assert not is_large(state)
    assert_same_as_in_one_piece(state)


class Note(Struct):
    text: str


class Extensible(BaseModel, extra="allow"):
    pass


def test_bulk_in_a_text_a_key_or_a_model_is_seen():
    numbers = list(range(6_000))
    assert is_large([Note("x" * 100_000)] * 60)
    assert is_large([b"x" * 100_000] * 60)
    assert is_large({tuple(numbers): 1})
    assert is_large(Model(numbers=numbers))
    assert is_large(Extensible(numbers=numbers))


def test_a_time_zone_in_an_untyped_part_is_read_as_in_one_piece():
    noon = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    assert_same_as_in_one_piece(holding(tuple[datetime, Any], (noon, [noon] * 20)))


class Key(Struct, frozen=True):
    number: int


def test_a_time_zone_that_a_reader_would_drop_is_found():
    noon = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    declared = tuple[datetime, set[Any], list[str]]
    texts = ["order-0000009557"] * 20
    with pytest.raises(ValueError, match="time zone"):
        encoded(holding(declared, (noon, {(1, 2)}, texts)))
    assert_same_as_in_one_piece(holding(declared, (datetime.fromtimestamp(0, UTC), {(1, 2)}, texts)))


def test_a_time_zone_beside_records_as_keys_is_kept():
    noon = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    state = holding(tuple[datetime, dict[Key, int]], (noon, {Key(number): 1 for number in range(20)}))
    assert find_difference(state, asyncio.run(slices.decode_in_slices(encoded(state), type(state)))) is None


def test_a_time_zone_in_a_model_is_kept():
    noon = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))
    assert_same_as_in_one_piece(holding(Listing[list[datetime]], Listing[list[datetime]](content=[noon] * 20)))


def test_an_untyped_set_in_a_model_may_be_read_back_in_another_order():
    sparse = set(range(100))
    for number in set(range(100)) - {1, 8}:
        sparse.remove(number)
    assert_same_as_in_one_piece(holding(Catalog, changed(catalog(range(20)), anything=sparse)))


def test_a_model_is_stored_with_the_same_keys_in_the_same_order():
    state = holding(Catalog, catalog(range(20)))
    assert msgspec.msgpack.encode(msgspec.msgpack.decode(encoded(state))) == encode_state(state)


@pytest.mark.parametrize(
    ("other", "value"),
    [
        (dict[int, int], dict.fromkeys(range(20), 1)),
        (dict[str, list[int]], {"numbers": list(range(20))}),
        (Closed[int], Closed(list(range(20)))),
        (Any, {"numbers": list(range(20))}),
    ],
)
def test_a_map_beside_a_model_is_kept(other, value):
    assert_same_as_in_one_piece(holding(Model | other, value))
    assert_same_as_in_one_piece(holding(Model | other, Model(numbers=range(20))))


@pytest.mark.skipif("unhashable metadata in a union" not in PLACES, reason="platform: typing refuses such a union")
def test_a_union_may_have_metadata_without_a_hash():
    declared = Annotated[list[int], []] | None
    assert storable(declared) is declared
    assert_same_as_in_one_piece(holding(Annotated[list[int], []] | Item, list(range(20))))


@attrs.define(slots=False)
class Prepared:
    numbers: list[int]

    def __attrs_pre_init__(self):
        self.is_prepared = True


def test_the_pre_init_of_an_attrs_class_runs():
    assert_same_as_in_one_piece(holding(Prepared, Prepared(list(range(20)))))


def test_deep_nesting_does_not_exhaust_the_stack():
    nested = []
    for _ in range(600):
        nested = [nested]
    assert_same_as_in_one_piece(holding(Any, nested))


@attrs.define
class Short:
    numbers: list[int] = attrs.field(validator=attrs.validators.max_len(19))


class Reopened(Open[int]):
    pass


class Defaulted(Struct):
    numbers: list[int]
    limit: int | UnsetType = 5


def overfilled():
    short = Short([])
    short.numbers.extend(range(20))
    return short


class Freezing(Struct):
    numbers: list[int]
    few: Sequence[int] = ()

    def __post_init__(self):
        self.few = tuple(self.few)


class GrowingModel(Model):
    def model_post_init(self, context):
        self.numbers.append(0)


def changed(record, **attributes):
    for name, value in attributes.items():
        setattr(record, name, value)
    return record


MANY = list(range(20))


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Annotated[list[int], Meta(max_length=19)], MANY),
        (Annotated[list[int], Meta(min_length=21)] | None, MANY),
        (Draft | Open[int], Closed(MANY)),
        (Draft | Open[int], Reopened(dict(enumerate(MANY)))),
        (Draft | Closed[int], Closed([*MANY, "text"])),
        (tuple[list[int], int], (MANY, 1, 2)),
        (Pair[int], ("a", MANY)),
        (Ledger[int], {"rows": MANY}),
        (Ledger[int], {"title": "a", "rows": MANY, "other": 1}),
        (Sequence[int], tuple(MANY)),
        (Any, [*MANY, (1, 2)]),
        (Any, {"a": MANY, "b": MANY}),
        (Short, overfilled()),
        (Defaulted, Defaulted(MANY, UNSET)),
        (Freezing, changed(Freezing(MANY), few=[1])),
        (Model, GrowingModel(numbers=MANY)),
        (GrowingModel, GrowingModel(numbers=MANY)),
        (Model, changed(Model(numbers=[]), numbers=[*MANY, "text"])),
        (Catalog, changed(catalog(MANY), _count=0)),
        (Catalog, changed(catalog(MANY), anything=Key(1))),
        (Catalog, changed(catalog(MANY), anything=MANY, extra=MANY)),
        (Item | Catalog, Model(numbers=MANY)),
        (Item | dict[str, Any], {"__model__": "Item", "number": 1, "more": MANY}),
        (Item | list[dict[Key, int]], [{Key(number): 1} for number in MANY]),
    ],
)
def test_what_fails_in_one_piece_fails_in_slices(declared, value):
    state = holding(declared, value)
    with pytest.raises((ValueError, msgspec.DecodeError)):
        encoded(state)
    data = encode_state(state)
    try:
        at_once = slices.decoder_of(type(state))(data)
    except msgspec.DecodeError as error:
        with pytest.raises(type(error)):
            asyncio.run(slices.decode_in_slices(data, type(state)))
    else:
        assert find_difference(state, at_once) is not None
        assert find_difference(at_once, asyncio.run(slices.decode_in_slices(data, type(state)))) is None


def test_an_object_in_two_slices_is_found():
    packed = {number: Packed([number]) for number in range(20)}
    with pytest.raises(ValueError, match=r"packed\[\.\.\.\] is the same object"):
        encoded(Whole(packed | {20: packed[0]}))
    numbers = list(range(20))
    with pytest.raises(ValueError, match="is the same object"):
        encoded(Whole({1: Packed(numbers)}, plain=[Plain([numbers])]))


def test_an_alteration_in_any_slice_is_found():
    with pytest.raises(ValueError, match="would be read back"):
        encoded(Whole(plain=[Plain([list(range(20)), (1, 2)])]))
    with pytest.raises(ValueError, match="defaultdict"):
        encoded(Whole(defaultdict(list, {number: Packed([]) for number in range(20)})))


class Growing(Struct):
    numbers: list[int]

    def __post_init__(self):
        self.numbers.append(0)


def test_a_post_init_that_changes_the_value_is_found():
    with pytest.raises(ValueError, match="__post_init__"):
        encoded(Growing(list(range(20))))


T = TypeVar("T")


@dataclass
class Page(Generic[T]):
    entries: list[T]


@dataclass
class PackedPage(Page[Packed]):
    pass


@pytest.mark.parametrize(
    ("value", "declared"),
    [
        (PackedPage([Packed([number]) for number in range(20)]), PackedPage),
        ({(1, 2): list(range(20))}, dict[Any, list[int]]),
        ({tuple(range(20))}, set[Any]),
    ],
)
def test_a_type_that_depends_on_its_surroundings_is_decoded_as_in_one_piece(value, declared):
    data = msgspec.msgpack.encode(value)
    assert asyncio.run(slices.decode_in_slices(data, declared)) == msgspec.msgpack.decode(data, type=declared)


class Unchecked(msgspec.Struct):
    number: int | None


class SelfChecking(Unchecked):
    def __post_init__(self):
        assert self.number is not None


@pytest.mark.parametrize(("element", "fewest", "most"), [(Unchecked, 20, 40), (SelfChecking, 64, 130)])
async def test_cheap_slices_share_a_turn_and_those_that_run_python_code_do_not(element, fewest, most):
    value = [element(1_000 + n) for n in range(6_400)]
    with patch.object(slices, "_SLICE_BYTES", 1_200):
        decoding = asyncio.ensure_future(slices.decode_in_slices(msgspec.msgpack.encode(value), list[element]))
        turns = 0
        while not decoding.done():
            await asyncio.sleep(0)
            turns += 1
    assert decoding.result() == value
    assert fewest <= turns <= most
