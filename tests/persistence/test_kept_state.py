"""A failed commit does not make a large entity read its history again, and a kept state equals a replay."""

import asyncio
import random
from collections import Counter

import pytest

from actorkit import (
    Event,
    HandlerFailed,
    PersistentActor,
    Rejected,
    State,
    applies,
    atomically,
    command,
    field,
    published,
    query,
)
from actorkit.errors import CallError, JournalUnavailable, OutcomeUnknown
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import Conflict, Gone, Outdated, Refused
from actorkit.persistence.recovering.kept_state import KeptState
from actorkit.persistence.recovering.recovery import recover
from actorkit.testing import ActorSystems
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal, Spoil
from actorkit.transactions.holds import Holds
from tests.support.tiers import slow_after
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

UNPUBLISHABLE = 999


class Filled(Event, name="kept.Filled"):
    ballast: str
    items: int


class Put(Event, name="kept.Put"):
    item: int


class Taken(Event, name="kept.Taken"):
    item: int


class Stock(State):
    ballast: list[str] = field(default_factory=list)
    items: dict[int, int] = field(default_factory=dict)
    moves: list[int] = field(default_factory=list)
    cached_moves: int = 0

    @applies(Filled)
    def filled(self, event: Filled) -> None:
        self.ballast.append(event.ballast)
        for item in range(event.items):
            self.items[item] = 1

    @applies(Put)
    def put(self, event: Put) -> None:
        self.items[event.item] = self.items.get(event.item, 0) + 1
        self.moves.append(event.item)

    @applies(Taken)
    def taken(self, event: Taken) -> None:
        self.items.pop(event.item, None)
        self.moves.append(-event.item)


class Shelf(PersistentActor[Stock, Filled | Put | Taken], name="kept.Shelf"):
    @command
    def fill(self) -> None:
        """Make the state so large that each command keeps an undo log."""
        for _ in range(11):
            self.emit(Filled("x" * 100_000, 600))

    @command
    def put(self, item: int) -> int:
        self.emit(Put(item))
        return len(self.state.moves)

    @command
    def swap(self, item: int) -> None:
        self.emit(Taken(item), Put(item + 1))

    @command
    def regret(self, item: int) -> None:
        self.emit(Taken(item))
        raise Rejected("not this one")

    @command
    def crash(self, item: int) -> None:
        self.state.moves.append(item)
        raise ZeroDivisionError

    @command
    def tell(self, item: int) -> None:
        self.send(self.get(Shelf, "large").put(item))

    @command
    def fail(self, item: int) -> None:
        self.emit(Taken(item))
        raise ZeroDivisionError

    @command
    def tell_to_fail(self, item: int) -> None:
        self.send(self.get(Shelf, "large").fail(item))

    @command
    def clear(self, item: int) -> None:
        self.delete()

    @query
    def count(self, item: int) -> int:
        return self.state.items.get(item, 0)

    @query
    def moves(self) -> list[int]:
        return self.state.moves

    @query
    def cache_moves(self) -> None:
        self.state.cached_moves = len(self.state.moves)

    @query
    def cached_moves(self) -> int:
        return self.state.cached_moves

    @published
    def shown(self) -> int:
        if UNPUBLISHABLE in self.state.items:
            raise ZeroDivisionError
        return len(self.state.moves)


async def start(actor_system, **options):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Shelf, journal=journal, **options)
    large = system.get(Shelf, "large")
    await large.fill()
    await atomically(system.get(Shelf, "a").put(0), system.get(Shelf, "b").put(0))
    return system, journal, large


def assert_kept(system):
    counters = system.region.services.counters
    assert counters.settlements > 0
    assert counters.events_replayed == 0


def spoil(item, result):
    return Spoil(lambda append: append.stream.endswith("/large") and append.expected == 10 + item, result)


@pytest.mark.parametrize("fault", ["UNCERTAIN_LOST", "UNCERTAIN_STORED", "UNAVAILABLE", "HANG", "HANG_LOST"])
async def test_a_failed_commit_costs_no_replay(actor_system, fault):
    system, journal, large = await start(actor_system)
    journal.faults.append(BatchFault[fault])
    replies = await asyncio.gather(*(large.put.options(deadline_s=60)(item) for item in (1, 2, 3)))
    await journal.release_hung()
    assert replies == [1, 2, 3]
    assert await large.moves() == [1, 2, 3]
    assert_kept(system)


