"""A method that changes the state without an event fails, and its change is gone."""

import asyncio
import copy
import warnings
from collections import defaultdict
from dataclasses import dataclass
from functools import cached_property
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from actorkit import (
    Event,
    HandlerFailed,
    PersistentActor,
    Rejected,
    State,
    StateActor,
    applies,
    command,
    field,
    published,
    query,
)
from actorkit._base.serialization.plain import Walk
from actorkit.persistence.checks import direct_changes
from actorkit.testing import ActorSystems, given
from tests.persistence.kit import ScriptedJournal, outcome
from tests.support.waiting import until
from tests.support.watching import no_time_to_watch, watching_takes


class Stocked(Event, name="tests.direct-stocked"):
    count: int


@dataclass
class Item:
    left: int = 1

    @cached_property
    def doubled(self):
        return 2 * self.left

    def take(self):
        self.left -= 1


class Stock(State):
    total: int = 0
    items: dict[int, Item] = field(default_factory=dict)
    asked: defaultdict[int, int] = field(default_factory=lambda: defaultdict(int))

    @applies(Stocked)
    def stocked(self, event: Stocked) -> None:
        self.items.update((self.total + each, Item()) for each in range(event.count))
        self.total += event.count


class Store(PersistentActor[Stock, Stocked], name="tests.direct-store"):
    @command
    def stock(self, count: int, mistake: str = "", emits: int = 1) -> None:
        if mistake == "before":
            self.state.total += 5
        for _ in range(emits):
            self.emit(Stocked(count))
        if mistake in ("after", "reject"):
            self.state.total += 5
        if mistake == "reject":
            raise Rejected("no")

    @command
    def touch(self) -> None:
        self.emit(Stocked(0))

    @query
    def left(self, key: int, takes: bool = False) -> int:
        if takes:
            self.state.items[key].take()
        return self.state.items[key].left

    @query
    def total(self) -> int:
        return self.state.total

    @query
    def cached(self) -> int:
        self.state.items[0]._memo = self.state.items[0].doubled
        return self.state.items[0]._memo

    @query
    def asked(self, key: int) -> int:
        return self.state.asked[key]


@pytest.fixture
def busy():
    with no_time_to_watch():
        yield


@pytest.fixture
def blind(monkeypatch):
    """Let even a suspect rest unchecked, like a method whose change lies deep in a large state."""
    monkeypatch.setattr(direct_changes.QuickWatch, "pause", lambda _: None)


@pytest.fixture
def watches():
    """Count the watched calls, and charge 100 µs for each."""
    with watching_takes(100e-6), patch.object(direct_changes, "Watch", wraps=direct_changes.Watch) as watch:
        yield watch


@pytest.mark.verifies("P7")
@pytest.mark.parametrize(("mistake", "emits"), [("before", 1), ("after", 1), ("after", 100), ("reject", 0)])
async def test_a_command_that_assigns_to_the_state_fails_even_in_a_rare_branch(nodes, mistake, emits):
    system = await nodes.start()
    store = system.get(Store, "a")
    for _ in range(20):
        await store.stock(1)
    with pytest.raises(HandlerFailed, match=r"Store\.stock changed total"):
        await store.stock(1, mistake, emits)
    with pytest.raises(HandlerFailed, match=r"Store\.stock changed total"):
        await system.atomically(store.stock(1, mistake, emits), system.get(Store, "b").stock(1))
    assert await store.total() == 20


