"""Indexes on fields with several values, alone and together with the other kinds."""

import enum
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from typing import Annotated, Any

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Meta, defstruct

from actorkit import PersistentActor, View, by, by_each, by_range, by_window, command, published
from actorkit.errors import DeclarationError
from actorkit.persistence.indexes import declared_indexes
from actorkit.readmodel import after, at_least, before, between
from actorkit.readmodel.reading import ordered
from actorkit.readmodel.reading.lww_map import LwwMap
from tests.persistence.actors import AccountState, Put
from tests.readmodel.conditions import meets

NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)


@dataclass(frozen=True)
class Room:
    tags: list[str] | None = None
    labels: dict[str, str | None] | None = field(default_factory=dict)
    wing: str | None = None
    price: int | None = None
    opens: int | None = None
    closes: int | None = None


INDEXES = [by_each("tags", "labels"), by("wing"), by_range("price"), by_window("opens", "closes")]


def rooms():
    values = LwwMap(indexed=declared_indexes("it", Room, INDEXES))
    return values, View(values)


class Lift(PersistentActor[AccountState, Put], name="lift"):
    @command
    def move(self, floors: int) -> None:
        self.emit(Put(floors))

    @published(indexes=INDEXES)
    def room(self) -> Room:
        floor = self.state.balance
        return Room(["lift", "high" if floor > 1 else "low"], {"floor": str(floor), "name": self.entity_id})


async def test_entities_are_found_and_followed_by_items_and_pairs(actor_system):
    system = await actor_system(Lift)
    view = system.view(Lift.room)
    wanted = {"floor": "2"}
    changes = view.changes(labels=wanted)
    wanted["floor"] = "1"
    for id, floors in [("c", 2), ("a", 2), ("b", 1)]:
        await system.get(Lift, id).move(floors)
    assert list(view.find(tags="high").entries) == ["a", "c"]
    assert list(view.find(labels={"floor": "2", "name": "c"}).entries) == ["c"]
    assert list(view.find(labels={"floor": "2", "name": "b"}).entries) == []
    assert list(view.find(labels={}).entries) == ["a", "b", "c"]
    assert [change.id for change in changes.ready(9)] == ["c", "a"]
    await system.get(Lift, "a").move(-1)
    assert list(view.find(tags="high").entries) == ["c"]
    assert changes.ready(9) == [("a", None)]


def matches(room, conditions):
    for name, wanted in conditions.items():
        value = getattr(room, name)
        if name == "tags":
            met = wanted in (value or [])
        elif name == "labels":
            met = wanted.items() <= (value or {}).items()
        else:
            met = meets(value, wanted)
        if not met:
            return False
    return True


WORDS = st.sampled_from(["a", "b", "ab", ""])
ROOMS = st.builds(Room, st.none() | st.lists(WORDS, max_size=4), st.none() | st.dictionaries(WORDS, st.none() | WORDS))


@pytest.mark.thorough
@given(
    st.lists(st.tuples(st.sampled_from("klmno"), st.none() | ROOMS), max_size=30),
    st.fixed_dictionaries({}, optional={"tags": WORDS, "labels": st.dictionaries(WORDS, WORDS, max_size=2)}),
)
def test_find_and_changes_equal_a_scan_and_removed_entries_leave_nothing(history, conditions):
    values, view = rooms()
    changes, followed = view.changes(**conditions), {}
    for number, (key, room) in enumerate([*history, *((key, None) for key in "klmno")], 1):
        values.publish(key, number, room)
        expected = {key: entry for key, entry in sorted(view.items().items()) if matches(entry.value, conditions)}
        assert list(view.find(**conditions).entries) == list(expected)
        followed.update(changes.ready(9))
        shown = {key: entry.value for key, entry in followed.items() if entry}
        assert shown == {key: entry.value for key, entry in expected.items()}
    assert values.indexes._by_field["tags"]._keys == {}
    assert values.indexes._by_field["labels"]._keys == {}