async def test_a_small_state_needs_no_undo_log_if_its_commit_turns_out_stored(actor_system):
    system, journal, _ = await start(actor_system)
    small = system.get(Shelf, "small")
    await asyncio.gather(*map(small.put, range(200)))
    journal.faults.append(BatchFault.UNCERTAIN_STORED)
    assert await small.put(1) == 201
    assert_kept(system)


async def test_an_epoch_that_a_neighbour_raises_costs_no_replay(actor_system):
    system, journal, large = await start(actor_system)
    shard = system.region.shard_of("kept.Shelf/large")
    journal.faults.append(BatchFault.HANG)
    replies = asyncio.gather(large.put(1), large.swap(5), large.put(2))
    await until(lambda: journal.hung)
    shard.raise_epoch(shard.epoch)
    await until(lambda: shard.ready)
    await journal.release_hung()
    assert await replies == [1, None, 4]
    assert await large.moves() == [1, -5, 6, 2]
    assert_kept(system)


async def test_a_fenced_entity_does_not_raise_the_epoch_again_and_so_fence_its_neighbours(actor_system):
    system, journal, large = await start(actor_system)
    shard = system.region.shard_of("kept.Shelf/large")
    epoch = shard.epoch
    journal.faults.append(BatchFault.HANG)
    of_the_old_epoch = asyncio.ensure_future(large.put(1))
    await until(lambda: journal.hung)
    shard.raise_epoch(epoch)
    await until(lambda: shard.ready)
    of_the_new_epoch = system.region.begin(large.put(2))
    await journal.release_hung()
    assert await asyncio.gather(of_the_old_epoch, of_the_new_epoch) == [1, 2]
    assert shard.epoch == epoch + 1


async def test_a_message_whose_handler_keeps_failing_costs_no_replay(actor_system):
    system, _, large = await start(actor_system)
    await system.get(Shelf, "a").tell_to_fail(5)
    await until(lambda: system.region.services.counters.handler_failures >= 3, within_s=600)
    assert await large.count(5) == 1
    assert await large.moves() == []
    assert_kept(system)


async def test_a_published_method_that_fails_costs_no_replay(actor_system):
    system, _, large = await start(actor_system)
    with pytest.raises(HandlerFailed):
        await large.put(UNPUBLISHABLE)
    assert await large.put(1) == 1
    assert system.region.services.counters.events_replayed == 0


async def test_a_refused_append_is_undone_between_its_stored_and_its_repeated_neighbours(actor_system):
    system, journal, large = await start(actor_system)
    journal.faults.append(spoil(2, Refused("too odd")))
    first, second, third = await asyncio.gather(*map(large.put, (1, 2, 3)), return_exceptions=True)
    assert isinstance(second, HandlerFailed)
    assert (first, third) == (1, 2)
    assert await large.moves() == [1, 3]
    assert_kept(system)


async def test_a_message_that_is_gone_costs_no_replay(actor_system):
    system, journal, large = await start(actor_system)
    journal.faults.extend([None, spoil(1, Gone())])
    await system.get(Shelf, "a").tell(1)
    assert await until(large.moves) == [1]
    assert_kept(system)


async def test_a_writer_that_refuses_costs_no_replay(actor_system, monkeypatch):
    system, _, large = await start(actor_system)

    def refuse(*_):
        monkeypatch.undo()
        raise JournalUnavailable("not now")

    monkeypatch.setattr(system.region.services.writers[0], "submit", refuse)
    assert await large.put(1) == 1
    assert_kept(system)


async def test_an_outage_of_reads_too_costs_no_replay(actor_system):
    system, journal, large = await start(actor_system)
    errors = [JournalUnavailable("down")] * 3
    journal.faults.append(BatchFault.UNAVAILABLE)
    journal.on_read = lambda name: errors.pop() if errors and name == "read_events" else None
    assert await large.put(1) == 1
    assert not errors
    assert_kept(system)


async def test_a_late_transaction_does_not_reload_its_large_last_entity(actor_system):
    """The holder gives up and raises its epoch while the deciding commit is on its way."""
    system, journal, large = await start(actor_system)
    journal.faults.append(BatchFault.HANG)
    transaction = asyncio.ensure_future(atomically(system.get(Shelf, "a").put(1), large.put(1), deadline_s=60))
    await until(lambda: journal.hung)
    behind = asyncio.ensure_future(large.put.options(deadline_s=60)(2))
    await until(lambda: system.region.services.counters.transaction_retries)
    await journal.release_hung()
    await asyncio.gather(transaction, behind)
    assert sorted(await large.moves()) == [1, 2]
    assert_kept(system)


