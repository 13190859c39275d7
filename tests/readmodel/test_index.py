"""What is found by indexes is what looking at all entries finds, whatever has changed before, in the order of ids."""

from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Meta, Struct

from actorkit import PersistentActor, published
from actorkit.errors import DeclarationError
from actorkit.persistence.indexes import Index, by, by_range, by_window, declared_indexes
from actorkit.readmodel.conditions import ANY, after, at_least, at_most, before, between
from actorkit.readmodel.reading.lww_map import LwwMap
from actorkit.readmodel.view import View
from tests.persistence.actors import AccountState, Put
from tests.readmodel.conditions import meets

pytestmark = pytest.mark.thorough

NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)
NAIVE = NOON.replace(tzinfo=None)


class Slot(Struct, frozen=True):
    region: str | None = None
    price: int | float | None = None
    starts_at: datetime | None = None
    ends_at: datetime | None = None


INDEXED = declared_indexes("Slot", Slot, [by("region"), by_range("price"), by_window("starts_at", "ends_at")])
KEYS = [f"k{number}" for number in range(12)]
TIMES = st.integers(0, 40).map(lambda hours: NOON + timedelta(hours=hours))
SLOTS = st.builds(
    Slot,
    region=st.sampled_from(["eu", "us", None]),
    price=st.none() | st.integers(-3, 3) | st.sampled_from([0.5, float("nan"), float("inf")]),
    starts_at=st.none() | TIMES,
    ends_at=st.none() | TIMES,
)
CHANGES = st.lists(st.tuples(st.sampled_from(KEYS), st.none() | SLOTS), max_size=60)


