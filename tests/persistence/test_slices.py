"""A value that is encoded or decoded in slices is the same as one that is handled in one piece."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any, Generic, TypeVar
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import UNSET, Struct, UnsetType, field
from pydantic import BaseModel

from actorkit.persistence import slices
from actorkit.serialization.encoding import encoder_of
from actorkit.serialization.models import loaded
from actorkit.serialization.values import find_alteration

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


NUMBERS = st.lists(st.integers(-(2**40), 2**40), max_size=20)
TIMES = st.integers(0, 10**6).map(lambda n: datetime.fromtimestamp(n, timezone(timedelta(hours=n % 3))))
WHOLES = st.builds(
    Whole,
    st.dictionaries(st.integers(0, 99), st.builds(Packed, NUMBERS)),
    st.none() | st.builds(Renamed, some_words=st.sets(st.text("abc"))),
    st.lists(st.builds(Plain, st.lists(NUMBERS, max_size=4)), max_size=4),
    st.dictionaries(st.text("ab"), st.builds(Model, numbers=NUMBERS), max_size=3),
    st.dictionaries(TIMES, NUMBERS.map(tuple), max_size=3),
    NUMBERS,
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
