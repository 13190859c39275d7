"""Long collections are checked and hashed in bulk, with the same results as their elements one by one."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal, localcontext
from enum import Enum
from typing import NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit._base.serialization.signatures import Signature
from actorkit._base.serialization.values import EXACT, canonical, find_alteration

BERLIN = ZoneInfo("Europe/Berlin")


class Unit(Enum):
    PIECE = "piece"
    BOX = "box"


class Place(NamedTuple):
    row: int
    level: float = 0.0


def first_day() -> date:
    return date(2030, 1, 1)


@dataclass
class Parcel:
    places: list[Place] = field(default_factory=list)
    day: date = field(default_factory=first_day)


class Line(msgspec.Struct, tag=True):
    price: Decimal
    at: datetime | None = None
    unit: Unit = Unit.PIECE
    note: str | msgspec.UnsetType = msgspec.UNSET
    tags: frozenset[str] = frozenset()
    parcels: dict[str, Parcel] = {}


class Discount(msgspec.Struct, tag=True):
    price: Decimal


def order(lines: list[Line | Discount]) -> None: ...


PRICES = st.decimals(allow_nan=False)
PLACES = st.builds(Place, st.integers(0, 2), st.sampled_from([0.0, 1.0, 1.5]))
PARCELS = st.builds(Parcel, st.lists(PLACES, max_size=6), st.sampled_from([first_day(), date(2031, 2, 3)]))
LINES = st.builds(
    Line,
    PRICES,
    st.none() | st.datetimes(timezones=st.sampled_from([None, UTC, BERLIN])),
    st.sampled_from(Unit),
    st.sampled_from([msgspec.UNSET, "", "note"]),
    st.frozensets(st.sampled_from("ab")),
    st.dictionaries(st.sampled_from("abcdefg"), PARCELS),
)


@pytest.mark.thorough
@given(
    lines=st.lists(LINES | st.builds(Discount, PRICES), min_size=5, max_size=14),
    defaults=st.sampled_from([None, EXACT, {id(first_day): date(2031, 2, 3)}]),
)
def test_a_list_is_hashed_as_its_elements_are(lines, defaults):
    one_by_one = [canonical(each, defaults) for each in lines]
    assert msgspec.msgpack.encode(canonical(lines, defaults)) == msgspec.msgpack.encode(one_by_one)


def digests() -> list[str]:
    parcels = {str(n): Parcel([Place(n, n / 2)] * n, date(2030, 1, 1 + n % 2)) for n in range(7)}
    lines = [
        Line(Decimal(f"{n - 9}0.500E{n - 30}"), datetime(2030, 6, 1, n, tzinfo=zone), unit, parcels=parcels)
        for n in range(20)
        for zone, unit in ((UTC, Unit.PIECE), (BERLIN, Unit.BOX))
    ]
    discounts = [Discount(Decimal(each)) for each in ("-0.00", "100", "0.010", "-Infinity", "1" * 50, "1E+999999999")]
    signature = Signature("Shop", order, {}, bound=False)
    bound = signature.bind(([*lines, Line(Decimal(1), note="note"), *discounts],), {})
    return [signature.digest(bound, defaults).hex() for defaults in (None, EXACT)]


@pytest.mark.parametrize("precision", [2, 28])
def test_the_digests_are_those_that_earlier_releases_have_stored(precision):
    with localcontext(prec=precision, capitals=0):
        assert digests() == ["fd7a8d0a77bf899ffc0de9bc385ab5f6", "4fd337a923549caf0e93b77f45af46c1"]


@pytest.mark.parametrize(
    ("original", "decoded"),
    [
        (Decimal("1.50"), Decimal("1.5")),
        (datetime(2030, 1, 1, 1, tzinfo=timezone(timedelta(hours=1))), datetime(2030, 1, 1, tzinfo=UTC)),
        (datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/London")), datetime(2030, 1, 1, tzinfo=UTC)),
    ],
)
def test_one_value_among_many_that_is_equal_but_not_the_same_is_found(original, decoded):
    assert find_alteration([decoded] * 9, [decoded] * 9) is None
    assert find_alteration([*[decoded] * 9, original], [decoded] * 10) is not None