def ranges(values: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    conditions = [values.map(condition) for condition in (before, after, at_most, at_least)]
    return st.one_of(values, *conditions, st.tuples(values, values).map(lambda bounds: between(*bounds)))


QUESTIONS = st.fixed_dictionaries(
    {},
    optional={
        "region": st.sampled_from(["eu", "us", "nowhere", ANY]),
        "price": ranges(st.integers(-4, 4) | st.just(0.5)),
        "starts_at": ranges(TIMES),
        "ends_at": ranges(TIMES),
    },
)


def all_that_meet(values: LwwMap[Slot], question: dict[str, Any]) -> list[str]:
    return [
        key
        for key, entry in sorted(values.entries.items())
        if all(wanted is ANY or meets(getattr(entry.value, name), wanted) for name, wanted in question.items())
    ]


@given(CHANGES, st.lists(QUESTIONS, max_size=4), st.integers(0, 13), st.sets(st.sampled_from([*KEYS, "unknown"])))
def test_what_is_found_is_what_looking_at_everything_finds(
    changes: list[tuple[str, Slot | None]], questions: list[dict[str, Any]], limit: int, ids: set[str]
) -> None:
    values: LwwMap[Slot] = LwwMap(indexed=INDEXED)
    for number, (key, slot) in enumerate(changes, 1):
        values.publish(key, number, slot)
        question = questions[number % len(questions)] if questions else {}
        expected = all_that_meet(values, question)
        assert list(values.find(question).entries) == expected
        assert values.find(question, limit=limit) == (
            {key: values.entries[key] for key in expected[:limit]},
            len(expected) > limit,
        )
        among = [key for key in expected if key in ids]
        assert list(values.find(question, ids=ids).entries) == among
        assert list(values.find(question, ids=ids, limit=limit).entries) == among[:limit]
        with mock.patch("actorkit.readmodel.reading.index._CHECKED_UNPLANNED_MAX", 0):  # the plans for larger views
            assert list(values.find(question).entries) == expected
            assert list(values.find(question, ids=ids, limit=limit).entries) == among[:limit]
        cheap = [key for key in expected if values.entries[key].value.price in (0, 1)]
        assert list(values.find(question, where=lambda slot: slot.price in (0, 1)).entries) == cheap


@pytest.mark.parametrize("limit", [1, 5, 30, None])
def test_a_value_and_a_range_that_are_intersected_midway_miss_no_entry(limit):
    values = LwwMap(indexed=INDEXED)
    for number in range(2_000):
        starts_at = NOON + timedelta(hours=number * 7 % 200)
        slot = Slot(f"r{number % 11}", number % 97, starts_at, starts_at + timedelta(hours=number % 5))
        values.publish(f"k{number}", 1, slot)
    for hours in range(0, 200, 9):
        begin = NOON + timedelta(hours=hours)
        window = {"starts_at": before(begin + timedelta(hours=30)), "ends_at": after(begin)}
        for ranged in (window, {"price": at_most(hours)}, window | {"price": at_least(50)}):
            question = {"region": f"r{hours % 11}", **ranged}
            assert list(values.find(question, limit=limit).entries) == all_that_meet(values, question)[:limit]


@given(CHANGES)
def test_nothing_is_left_of_what_has_gone(changes: list[tuple[str, Slot | None]]) -> None:
    values: LwwMap[Slot] = LwwMap(indexed=INDEXED)
    for number, (key, slot) in enumerate(changes, 1):
        values.publish(key, number, slot)
    for key in KEYS:
        values.publish(key, len(changes) + 1, None)
    indexes: Any = values.indexes
    assert indexes._by_field["region"]._keys == {}
    assert indexes._by_field["price"].values == {}
    assert indexes._windows[0]._starts_by_class == indexes._windows[0]._longest == {}
    for question in ({}, {"region": "eu"}, {"price": at_least(-9)}, {"starts_at": after(NOON), "ends_at": after(NOON)}):
        assert values.find(question) == ({}, False)


def filled(count: int) -> View[Slot]:
    values: LwwMap[Slot] = LwwMap(indexed=INDEXED)
    for number in range(count):
        start = NOON + timedelta(hours=number)
        values.publish(f"k{number:05}", 1, Slot(f"r{number % 200}", number, start, start + timedelta(hours=2)))
    return View(values)


class Counted:
    """A filter that knows how often it was asked."""

    def __init__(self) -> None:
        self.asked = 0

    def __call__(self, slot: Slot) -> bool:
        self.asked += 1
        return True


@pytest.mark.parametrize(
    ("conditions", "found"),
    [
        ({"region": "r7"}, 50),
        ({"price": between(100, 150)}, 50),
        ({"starts_at": before(NOON + timedelta(hours=5_050)), "ends_at": after(NOON + timedelta(hours=5_002))}, 49),
        ({"starts_at": after(NOON), "region": "r7"}, 50),
    ],
)
def test_only_what_an_index_names_is_looked_at(conditions: dict[str, Any], found: int) -> None:
    view, counted = filled(10_000), Counted()
    looked_at: list[str] = []

    class Looking(dict[str, Any]):
        def __getitem__(self, key: str) -> Any:
            looked_at.append(key)
            return super().__getitem__(key)

    indexes: Any = view._values.indexes
    indexes._entries = Looking(view.items())
    assert len(view.find(where=counted, **conditions).entries) == found
    assert counted.asked == found
    assert len(set(looked_at)) == found


def test_a_window_finds_what_overlaps_without_going_through_the_past_and_the_future() -> None:
    view = filled(10_000)
    index: Any = view._values.indexes
    starts, ends = before(NOON + timedelta(hours=5_050)), after(NOON + timedelta(hours=5_002))
    candidates = index._overlapping([*index.index("starts_at").select(starts), *index.index("ends_at").select(ends)])
    assert candidates.size == 49


def test_times_of_any_zone_compare_and_those_without_one_are_taken_for_utc() -> None:
    values: LwwMap[Slot] = LwwMap(indexed=INDEXED)
    values.publish("east", 1, Slot(starts_at=NOON.astimezone(timezone(timedelta(hours=5)))))
    values.publish("naive", 1, Slot(starts_at=NAIVE))
    assert list(values.find({"starts_at": NOON}).entries) == ["east", "naive"]
    assert list(values.find({"starts_at": before(NOON)}).entries) == []


def test_times_are_found_by_value_whatever_their_zone() -> None:
    values: LwwMap[Slot] = LwwMap(indexed=declared_indexes("it", Slot, [by("starts_at")]))
    values.publish("east", 1, Slot(starts_at=NOON.astimezone(timezone(timedelta(hours=5)))))
    values.publish("naive", 1, Slot(starts_at=NAIVE))
    assert list(values.find({"starts_at": NOON.astimezone(timezone(timedelta(hours=-3)))}).entries) == ["east", "naive"]
    values.publish("naive", 2, Slot())
    assert list(values.find({"starts_at": NOON}).entries) == ["east"]


class NoOffset(tzinfo):
    """A zone that does not say how far from UTC it is: Python takes its times for such as have none."""

    def utcoffset(self, time: datetime | None, /) -> None:
        return None

    def dst(self, time: datetime | None, /) -> None:
        return None

    def tzname(self, time: datetime | None, /) -> None:
        return None


@pytest.mark.parametrize("time", [NAIVE, NOON.replace(tzinfo=NoOffset())])
def test_a_question_with_a_time_without_a_zone_is_refused_since_it_may_be_meant_for_any(time: datetime) -> None:
    by_value: View[Slot] = View(LwwMap(indexed=declared_indexes("it", Slot, [by("starts_at")])))
    questions = [time, before(time), at_most(time), after(time), at_least(time), between(NOON, time)]
    for view, question in [(by_value, time), *((filled(3), question) for question in questions)]:
        for ask in (view.find, view.changes):
            with pytest.raises(TypeError, match=r"starts_at .*datetime\..*aware"):
                ask(starts_at=question)


class Local(Struct, frozen=True):
    opens_at: Annotated[datetime, Meta(tz=False)] | None


@pytest.mark.parametrize("index", [by, by_range])
def test_where_times_are_declared_to_have_no_zone_questions_have_none_either(index: Callable[[str], Index]) -> None:
    values: LwwMap[Local] = LwwMap(indexed=declared_indexes("it", Local, [index("opens_at")]))
    values.publish("k", 1, Local(NAIVE))
    assert list(values.find({"opens_at": NAIVE}).entries) == ["k"]
    with pytest.raises(TypeError, match=r"opens_at .*datetime\..*naive"):
        values.find({"opens_at": NOON})


def test_a_value_that_is_not_of_its_declared_type_is_found_without_conditions_only() -> None:
    values: LwwMap[Any] = LwwMap(indexed=INDEXED)
    strange: list[Any] = [Slot(["eu"], "dear", "noon", 5), Slot(price=True), Slot("eu", Decimal("nan")), "no slot", 5]  # type: ignore[arg-type]
    for number, value in enumerate(strange):
        values.publish(f"k{number}", 1, value)
    assert len(values.find({}).entries) == len(strange)
    assert list(values.find({"region": "eu"}).entries) == ["k2"]
    assert list(values.find({"price": at_least(-9)}).entries) == ["k1"]
    assert values.find({"starts_at": after(NOON)}).entries == {}
    for number in range(len(strange)):
        values.publish(f"k{number}", 2, None)
    assert values.find({}).entries == {}


@pytest.mark.parametrize(
    ("conditions", "error", "says"),
    [
        ({"colour": "red"}, DeclarationError, "'colour'.*region, price, starts_at, ends_at"),
        ({"region": before("eu")}, TypeError, r"by_range\('region'\)"),
        ({"region": 5}, TypeError, "region .*str.* 5"),
        ({"price": "5"}, TypeError, "price .*Decimal.*float.*int.*'5'"),
        ({"price": at_most(float("nan"))}, TypeError, "not nan"),
        ({"starts_at": before("noon")}, TypeError, "starts_at .*datetime.*'noon'"),
        ({"limit": -1}, ValueError, "limit .* not -1"),
        ({"ids": "k00001"}, TypeError, r"ids=\['k00001'\]"),
    ],
)
def test_a_question_that_cannot_be_answered_says_why(
    conditions: dict[str, Any], error: type[Exception], says: str
) -> None:
    with pytest.raises(error, match=says):
        filled(3).find(**conditions)


def test_scanning_takes_any_predicate_and_a_limit() -> None:
    view = filled(10)
    assert list(view.scan(lambda slot: slot.price in (2, 5, 7), limit=2).entries) == ["k00002", "k00005"]
    assert view.scan(lambda slot: slot.price in (2, 5, 7), limit=2).truncated
    assert not view.scan(lambda slot: slot.price in (2, 5, 7), limit=3).truncated
    assert view.scan(lambda slot: True, limit=0) == ({}, True)
    with pytest.raises(ValueError, match="limit"):
        view.scan(lambda slot: True, limit=-1)
    with pytest.raises(ZeroDivisionError):
        view.scan(lambda slot: 1 // 0)


class Mixed(NamedTuple):
    name: str | int
    kind: Literal["a", "b"]
    day: date
    lasts: timedelta
    size: Annotated[int, Meta(ge=0, description="in litres")]
    tags: list[str]


@pytest.mark.parametrize(
    ("type", "index", "says"),
    [
        (Slot, by("colour"), "'colour'.*region, price"),
        (int, by("real"), "'real'.*dataclass"),
        (Slot, by("region", "region"), "'region'.*already"),
        (Mixed, by("tags"), "value.*'tags'.*type.*by_each"),
        (Mixed, by_range("kind"), "range.*'kind'.*field's type"),
        (Mixed, by_range("name"), "'name'.*union"),
        (Mixed, by_window("lasts", "lasts"), "window.*'lasts'"),
    ],
)
def test_an_index_that_cannot_be_is_refused(type: Any, index: Index, says: str) -> None:
    with pytest.raises(DeclarationError, match=says):
        declared_indexes("it", type, [index])


def test_fields_of_these_kinds_can_be_indexed() -> None:
    declared = declared_indexes("it", Mixed, [by("name", "kind"), by_range("day", "lasts", "size")])
    assert [field.name for field in declared.fields] == ["name", "kind", "day", "lasts", "size"]
    values: LwwMap[Mixed] = LwwMap(indexed=declared)
    values.publish("k", 1, Mixed("n", "a", date(2026, 1, 1), timedelta(1), 5, []))
    assert len(values.find({"name": "n"}).entries) == 1
    assert len(values.find({"day": at_most(date(2026, 1, 1)), "lasts": timedelta(1)}).entries) == 1
    assert len(values.find({"day": before(date(2026, 1, 1))}).entries) == 0


def test_a_time_is_no_date() -> None:
    for index in (by, by_range):
        values: LwwMap[Mixed] = LwwMap(indexed=declared_indexes("it", Mixed, [index("day")]))
        with pytest.raises(TypeError, match=r"day .*date,.*datetime"):
            values.find({"day": NOON})


def test_a_field_that_is_called_like_a_parameter_of_find_is_refused() -> None:
    class Limited(Struct):
        limit: int

    with pytest.raises(DeclarationError, match=r"'limit'.*View\.find"):
        declared_indexes("it", Limited, [by("limit")])


def test_indexes_are_declared_with_what_is_published() -> None:
    class Indexed(PersistentActor[AccountState, Put], name="indexed"):
        @published(indexes=[by("region"), by_window("starts_at", "ends_at")])
        def slot(self) -> Slot | None:
            return None

    assert [field.name for field in Indexed.slot.indexed.fields] == ["region", "starts_at", "ends_at"]
    with pytest.raises(DeclarationError, match=r"Wrong\.slot .*'regoin'"):

        class Wrong(PersistentActor[AccountState, Put], name="wrong"):
            @published(indexes=[by("regoin")])
            def slot(self) -> Slot | None:
                return None


@given(CHANGES)
def test_what_is_derived_is_that_of_the_present_values_and_computed_once_for_each(
    changes: list[tuple[str, Slot | None]],
) -> None:
    values: LwwMap[Slot] = LwwMap()
    view = View(values)
    computed: list[Slot] = []

    def shown(slot: Slot) -> str:
        computed.append(slot)
        return repr(slot)

    derived = view.derive(shown)
    for number, (key, slot) in enumerate(changes, 1):
        values.publish(key, number, slot)
        entries = view.find().entries
        assert derived.of(entries) == derived.of(entries) == [repr(entry.value) for entry in entries.values()]
    assert len(computed) == sum(slot is not None for _, slot in changes)
    old = dict(view.items())
    for key in old:
        values.publish(key, len(changes) + 1, Slot("elsewhere"))
    derived.of(old)
    assert derived.of(view.find().entries) == [repr(Slot("elsewhere"))] * len(old), "what is old is not kept"


def test_what_nobody_holds_is_not_kept_up_to_date() -> None:
    values: LwwMap[Slot] = LwwMap()
    make: Callable[[], object] = lambda: View(values).derive(repr)  # noqa: E731
    held = make()
    make()
    assert len(values._watchers) == 1
    del held
    assert not values._watchers
