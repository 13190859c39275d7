"""Promise P7: what a snapshot gives is what the events give, or there is none. That costs a slower recovery at most."""

import asyncio
import pickle
from collections import defaultdict
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Event, PersistentActor, State, SystemSettings, applies, command, field, query
from actorkit._base.serialization.comparison import find_difference
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.settings import PersistenceSettings
from tests.persistence.kit import Nodes, ScriptedJournal
from tests.support.tuning import tuned
from tests.support.waiting import spin_until, until


class Counted(Event, name="tests.word-counted"):
    word: str
    times: int = 1


class Words(State):
    counts: dict[str, int] = field(default_factory=lambda: defaultdict(int))

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.counts[event.word] += event.times


class Counter(PersistentActor[Words, Counted], name="tests.words"):
    @command
    def count(self, word: str, times: int = 1) -> int:
        self.emit(Counted(word, times))
        return self.state.counts[word]

    @command
    def count_many(self, word: str, events: int) -> int:
        self.emit(*[Counted(word)] * events)
        return self.state.counts[word]


def said(lines: list[Any], event: str) -> list[str]:
    return [line["why"] for line in lines if line["event"] == event]


@pytest.mark.verifies("P7")
async def test_a_state_with_a_defaultdict_works_for_ever_without_snapshots(nodes: Nodes) -> None:
    journal = nodes.journal()
    with capture_logs() as lines:
        async with nodes.running(journal) as system:
            for id in "ab":
                await system.get(Counter, id).count_many("x", 1_000)
                await system.get(Counter, id).count_many(id, 1_000)
        async with nodes.running(ScriptedJournal(journal.inner)) as system:
            for id in "ab":
                assert await system.get(Counter, id).count("x") == 1_001
                assert await system.get(Counter, id).count("new") == 1
    assert await journal.inner.load_snapshots("tests.words/a") == []
    before, after = said(lines, "entity.no_snapshot")
    assert before.startswith("Words: counts is defaultdict("), "once for each process, not for each entity"
    assert "{'x': 1001, 'a': 1000}" in after
    assert after.endswith("convert the defaultdict to a plain dict")


class Seen(Event, name="tests.seen"):
    at: datetime


class Sights(State):
    last: datetime | None = None

    @applies(Seen)
    def seen(self, event: Seen) -> None:
        self.last = event.at


class Watcher(PersistentActor[Sights, Seen], name="tests.watcher"):
    @command
    def see(self, at: datetime, times: int) -> None:
        self.emit(*[Seen(at)] * times)

    @query
    def day(self) -> int:
        return self.state.last.day if self.state.last else 0


async def test_a_time_of_another_zone_is_kept_in_snapshots(nodes: Nodes) -> None:
    journal = nodes.journal()
    async with nodes.running(journal) as system:
        await system.get(Watcher, "w").see(datetime(2026, 6, 18, 0, 30, tzinfo=ZoneInfo("Europe/Berlin")), 1_000)
    assert await journal.inner.load_snapshots("tests.watcher/w")
    async with nodes.running(ScriptedJournal(journal.inner)) as system:
        assert await system.get(Watcher, "w").day() == 18


class Total(State):
    total: int = 0


class TwiceTotal(Total):
    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.total += 2 * event.times


class RightTotal(Total):
    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.total += event.times


class Before(PersistentActor[TwiceTotal, Counted], name="tests.total"):
    @command
    def add(self, events: int) -> int:
        self.emit(*[Counted("")] * events)
        return self.state.total


class After(PersistentActor[RightTotal, Counted], name="tests.total"):
    @command
    def add(self, events: int) -> int:
        self.emit(*[Counted("")] * events)
        return self.state.total

    @query
    def total(self) -> int:
        return self.state.total


@pytest.mark.verifies("P7")
async def test_a_corrected_applies_method_counts_for_all_events(nodes: Nodes) -> None:
    journal = nodes.journal()
    async with nodes.running(journal) as system:
        for id in "ab":
            await system.get(Before, id).add(1_000)
            assert await system.get(Before, id).add(1) == 2_002
        await spin_until(lambda: system.snapshots.saved == 2)
    with capture_logs() as lines:
        async with nodes.running(ScriptedJournal(journal.inner)) as system:
            for id in "ab":
                assert await system.get(After, id).total() == 1_001
                for version in (999, 1_000, 1_001):
                    assert (await system.state_at(After, id, version=version)).state.total == version
            assert system.counters.snapshots_ignored == 2
            assert await system.get(After, "a").add(1) == 1_002
            await until(lambda: system.snapshots.saved == 2)
    [why] = said(lines, "entity.snapshot_ignored")
    assert "other code" in why
    async with nodes.running(ScriptedJournal(journal.inner)) as system:
        assert await system.get(After, "b").total() == 1_001
        assert system.counters.events_replayed == 1, "there is a new snapshot, even without a command"
        assert await system.get(After, "a").total() == 1_002
        assert system.counters.events_replayed == 3


class Balance(State):
    balance: int = 0

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.balance += event.times


class Rich(PersistentActor[Balance, Counted], name="tests.rich"):
    @command
    def put(self, times: int) -> int:
        self.emit(Counted("", times))
        return self.state.balance % 1_000


