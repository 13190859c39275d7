"""Messages and reminders on their way, where the simulation has once found that they went wrong."""

import asyncio
from typing import Any

import msgspec
import pytest

from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, applies, command, query
from actorkit._base.ids import PersistenceId
from actorkit.errors import CallError, Overloaded
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import Due
from actorkit.journal.settings import WriterSettings
from actorkit.persistence.calls import Call
from actorkit.persistence.messages import DELIVERY
from actorkit.testing import ActorSystems
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.testing.systems import ALONE
from tests.persistence.kit import start, take_over, turns
from tests.simulation.errands import Porter
from tests.support.tuning import tuned


async def diary(system: ActorSystem, id: str) -> list[tuple[str, str, int]]:
    page = await system.store.read_events(f"porter/{id}", after=0, limit=100)
    lines = [msgspec.msgpack.decode(payload) for payload in page.payloads if payload]
    return [(line["what"], line["who"], line["number"]) for line in lines]


async def owed(system: ActorSystem) -> list[Due]:
    return (await system.store.read_due(range(system.store.shards), until_us=1 << 62, limit=100, skip=())).items


@pytest.mark.verifies("P14")
async def test_what_is_owed_after_a_restart_does_not_wait_until_somebody_calls(actor_system: ActorSystems) -> None:
    first = await actor_system(Porter)
    await first.get(Porter, "a").plan("eat", 1, "", 60_000)
    await first.stop()
    second = await actor_system(Porter, journal=first.store)
    await asyncio.sleep(59)
    assert await diary(second, "a") == [("planned", "eat", 1)]
    await asyncio.sleep(2)
    assert await diary(second, "a") == [("planned", "eat", 1), ("rang", "eat", 1)]


async def test_a_message_that_is_refused_after_an_event_does_not_hold_up_those_that_came_with_it(
    actor_system: ActorSystems,
) -> None:
    system = await actor_system(Porter)
    porter = system.get(Porter, "a")
    calls = [porter.tell(["b", "b"], 10, ""), porter.tell(["b"], 20, "refused"), porter.tell(["b", "b"], 30, "")]
    await asyncio.gather(*calls)
    await asyncio.sleep(0.1)
    assert await diary(system, "b") == [("heard", "a", number) for number in (10, 11, 30, 31)]
    assert await owed(system) == []


class Got(Event, name="deliveries.got"):
    number: int


class Numbers(State):
    all: list[int] = msgspec.field(default_factory=list[int])

    @applies(Got)
    def got(self, event: Got) -> None:
        self.all.append(event.number)


class Busy(PersistentActor[Numbers, Got], name="deliveries.busy"):
    """Has too much to do at first."""

    full = True

    @command
    def send_to(self, other: str) -> None:
        for number in range(3):
            self.send(self.get(Busy, other).take(number))

    @command
    def take(self, number: int) -> None:
        if Busy.full and number == 1:
            raise Overloaded("what it has to send", limit=1)
        self.emit(Got(number))

    @command
    def numbers(self) -> list[int]:
        return self.state.all


async def test_no_message_overtakes_one_whose_receiver_is_overloaded(actor_system: ActorSystems) -> None:
    system = await actor_system(Busy)
    await system.get(Busy, "a").send_to("b")
    await asyncio.sleep(0.5)
    assert await system.get(Busy, "b").numbers() == [0]
    Busy.full = False
    await asyncio.sleep(5)
    assert await system.get(Busy, "b").numbers() == [0, 1, 2]


async def test_what_is_due_in_a_shard_that_others_have_taken_does_not_keep_the_courier_awake(
    actor_system: ActorSystems,
) -> None:
    system = await actor_system(Porter, shards=1)
    await system.get(Porter, "a").plan("eat", 1, "", 10_000)
    await take_over(system.store, 0)
    with pytest.raises(CallError):
        await system.get(Porter, "a").drop("pay")
    steps = actor_system.loop.steps
    await asyncio.sleep(30)
    assert actor_system.loop.steps - steps < 3000
    await system.store.leave("another")
    await asyncio.sleep(60)
    assert await diary(system, "a") == [("planned", "eat", 1), ("rang", "eat", 1)]