@pytest.mark.thorough
def test_every_query_plan_equals_a_scan_on_a_view_with_deep_trees(monkeypatch, sim_seed):
    monkeypatch.setattr(ordered, "_CHUNK_MAX", 4)
    monkeypatch.setattr(ordered, "_NODE_MAX", 4)
    rng = random.Random(sim_seed)
    values, view = rooms()
    for version in range(1, 2_000):
        number = rng.randrange(200)
        opens = number + rng.randrange(10)
        closes = rng.choice([None, opens - 1, opens + rng.randrange(4), opens + rng.randrange(90)])
        labels = {name: rng.choice("xy") for name in rng.sample("abc", 2)}
        room = Room(rng.choices("abcd", k=2), labels, rng.choice("ew"), rng.randrange(20), opens, closes)
        values.publish(f"{number:03}", version, room if rng.random() < 0.9 else None)
        time, price = rng.randrange(220), rng.randrange(20)
        choices = [
            {"tags": rng.choice("abcd")},
            {"labels": labels},
            {"wing": "e"},
            {"price": rng.choice([price, at_least(price), between(price, price + 4)])},
            {"opens": after(time)},
            {"opens": before(time + rng.randrange(80)), "closes": rng.choice([after, at_least])(time)},
        ]
        conditions = {name: wanted for each in rng.sample(choices, rng.randint(1, 2)) for name, wanted in each.items()}
        limit = rng.choice([0, 1, 3, 10, 500])
        expected = sorted(key for key, entry in view.items().items() if matches(entry.value, conditions))
        found = view.find(limit=limit, **conditions)
        assert list(found.entries) == expected[:limit], conditions
        assert found.truncated == (len(expected) > limit)


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@pytest.mark.parametrize(
    ("type", "value", "hit", "miss"),
    [
        (list[str], ["ab", "ab"], "ab", "a"),
        (Sequence[int], [0, 2], 0, 1),
        (tuple[bool, ...], (False,), False, True),
        (tuple[str, int], ("a", 1), 1, "1"),
        (set[Colour], {Colour.RED}, Colour.RED, Colour.BLUE),
        (frozenset[bytes] | None, frozenset({b"a"}), b"a", b"b"),
        (list[float | None], [None, float("nan"), 1.0], 1, float("nan")),
        (Annotated[list[str] | None, Meta(description="tags")], ["a"], "a", "b"),
        (list[datetime], [NOON], NOON.astimezone(timezone(timedelta(hours=2))), NOON + timedelta(hours=2)),
        (Mapping[int, bool], {1: False, 2: True}, {1: False}, {1: True}),
        (dict[str, str], {"a=b": "c"}, {"a=b": "c"}, {"a": "b=c"}),
    ],
)
def test_collections_of_each_kind_can_be_indexed(type, value, hit, miss):
    record = defstruct("Record", [("several", type)])
    values = LwwMap(indexed=declared_indexes("it", record, [by_each("several")]))
    values.publish("k", 1, record(value))
    assert list(values.find({"several": hit}).entries) == ["k"]
    assert list(values.find({"several": miss}).entries) == []
    values.publish("k", 2, None)
    assert list(values.find({"several": hit}).entries) == []


def test_a_pydantic_model_can_be_indexed():
    class Article(pydantic.BaseModel):
        tags: set[str]
        labels: dict[str, int] | None = None

    values = LwwMap(indexed=declared_indexes("it", Article, [by_each("tags", "labels")]))
    values.publish("k", 1, Article(tags={"python"}, labels={"stars": 5}))
    assert list(values.find({"tags": "python", "labels": {"stars": 5}}).entries) == ["k"]


@pytest.mark.parametrize(
    "type", [str, bytes, int | None, list[str] | str, list[Any], list[list[str]], list[Room], dict[str, list[str]]]
)
def test_other_fields_are_refused(type):
    with pytest.raises(DeclarationError, match=r"Hotel\.room .*by_each\('several'\)"):
        declared_indexes("Hotel.room", defstruct("Record", [("several", type)]), [by_each("several")])


@pytest.mark.parametrize(
    ("conditions", "says"),
    [
        ({"tags": ["a", "b"]}, "tags .*single item"),
        ({"tags": []}, "tags .*single item"),
        ({"tags": at_least("a")}, "tags .*single item"),
        ({"tags": 5}, "item of tags is str, not 5"),
        ({"labels": "floor"}, "labels is a mapping"),
        ({"labels": {"floor": 2}}, "value of labels is str, not 2"),
        ({"labels": {"floor": None}}, "value of labels is str, not None"),
        ({"labels": {2: "floor"}}, "key of labels is str, not 2"),
    ],
)
def test_an_unsuitable_condition_is_refused(conditions, says):
    _, view = rooms()
    for ask in (view.find, view.changes):
        with pytest.raises(TypeError, match=says):
            ask(**conditions)
