"""A large view costs the garbage collector little and leaks nothing, and its shortcuts change no answer."""

import gc
import random
import sys
import weakref
from dataclasses import dataclass
from functools import cached_property
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit import PersistentActor, by, by_each, by_range, by_window, published
from actorkit._util import untracked
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.indexes import declared_indexes
from actorkit.readmodel import after, before
from actorkit.readmodel.reading import index, lww_map, ordered
from actorkit.readmodel.reading.lww_map import LwwMap
from actorkit.readmodel.reading.value_versions import value_version_of, versioned
from actorkit.readmodel.replication.documents import REMOVED
from actorkit.readmodel.replication.tables import ReadModelCounters, Tables
from actorkit.readmodel.view import View
from tests.persistence.actors import AccountState, Put
from tests.support.lazy_imports import uninstall


class Record(msgspec.Struct, frozen=True, weakref=True):
    score: int
    tags: tuple[str, ...]


@dataclass(frozen=True)
class Data:
    score: int
    tags: tuple[str, ...]


@dataclass(frozen=True)
class Caching(Data):
    @cached_property
    def cycle(self):
        return [self]


class CachingRecord(Record, frozen=True, dict=True):
    notes: list[str] = msgspec.field(default_factory=list)  # Without a list, msgspec itself may untrack the record.

    @cached_property
    def cycle(self):
        return [self]


class Linking(Record, frozen=True):
    cycle: list[int] = msgspec.field(default_factory=list)

    def __post_init__(self):
        self.cycle.append(self)


@dataclass
class Validating:
    """It is not frozen, although it has its own ``__setattr__``."""

    score: int
    tags: tuple[str, ...]

    def __setattr__(self, name, value):
        vars(self).update({name: value, "cycle": [self]})


@dataclass(frozen=True)
class Lazy(Data):
    def __getattr__(self, name):
        return vars(self).setdefault(name, [self])


@pytest.fixture(autouse=True)
def every_map_is_large(monkeypatch):
    monkeypatch.setattr(lww_map, "_TRACKED_MAX", -1)


def filled(cls, count):
    values = LwwMap(indexed=declared_indexes("it", cls, [by_range("score"), by_each("tags")]))
    for number in range(count):
        values.publish(f"k{number}", 1, cls(number, (f"t{number % 3}",)))
    return values


def visits(container):
    """Count the references that a collection follows from a container, outside of classes and functions."""
    count = 0
    seen = set()
    pending = [container]
    while pending:
        each = pending.pop()
        if id(each) not in seen and gc.is_tracked(each) and not callable(each):
            seen.add(id(each))
            referents = gc.get_referents(each)
            count += len(referents)
            pending += referents
    return count


@pytest.mark.parametrize("cls", [Record, Data])
def test_the_collector_skips_entries_and_indexes_and_keeps_its_settings(cls):
    settings = (gc.get_threshold(), gc.isenabled())
    frozen = gc.get_freeze_count()
    values = filled(cls, 2_000)
    assert not any(gc.is_tracked(entry) or gc.is_tracked(entry.value) for entry in values.entries.values())
    # One visit for the dict of entries, and since Python 3.14 one for the dict of the range index.
    assert visits(values) < 2.5 * 2_000
    assert (gc.get_threshold(), gc.isenabled()) == settings
    # Frozen objects of earlier tests may have been freed meanwhile.
    assert gc.get_freeze_count() <= frozen


@pytest.mark.thorough
@pytest.mark.parametrize("cls", [Record, Data, Caching, CachingRecord, Linking, Validating, Lazy])
def test_values_are_freed_when_replaced_or_deleted_and_with_their_map(cls):
    values = filled(cls, 3)
    replaced, deleted, kept = [weakref.ref(entry.value) for entry in values.entries.values()]
    for reference in (replaced, deleted, kept):
        getattr(reference(), "cycle", None)
    values.publish("k0", 2, cls(7, ()))
    values.publish("k1", 2, None)
    gc.collect()
    assert replaced() is None
    assert deleted() is None
    assert kept().tags == ("t2",)
    del values
    gc.collect()
    assert kept() is None


@pytest.mark.parametrize("reason", ["no ctypes", "forbidden ctypes", "no GIL", "a later Python"])
def test_objects_stay_tracked_with(reason, monkeypatch):
    if reason == "no ctypes":
        uninstall(monkeypatch, "ctypes", used_by=untracked)
    elif reason == "forbidden ctypes":
        monkeypatch.setattr("ctypes.PYFUNCTYPE", Mock(side_effect=RuntimeError("an audit hook forbids this")))
    elif reason == "no GIL":
        monkeypatch.setattr(sys, "abiflags", "t")
    else:
        monkeypatch.setattr(untracked, "_NEWEST_PYTHON", (3, 10))
    monkeypatch.setattr(untracked, "_untrack", untracked._find_untrack())
    assert gc.is_tracked(untracked.untracked([]))