async def test_messages_do_not_wait_for_a_clock_that_was_set_back(actor_system: ActorSystems) -> None:
    system = await actor_system(Porter)
    porter = system.get(Porter, "a")
    await porter.drop("pay")
    actor_system.clock.jump(-3600)
    await porter.tell(["b"], 1, "")
    await asyncio.sleep(1)
    assert await diary(system, "b") == [("heard", "a", 1)]
    assert await owed(system) == []


async def deliver(system: ActorSystem, due: Due) -> None:
    """As a courier does."""
    pid = PersistenceId.parse(due.stream)
    call: Call[Any] = Call(system.region, pid, DELIVERY, (due.stream, due.name, due.calls))
    await call


async def test_a_reminder_that_another_nodes_clock_says_is_due_finds_its_time(actor_system: ActorSystems) -> None:
    system = await actor_system(Porter)
    await system.get(Porter, "a").plan("eat", 1, "", 60_000)
    [due] = await owed(system)
    await deliver(system, due)
    [_, rang] = await system.store.read_stream("porter/a", after=0, limit=10)
    assert rang.time_us == due.at_us


async def test_a_reminder_that_comes_due_twice_is_not_taken_for_the_next_of_its_name(
    actor_system: ActorSystems,
) -> None:
    system = await actor_system(Porter)
    porter = system.get(Porter, "a")
    await porter.plan("eat", 1, "", 60_000)
    [due] = await owed(system)
    await deliver(system, due)
    # The clock still shows a time before the first one, which is not the entity's any more.
    await porter.plan("eat", 2, "", 0)
    await deliver(system, due)
    assert await diary(system, "a") == [("planned", "eat", 1), ("rang", "eat", 1), ("planned", "eat", 2)]
    await asyncio.sleep(61)
    assert (await diary(system, "a"))[-1] == ("rang", "eat", 2)


async def test_a_refusal_that_is_stored_again_does_not_take_the_next_reminder_of_its_name(
    actor_system: ActorSystems,
) -> None:
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Porter, journal=journal)
    porter = system.get(Porter, "a")
    await porter.plan("eat", 1, "refused", 60_000)
    [due] = await owed(system)
    journal.faults.append(BatchFault.HANG_LOST)
    delivery = start(deliver(system, due))
    await turns()
    # The clock still shows the time at which the first one was set.
    planned = start(porter.plan("eat", 2, "", 60_000))
    await turns()
    await journal.release_hung()
    await asyncio.gather(delivery, planned)
    assert [each.name for each in await owed(system)] == ["eat"]


class Picky(PersistentActor[Numbers, Got], name="deliveries.picky"):
    @command
    def send_to(self, other: str, refuses: bool) -> None:
        for number in (1, 2):
            self.send(self.get(Picky, other).take(number, refuses))

    @command
    def take(self, number: int, refuses: bool) -> None:
        """Takes 1 only after another number."""
        if number != 1 or self.state.all:
            self.emit(Got(number))
        elif refuses:
            raise Rejected("not as the first")

    @query
    def numbers(self) -> list[int]:
        return self.state.all


@pytest.mark.parametrize("refuses", [True, False])
async def test_no_message_overtakes_one_that_led_to_no_event_and_whose_append_is_lost(
    actor_system: ActorSystems, refuses: bool
) -> None:
    journal = FaultyJournal(MemoryJournal())
    settings = msgspec.structs.replace(ALONE, writer=tuned(WriterSettings, batch_max_appends=1))
    first = await actor_system(Picky, journal=journal, settings=settings)
    journal.on_append = lambda batch: BatchFault.UNAVAILABLE if batch[0].settles and not batch[0].events else None
    await first.get(Picky, "a").send_to("b", refuses)
    await turns()
    await first.stop()
    second = await actor_system(Picky, journal=journal.inner)
    async with asyncio.timeout(60):
        while await owed(second):
            await asyncio.sleep(1)
    assert await second.get(Picky, "b").numbers() == [2]