async def test_a_number_that_no_snapshot_can_hold_costs_no_command(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = nodes.journal()
    with capture_logs() as lines:
        for _ in range(2):
            async with nodes.running(ScriptedJournal(journal.inner), snapshot_every_events=10) as system:
                for _ in range(25):
                    assert await system.get(Rich, "a").put(10**18) == 0
                tries = Tries(system, monkeypatch)
                for _ in range(20):
                    await system.get(Rich, "a").put(10**18)
                assert 1 <= tries.count <= 2, "not again for each command"
    for why in said(lines, "entity.no_snapshot"):
        assert why.startswith("Balance: balance cannot be encoded: ")
    assert [each.sequence for each in await journal.inner.load_snapshots("tests.rich/a")] == [10], "that one fits"


class Tries:
    """Counts how often a node tries to make a snapshot."""

    def __init__(self, system: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        self._make = system.snapshots.make
        monkeypatch.setattr(system.snapshots, "make", self)

    def __call__(self, *what: Any) -> Any:
        self.count += 1
        return self._make(*what)


class Failing(State):
    """Holds what cannot be encoded, in one way or another."""

    held: Any = None

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        match event.word:
            case "deep":
                # From Python 3.14 on, the stack limits the depth. With 8 MiB, 20,000 levels still get a snapshot.
                for _ in range(200_000):
                    self.held = [self.held]
            case "surrogate":
                self.held = "\ud800"
            case "circle":
                self.held = []
                self.held.append(self.held)
            case _:
                self.held = Unequal()


class Unequal(msgspec.Struct):
    number: int = 0

    def __eq__(self, other: object) -> bool:
        raise MemoryError


class Holder(PersistentActor[Failing, Counted], name="tests.holder"):
    @command
    def hold(self, word: str) -> str:
        self.emit(Counted(word))
        return type(self.state.held).__name__


@pytest.mark.thorough
@pytest.mark.verifies("P7")
@pytest.mark.parametrize(
    ("word", "held"), [("deep", "list"), ("surrogate", "str"), ("circle", "list"), ("unequal", "Unequal")]
)
async def test_whatever_goes_wrong_with_a_snapshot_costs_no_command(nodes: Nodes, word: str, held: str) -> None:
    with capture_logs() as lines:
        system = await nodes.start(snapshot_every_events=1)
        for _ in range(3):
            assert await system.get(Holder, "a").hold(word) == held
        await until(lambda: system.snapshots.is_idle)
    assert system.counters.recoveries == 1
    assert len(said(lines, "entity.no_snapshot")) == 1


class Basket(msgspec.Struct):
    words: list[str] = field(default_factory=list[str])


class Baskets(State):
    """The newest basket is one of all: what is put into it is in both."""

    all: list[Basket] = field(default_factory=list[Basket])
    newest: Basket | None = None

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        if self.newest is None:
            self.newest = Basket()
            self.all.append(self.newest)
        self.newest.words.append(event.word)


class Shop(PersistentActor[Baskets, Counted], name="tests.shop"):
    @command
    def put(self, word: str) -> list[str]:
        self.emit(Counted(word))
        return self.state.all[0].words


@pytest.mark.verifies("P7")
async def test_an_object_in_two_places_of_a_state_stays_one(nodes: Nodes) -> None:
    journal = nodes.journal()
    async with nodes.running(journal, snapshot_every_events=1) as system:
        await system.get(Shop, "a").put("x")
    async with nodes.running(ScriptedJournal(journal.inner), snapshot_every_events=1) as system:
        assert await system.get(Shop, "a").put("y") == ["x", "y"]


def loss(value: Any, declared: Any) -> str | None:
    return find_difference(value, msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=declared))


def test_what_is_in_two_places_is_named_if_it_can_be_changed() -> None:
    basket, word = Basket(), "x" * 100
    assert "all[...] is the same object as newest" in loss(Baskets([basket], basket), Baskets)
    assert "same object" in loss(Baskets([basket, basket]), Baskets)
    assert "same object" in loss({"a": basket.words, "b": [[basket.words]]}, Any)
    assert loss([Basket([word, word]), Basket([word])], list[Basket]) is None
    assert loss([Counted(word)] * 2, list[Counted]) is None
    assert loss([(1, 2), (1, 2), None, 10**9], list[tuple[int, int] | int | None]) is None


class Adder(PersistentActor[RightTotal, Counted], name="tests.adder"):
    @command
    def add(self, events: int) -> None:
        self.emit(*[Counted("a")] * events)


@pytest.mark.parametrize("store", [MemoryJournal, ScriptedJournal])
async def test_entities_that_grow_in_step_all_get_snapshots(store) -> None:
    store = store()
    persistence = PersistenceSettings(snapshot_every_events=10)
    ids = [str(number) for number in range(600)]
    async with ActorSystem(store, entities=[Adder], settings=SystemSettings(persistence=persistence)) as system:
        await asyncio.gather(*(system.get(Adder, id).add(10) for id in ids))
        await until(lambda: system.snapshots.is_idle)
        assert [id for id in ids if not await store.load_snapshots(f"tests.adder/{id}")] == []


def test_the_default_settings_are_plain_values():
    defaults = msgspec.structs.asdict(PersistenceSettings())
    assert {type(each) for each in defaults.values()} <= {int, float, bool, type(None)}
    assert repr(defaults["snapshot_every_events"]) == "1000"


@pytest.mark.parametrize(("options", "are_early"), [({}, True), ({"snapshot_every_events": 999}, False)])
async def test_pickled_settings_keep_their_snapshot_interval(actor_system, options, are_early):
    """Settings are pickled on their way to a spawned process."""
    settings = SystemSettings(persistence=tuned(PersistenceSettings, calls_max=77, **options))
    received = pickle.loads(pickle.dumps(settings))
    assert received == settings
    system = await actor_system(settings=received)
    assert system.snapshots.are_early is are_early
