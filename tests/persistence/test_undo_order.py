"""After an aborted deletion from a large dict, every observer sees the order that a replay gives."""

import json
from copy import copy

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import Event, PersistentActor, Rejected, State, applies, command, field, query
from actorkit.persistence.recovering.snapshots import restore_in_slices
from actorkit.persistence.user_code.ordering import fields_used_by_key
from actorkit.testing import ActorSystems
from examples.capacity_service.entity import Pool
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

SIZE = 600


class Swapped(Event, name="tests.order-swapped"):
    new: list[int]
    old: list[int]


class Stock(State):
    items: dict[int, int] = field(default_factory=dict)

    @property
    def oldest(self):
        return next(iter(self.items))

    @applies(Swapped)
    def swapped(self, event: Swapped) -> None:
        for key in event.new:
            self.items[key] = len(self.items)
        for key in event.old:
            self.items.pop(key, None)


def keys_of(stock):
    return list(stock.items)


def has(key, stock):
    return key in stock.items


class Store(PersistentActor[Stock, Swapped], name="tests.order-store"):
    @command
    def swap(self, new: list[int], old: list[int], rejects: bool = False, events: int = 1) -> None:
        self.emit(*[Swapped(new, old)] * events)
        if rejects:
            raise Rejected("no")

    @query
    def looks_up(self, key: int) -> bool:
        held = self.state
        return bool(held.items) and has(key, held) and held.items[key] == self.state.items.get(key)


class ListedStore(Store, PersistentActor[Stock, Swapped], name="tests.order-listed-store"):
    @query
    def pairs(self) -> list[tuple[int, int]]:
        return list(self.state.items.items())


def by_alias(self) -> object:
    items = self.state.items
    return [*items]


def by_helper(self) -> object:
    return keys_of(self.state)


def by_property(self) -> object:
    return self.state.oldest


def by_name(self) -> object:
    return list(getattr(self.state, "items"))  # noqa: B009


def by_library(self) -> object:
    return json.dumps(msgspec.to_builtins(self.state))


def as_text(self) -> object:
    return f"{self.state}"


def as_a_whole(self) -> object:
    return self.state


@pytest.mark.parametrize("handler", [by_alias, by_helper, by_property, by_name, by_library, as_text, as_a_whole])
def test_any_use_but_by_key_may_see_the_order(handler):
    entity_type = copy(Store.entity_type)
    assert "items" in fields_used_by_key(Store.entity_type)
    entity_type.functions = entity_type.functions | {"look": handler}
    assert "items" not in fields_used_by_key(entity_type)


def test_the_capacity_services_pool_never_sees_the_order_of_its_reservations():
    assert "reservations" in fields_used_by_key(Pool.entity_type)


async def abort(system, cls, new, old):
    with pytest.raises(Rejected):
        await system.atomically(system.get(cls, "a").swap(new, old), system.get(cls, "b").swap([], [], True))


async def test_a_snapshot_has_the_replayed_order(nodes):
    journal = nodes.journal()
    system = await nodes.start(journal)
    store = system.get(Store, "a")
    await store.swap(list(range(SIZE)), [])
    await abort(system, Store, [SIZE], [0, 5])
    await store.swap([], [], events=1_000)
    await until(lambda: system.snapshots.saved)
    assert system.counters.settlements == 0
    [snapshot] = await journal.load_snapshots("tests.order-store/a")
    [event] = await journal.read_stream("tests.order-store/a", after=1_000, limit=1)
    restored = await restore_in_slices(Store.entity_type, snapshot, event)
    assert list(restored.items) == list(range(SIZE))


KEYS = st.lists(st.sampled_from([0, 1, 300, SIZE - 2, SIZE - 1, SIZE, SIZE + 1]), max_size=4)


@pytest.mark.heavy_cases("Store")
@pytest.mark.parametrize("cls", [Store, ListedStore])
@settings(max_examples=20)
@given(st.lists(st.tuples(KEYS, KEYS, st.sampled_from(["commit", "abort", "abort", "reject"])), max_size=8))
def test_any_calls_leave_the_items_of_the_committed_events(cls, calls):
    systems = ActorSystems()

    async def compare():
        system = await systems(cls)
        store = system.get(cls, "a")
        replayed = Stock()
        for new, old, ending in [(list(range(SIZE)), [], "commit"), *calls]:
            if ending == "commit":
                await store.swap(new, old)
                replayed.swapped(Swapped(new, old))
            elif ending == "abort":
                await abort(system, cls, new, old)
            else:
                with pytest.raises(Rejected):
                    await store.swap(new, old, True)
            for key in (*new, *old):
                assert await store.looks_up(key) == (key in replayed.items)
        if cls is ListedStore:
            assert await store.pairs() == list(replayed.items.items())

    systems.run(compare())