def test_only_tracked_containers_reach_the_c_function(monkeypatch):
    passed = []
    monkeypatch.setattr(untracked, "_untrack", passed.append)
    without_header = [None, 1, "text", msgspec.defstruct("Bare", [], gc=False)()]
    must_stay_tracked = [iter([]), Data, lambda: None, {"key": []}]
    containers = [[], set(), ([],), Data(1, ())]
    for each in [*without_header, *must_stay_tracked, *containers]:
        assert untracked.untracked(each) is each
    assert passed == containers


STEPS = st.just("put") | st.sampled_from(["remove", "doubt", "remove_doubted", "begin_reload", "end_reload"])


@given(st.lists(st.tuples(STEPS, st.integers(1, 3), st.integers(0, 2), st.booleans())))
def test_versions_behave_as_if_each_were_stored(steps):
    values = LwwMap()
    known = 0
    entry = None
    for step, sequence, view_version, deletes in steps:
        if step == "put":
            version = value_version_of(sequence, view_version)
            assert values.put("k", version, None if deletes else version) == (version > known)
            if version > known:
                known = version
                entry = None if deletes else (version, sequence)
        elif not step.endswith("reload"):
            getattr(values, step)("k")
        else:
            getattr(values, step)()
        if step in ("remove", "doubt", "begin_reload"):
            known = 0
        if step in ("remove", "remove_doubted", "end_reload") and not known:
            entry = None
        assert values.value_version("k") == known
        assert values.entries.get("k") == entry


class Stay(msgspec.Struct, frozen=True):
    room: str | None
    price: float | None
    start: int
    end: int
    tags: tuple[str, ...] = ()
    labels: dict[str, int] = msgspec.field(default_factory=dict)

    def __post_init__(self):
        if self.room == "unknown":
            raise LookupError(self.room)


class Hotel(PersistentActor[AccountState, Put], name="hotel-of-batches"):
    @published(indexes=[by("room"), by_range("price"), by_window("start", "end"), by_each("tags"), by_each("labels")])
    def stay(self) -> Stay | None:
        return None


@pytest.mark.thorough
def test_batches_of_new_changed_damaged_and_removed_values_are_found_as_a_scan_finds_them(monkeypatch, sim_seed):
    monkeypatch.setattr(ordered, "_NODE_MAX", 4)
    monkeypatch.setattr(index, "_UNSORTED_MAX", 8)
    rng = random.Random(sim_seed)
    tables = Tables(ReadModelCounters())
    tables.add(entity_type_of(Hotel))
    [table] = tables
    view = View(table.values)
    for sequence in range(1, 25):
        batch = {}
        for number in rng.sample(range(400), rng.choice([3, 150])):
            price = rng.choice([None, float("nan"), 0.0, -0.0, 1.0, rng.random()])
            tags = tuple(rng.choices("xyz", k=rng.randrange(3)))
            labels = {tag: rng.randrange(2) for tag in tags}
            stay = Stay(rng.choice(["a", "a", "b", None]), price, rng.randrange(30), rng.randrange(30), tags, labels)
            [payload] = rng.choices([msgspec.msgpack.encode(stay), b"", b"\xc1"], [8, 1, 1])
            data = versioned(value_version_of(sequence, 1), payload)
            batch[f"{table.prefix}{number}"] = data if rng.random() < 0.9 else REMOVED
        if sequence % 5:
            tables.take(batch)
        else:
            # The record's own code fails in the middle of the batch.
            payload = msgspec.msgpack.encode({"room": "unknown", "price": None, "start": 0, "end": 0})
            batch[rng.choice(list(batch))] = versioned(value_version_of(sequence, 1), payload)
            with pytest.raises(LookupError):
                tables.take(batch)
        stays = sorted((key, entry.value) for key, entry in view.items().items())
        assert list(view.find().entries) == [key for key, _ in stays]
        assert list(view.find(room="b").entries) == [key for key, stay in stays if stay.room == "b"]
        assert view.select(room=None).count() == sum(stay.room is None for _, stay in stays)
        assert list(view.find(tags="x").entries) == [key for key, stay in stays if "x" in stay.tags]
        assert list(view.find(labels={"y": 1}).entries) == [key for key, stay in stays if stay.labels.get("y") == 1]
        overlapping = [key for key, stay in stays if stay.start < 4 and stay.end > 20]
        assert list(view.find(start=before(4), end=after(20), limit=2).entries) == overlapping[:2]
        priced = [(stay.price, key) for key, stay in stays if stay.room == "a" and stay.price is not None]
        cheapest = [key for _, key in sorted(pair for pair in priced if pair[0] >= 0)]
        assert list(view.select(room="a").page("price", limit=400).entries)[: len(cheapest)] == cheapest