async def test_a_held_entity_keeps_its_state_if_its_promise_turns_out_committed(actor_system):
    system, _, large = await start(actor_system)
    holds = system.region.services.provided(Holds)

    async def lose_the_verdict(hop):
        holds.begin = system.region.begin
        await system.region.begin(hop)
        raise OutcomeUnknown(str(hop.pid), "its node is frozen")

    def begin(hop):
        hop.deadline = 0.0
        return asyncio.ensure_future(lose_the_verdict(hop))

    holds.begin = begin
    assert await atomically(large.put(1), system.get(Shelf, "z").put(1), idempotency_key="k") == (1, 1)
    assert await atomically(large.put(1), system.get(Shelf, "z").put(1), idempotency_key="k") == (1, 1)
    assert await large.moves() == [1]
    assert system.region.services.counters.promises_recovered == 1
    assert_kept(system)


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_handler_that_has_seen_a_lost_event_and_changed_the_state_costs_a_replay(actor_system, in_transaction):
    _, journal, large = await start(actor_system)
    journal.faults.append(BatchFault.HANG)
    journal.inner = FaultyJournal(journal.inner)
    journal.inner.faults.append(spoil(1, Refused("too odd")))
    lost = asyncio.ensure_future(large.put(1))
    await until(lambda: journal.hung)
    # The query expires, so it does not run again.
    cache = large.cache_moves.options(deadline_s=0.1)
    with pytest.raises(CallError):
        await (atomically(large.cache_moves(), deadline_s=0.1) if in_transaction else cache())
    await journal.release_hung()
    with pytest.raises(HandlerFailed):
        await lost
    assert await large.cached_moves() == 0


async def test_a_conflict_without_a_cause_costs_a_replay(actor_system):
    system, journal, large = await start(actor_system)
    journal.faults.append(spoil(1, Conflict(3)))
    assert await large.put(1) == 1
    assert system.region.services.counters.events_replayed == 11


# ------------------------------------------------------------------------------------------------------------ generated

METHODS = ["put"] * 12 + ["swap"] * 8 + ["count"] * 4 + ["tell", "regret"] * 2 + ["crash", "fail"]
NAMES = ["a", "large", "large", "large", "wide", "z"]


def any_fault(chance):
    if chance.random() > 0.2:
        return None
    if chance.random() < 0.6:
        return chance.choice([BatchFault.UNCERTAIN_LOST, BatchFault.UNCERTAIN_STORED, BatchFault.UNAVAILABLE])
    if chance.random() < 0.5:
        return Spoil(lambda append: bool(append.promises), Outdated(()))
    return Spoil(lambda append: not append.fulfils and append.expected % 3 == 0, Refused("too odd"))


async def play(systems, monkeypatch):
    chance = random.Random(systems.seed)
    system, journal, _ = await start(systems, shards=2)
    await system.get(Shelf, "wide").fill()
    rewind, seen = KeptState.rewind, Counter()

    async def checked(kept, *args, **options):
        recovery = await rewind(kept, *args, **options)
        if recovery is not None:
            replay = await recover(journal.inner, kept.entity_type, kept.stream, page_events=1000)
            same = [getattr(recovery, name) == getattr(replay, name) for name in ("state", "sequence", "is_deleted")]
            seen["wrong"] += not all(same)
            seen["undone" if recovery.sequence < kept.sequence else "stored"] += 1
        return recovery

    def any_call():
        method = "clear" if chance.random() < 0.003 else chance.choice(METHODS)
        return getattr(system.get(Shelf, chance.choice(NAMES)), method)(chance.randrange(600))

    monkeypatch.setattr(KeptState, "rewind", checked)
    journal.on_append = lambda _: any_fault(chance)
    for _ in range(40):
        calls = [any_call() for _ in range(chance.randrange(8))]
        for _ in range(chance.randrange(3)):
            key = chance.choice([None, f"{chance.random()}"])
            calls.append(atomically(any_call(), system.get(Shelf, chance.choice(NAMES)).put(1), idempotency_key=key))
        chance.shuffle(calls)
        results = asyncio.gather(*calls, return_exceptions=True)
        if chance.random() < 0.3:
            shard = chance.choice(system.region.shards)
            systems.loop.call_soon(shard.raise_epoch, shard.epoch)
        await results
    journal.on_append = None
    await until(lambda: system.region.memory.all_idle, within_s=300)
    assert seen["wrong"] == 0
    assert seen["undone"] > 0
    assert seen["stored"] > 0


@pytest.mark.parametrize("seed", slow_after(3, range(40), long_after=3))
def test_a_kept_state_equals_a_replay(seed, monkeypatch):
    systems = ActorSystems(seed)
    systems.run(play(systems, monkeypatch))