@pytest.mark.parametrize("size", [2, pytest.param(30_000, marks=pytest.mark.thorough)])
async def test_a_query_that_changes_one_item_fails(nodes, size):
    store = (await nodes.start()).get(Store, "a")
    await store.stock(size)
    with pytest.raises(HandlerFailed, match=r"Store\.left changed items\[.*\]\.left"):
        await store.left(size // 2, takes=True)
    assert await store.left(size // 2) == 1


@pytest.mark.parametrize(("callers", "method"), [(4, "total"), (40, "touch")])
async def test_competing_calls_are_sampled_from_the_first_second(nodes, watches, method, callers):
    system = await nodes.start()
    stores = [system.get(Store, str(number)) for number in range(callers)]
    await asyncio.gather(*(store.stock(1) for store in stores))
    await asyncio.sleep(20)
    watches.reset_mock()
    for _ in range(600 // callers):
        await asyncio.gather(*(getattr(store, method)() for store in stores))
        await asyncio.sleep(callers / 600)
    assert 50 < watches.call_count < 130


async def test_a_node_that_is_idle_after_a_burst_watches_every_call(nodes, watches):
    system = await nodes.start()
    stores = [system.get(Store, str(number)) for number in range(100)]
    await asyncio.gather(*(store.stock(1) for store in stores))
    watches.reset_mock()
    await asyncio.gather(*(store.left(0) for store in stores))
    assert watches.call_count < 100
    await asyncio.sleep(0.6)
    watches.reset_mock()
    for _ in range(100):
        await stores[0].left(0)
        await stores[0].touch()
    assert watches.call_count == 200
    with pytest.raises(HandlerFailed, match=r"Store\.left changed"):
        await stores[0].left(0, takes=True)


async def test_a_test_on_virtual_time_watches_every_call_of_a_burst(actor_system):
    store = (await actor_system(Store)).get(Store, "a")
    await store.stock(1)
    await asyncio.gather(*(store.left(0) for _ in range(200)))
    with pytest.raises(HandlerFailed, match=r"Store\.left changed"):
        await store.left(0, takes=True)


@pytest.mark.verifies("P7")
async def test_the_plain_mistake_is_caught_among_64_callers(nodes, busy):
    system = await nodes.start()
    stores = [system.get(Store, str(number)) for number in range(64)]
    await asyncio.gather(*(store.stock(1) for store in stores))
    calls = [store.stock(1) for store in stores[1:]]
    *others, mistaken = await asyncio.gather(*calls, stores[0].stock(1, "before"), return_exceptions=True)
    assert others == [None] * 63
    assert isinstance(mistaken, HandlerFailed)
    assert await stores[0].total() == 1


class Shelves(State):
    total: int = 0
    items: dict[int, Item] = field(default_factory=dict)

    @applies(Stocked)
    def stocked(self, event: Stocked) -> None:
        self.items.update((self.total + each, Item()) for each in range(event.count))
        self.total += event.count


def mark(shelves: Shelves, how: str) -> None:
    if how == "field":
        shelves.total += 5
    elif how == "item":
        shelves.items[1].take()


def in_order(counts: list[int]) -> list[int]:
    counts.sort()
    return counts


class Depot(PersistentActor[Shelves, Stocked], name="tests.direct-depot"):
    @command
    def stock(self, count: int, before: str = "", after: str = "") -> int:
        mark(self.state, before)
        self.emit(Stocked(count))
        mark(self.state, after)
        return self.state.total

    @query
    def lowest(self, counts: list[int]) -> int:
        return in_order([self.state.total, *counts])[0]

    @query
    def preview(self, key: int) -> int:
        item = copy.copy(self.state.items[key])
        item.left -= 1
        return item.left

    @command
    def empty_the_middle(self, really: bool) -> None:
        self.emit(Stocked(0), Stocked(0))
        self.emit(Stocked(0))
        if really:
            self.state.items[self.state.total // 2].left = 0


@pytest.mark.verifies("P7")
@pytest.mark.parametrize(("size", "earlier_calls"), [(3, 12), (3_000, 5)])
@pytest.mark.parametrize("mistake", [{"before": "field"}, {"after": "field"}, {"before": "item"}, {"after": "item"}])
async def test_a_helpers_change_in_a_rare_branch_fails_on_a_busy_node(nodes, busy, size, earlier_calls, mistake):
    depot = (await nodes.start()).get(Depot, "a")
    await depot.stock(size)
    for _ in range(earlier_calls):
        await depot.stock(0)
    with pytest.raises(HandlerFailed, match=r"Depot\.stock changed"):
        await depot.stock(0, **mistake)
    assert await depot.stock(0) == size


@pytest.mark.verifies("P7")
async def test_a_helpers_unwatched_change_of_a_large_state_is_discarded_and_then_fails(nodes, busy):
    system = await nodes.start(snapshot_every_events=2)
    depot = system.get(Depot, "a")
    await depot.stock(3_000)
    for _ in range(12):
        await depot.stock(0)
    with capture_logs() as lines:
        assert await depot.stock(0, before="field") == 3_005
        for _ in range(4):
            await depot.stock(0)
            await until(lambda: system.snapshots.is_idle)
    assert "entity.state_diverged" in [line["event"] for line in lines]
    assert await depot.stock(0) == 3_000
    with pytest.raises(HandlerFailed, match=r"Depot\.stock changed"):
        await depot.stock(0, before="field")


async def test_a_suspect_with_a_small_state_needs_no_walk_on_a_busy_node(nodes, watches, busy):
    depot = (await nodes.start()).get(Depot, "a")
    for _ in range(40):
        await depot.stock(1)
    assert watches.call_count == 8


async def test_a_suspect_that_names_no_field_of_a_large_state_rests_on_a_busy_node(nodes, watches, busy):
    depot = (await nodes.start()).get(Depot, "a")
    await depot.stock(3_000)
    watches.reset_mock()
    for _ in range(40):
        assert await depot.lowest([7]) == 7
    assert watches.call_count == 9


async def test_a_query_that_changes_its_own_copy_of_a_record_rests_on_a_busy_node(nodes, watches, busy):
    depot = (await nodes.start()).get(Depot, "a")
    await depot.stock(3_000)
    watches.reset_mock()
    for _ in range(40):
        assert await depot.preview(7) == 0
    assert watches.call_count == 9


@pytest.mark.verifies("P7")
async def test_a_plain_mistake_deep_in_a_large_state_fails(nodes, busy):
    depot = (await nodes.start()).get(Depot, "a")
    await depot.stock(3_000)
    for _ in range(10):
        await depot.empty_the_middle(False)
    with pytest.raises(HandlerFailed, match=r"changed items\[.*\]\.left"):
        await depot.empty_the_middle(True)


@pytest.mark.thorough
async def test_an_unwatched_change_reaches_no_snapshot(nodes, busy, blind):
    journal = nodes.journal()
    async with nodes.running(journal, snapshot_every_events=2) as system:
        store = system.get(Store, "a")
        await store.stock(1)
        for _ in range(10):
            await store.left(0)
        assert await store.left(0, takes=True) == 0
        await store.stock(1)
        await until(lambda: system.snapshots.saved)
    system = await nodes.start(ScriptedJournal(journal.inner))
    assert await system.get(Store, "a").left(0) == 1
    assert system.counters.events_replayed == 1


async def test_a_caught_handler_stays_watched_on_a_busy_node(nodes, busy):
    store = (await nodes.start()).get(Store, "a")
    await store.stock(1)
    for _ in range(12):
        assert isinstance(await outcome(store.left(0, takes=True)), HandlerFailed)
        assert await store.left(0) == 1


@pytest.mark.thorough
def test_one_caller_in_a_tight_loop_is_sampled_and_every_later_call_is_watched(watches):
    systems = ActorSystems()

    async def play():
        store = (await systems(Store)).get(Store, "a")
        await store.stock(1)
        await asyncio.sleep(1)
        for _ in range(5_000):
            await store.left(0)
        assert watches.call_count == pytest.approx(1_000, abs=5)
        await asyncio.sleep(1)
        watches.reset_mock()
        for _ in range(100):
            await store.left(0)
            await asyncio.sleep(0.01)
        assert watches.call_count == 100
        with pytest.raises(HandlerFailed, match=r"Store\.left changed"):
            await store.left(0, takes=True)

    systems.run(play())


@pytest.mark.verifies("P7")
@pytest.mark.parametrize("key", [0, 14, 29])
async def test_one_unwatched_change_anywhere_is_found_and_discarded_under_load(nodes, monkeypatch, busy, blind, key):
    monkeypatch.setattr("actorkit.persistence.checks.audit._WINDOW", 11)
    system = await nodes.start(snapshot_every_events=2)
    store = system.get(Store, "a")
    await store.stock(30)
    for _ in range(10):
        await store.left(0)
    assert await store.left(key, takes=True) == 0
    other = system.get(Store, "b")
    with capture_logs() as lines:
        for _ in range(4):
            await asyncio.gather(*[system.atomically(store.stock(0), other.stock(1)) for _ in range(8)])
            await until(lambda: system.snapshots.is_idle)
    [line] = [each for each in lines if each["event"] == "entity.state_diverged"]
    assert line["field"] == "items[...].left"
    assert "Store.left" in line["suspects"]
    assert await store.left(key) == 1
    assert await other.total() == 32
    with pytest.raises(HandlerFailed, match=r"Store\.left changed"):
        await store.left(key, takes=True)


class Delegating(PersistentActor[Stock, Stocked], name="tests.direct-delegating"):
    @query
    def check(self) -> None:
        pytest.approx(self.state.items)


def test_a_state_that_another_package_may_change_is_snapshotted_from_the_journal():
    assert Delegating.entity_type.code.is_doubted


async def test_caches_and_missing_keys_cause_no_warning(nodes):
    system = await nodes.start(snapshot_every_events=2)
    store = system.get(Store, "a")
    await store.stock(1)
    with capture_logs() as lines:
        for key in range(3):
            assert await store.cached() == 2
            assert await store.asked(key) == 0
        await store.stock(1)
        await until(lambda: system.snapshots.saved)
    assert lines == []
    with warnings.catch_warnings(action="error"):
        given(Store, Stocked(1)).when(lambda store: store.cached())


class ShownStore(PersistentActor[Stock, Stocked], name="tests.direct-store"):
    @command
    def stock(self) -> None:
        self.emit(Stocked(1))

    @query
    def total(self) -> int:
        return self.state.total

    @published
    def size(self) -> int:
        self.state.total += 5
        return self.state.total


async def test_a_published_method_changes_nothing_at_an_activation_or_after_a_command(nodes):
    journal = nodes.journal()
    async with nodes.running(journal) as system:
        await system.get(Store, "a").stock(1)
    store = (await nodes.start(ScriptedJournal(journal.inner))).get(ShownStore, "a")
    assert await store.total() == 1
    with pytest.raises(HandlerFailed, match=r"ShownStore\.size changed total"):
        await store.stock()
    assert await store.total() == 1


def test_a_walk_does_not_grow_with_the_state():
    small, large = [Walk({key: [Item()] for key in range(size)}, 500) for size in (1_000, 10_000)]
    assert large.parts == small.parts


class Till(Stock):
    _cash: int = 0
    _doubled: int | None = None


@dataclass
class Sign:
    left: int = 0

    def __post_init__(self):
        self.left = 100

    def __eq__(self, other):
        return True


class Kiosk(PersistentActor[Stock, Stocked], name="tests.direct-kiosk"):
    @command
    def stock(self, count: int) -> None:
        self.emit(Stocked(count))

    @published
    def signs(self) -> list[Sign]:
        sign = Sign()
        sign.left -= self.state.total
        return [sign]


async def test_a_published_value_must_keep_its_fields_whatever_it_calls_equal(nodes):
    kiosk = (await nodes.start()).get(Kiosk, "a")
    await kiosk.stock(0)
    with pytest.raises(HandlerFailed, match="left is 99"):
        await kiosk.stock(1)


class Cashier(PersistentActor[Till, Stocked], name="tests.direct-cashier"):
    @command
    def take(self) -> None:
        self.state._cash += 1
        self.emit(Stocked(0))

    @query
    def doubled(self) -> int:
        self.state._doubled = 2 * self.state._cash
        return self.state._doubled


async def test_a_command_that_changes_a_private_field_warns_once_and_reaches_no_snapshot(nodes):
    journal = nodes.journal()
    async with nodes.running(journal, snapshot_every_events=2) as system:
        cashier = system.get(Cashier, "a")
        with capture_logs() as lines:
            for _ in range(2):
                await cashier.take()
                await cashier.doubled()
            await until(lambda: system.snapshots.saved)
    assert [(line["event"], line["field"]) for line in lines] == [("entity.changed_without_event", "_cash")]
    system = await nodes.start(ScriptedJournal(journal.inner))
    assert await system.get(Cashier, "a").doubled() == 0
    assert system.counters.events_replayed == 1
    with pytest.warns(UserWarning, match="_cash"):
        given(Cashier).when(lambda cashier: cashier.take())


class Ranks(State):
    points: list[int] = field(default_factory=list)
    _best: int | None = None


class League(StateActor[Ranks], name="tests.direct-league"):
    @command
    def score(self, points: int) -> None:
        self.state.points.append(points)

    @query
    def best(self) -> int:
        if self.state._best is None:
            self.state._best = max(self.state.points)
        return self.state._best


async def test_a_query_of_a_state_actor_may_fill_a_private_field(nodes):
    league = (await nodes.start()).get(League, "a")
    await league.score(3)
    assert await league.best() == 3
