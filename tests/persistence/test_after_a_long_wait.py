"""An entity that has kept its calls waiting does no needless work before it answers them."""

import asyncio

import pytest

from actorkit import Event, PersistentActor, State, applies, command, field, query
from actorkit.errors import OutcomeUnknown, Unavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from tests.persistence.kit import sent, turns
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Added(Event, name="waits.Added"):
    count: int


class Numbers(State):
    numbers: list[int] = field(default_factory=list)

    @applies(Added)
    def added(self, event: Added) -> None:
        self.numbers.extend(range(event.count))


class Pile(PersistentActor[Numbers, Added], name="waits.Pile"):
    @command
    def add(self, count: int, events: int = 1) -> None:
        for _ in range(events):
            self.emit(Added(count))

    @query
    def size(self) -> int:
        return len(self.state.numbers)


class WatchedJournal(FaultyJournal):
    """Keeps the name and the result of each read, and delays the reads that are named in ``slow``."""

    def __init__(self, inner):
        super().__init__(inner)
        self.slow = {}
        self.results = []

    async def _forward(self, method, /, *args, **options):
        if method in self.slow:
            await asyncio.sleep(self.slow[method])
        result = await super()._forward(method, *args, **options)
        self.results.append((method, result))
        return result

    def results_of(self, *methods):
        return [result for name, result in self.results if name in methods]


async def test_expired_calls_take_no_turns_from_the_calls_behind_them(actor_system):
    system = await actor_system(Pile)
    pile = system.get(Pile, "a")
    await pile.add(1)
    [entity] = system.region.memory.here.values()
    entity.hold(pile.size())
    entity.held.close()
    expired = [pile.size.options(deadline_s=0.1)() for _ in range(500)]
    errors = await asyncio.gather(*expired, return_exceptions=True)
    assert {type(error) for error in errors} == {Unavailable}
    live = system.region.begin(pile.size())
    entity.held = None
    entity.handle_waiting()
    assert live.done()
    assert live.result() == 1


async def test_a_resent_command_that_has_expired_is_not_looked_up(actor_system):
    journal = WatchedJournal(MemoryJournal())
    system = await actor_system(Pile, journal=journal)
    pile = system.get(Pile, "a")
    await pile.add(1)
    journal.faults.append(BatchFault.HANG)
    earlier = system.region.begin(pile.add(1))
    with pytest.raises(OutcomeUnknown):
        await sent(system, pile.add.options(deadline_s=0.1)(1), command_id="again", attempt=2)
    journal.results.clear()
    await journal.release_hung()
    await earlier
    assert await pile.size() == 2
    assert journal.results_of("read_stream", "recent.read_stream", "skim_events") == []


async def test_a_recovery_reads_only_the_newest_snapshot(actor_system):
    journal = WatchedJournal(MemoryJournal())
    system = await actor_system(Pile, journal=journal)
    await system.get(Pile, "a").add(1, 1_000)
    await until(lambda: system.snapshots.saved == 1)
    await system.get(Pile, "a").add(1, 1_000)
    await until(lambda: system.snapshots.saved == 2)
    await system.stop()
    journal.results.clear()
    system = await actor_system(Pile, journal=journal)
    assert await system.get(Pile, "a").size() == 2_000
    # The start also looks for view checkpoints, and finds none.
    assert not any(journal.results_of("load_snapshots"))
    [[tail]] = journal.results_of("read_tails")
    assert tail.snapshot.sequence == 2_000


async def test_a_slow_recovery_is_not_repeated_for_a_snapshot_while_its_calls_catch_up(actor_system):
    journal = WatchedJournal(MemoryJournal())
    system = await actor_system(Pile, journal=journal)
    await system.get(Pile, "a").add(50, 200)
    await system.stop()
    journal.slow["load_snapshots"] = 2.0
    system = await actor_system(Pile, journal=journal)
    assert await system.get(Pile, "a").size() == 10_000
    journal.slow.clear()
    journal.results.clear()
    await turns(200)
    assert journal.results_of("load_snapshots") == []
    await until(lambda: system.snapshots.saved == 1)
