"""Runs to which something happens while they leave memory, or while the journal is in doubt."""

import asyncio

import msgspec
import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Run, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import Refused
from actorkit.testing import ActorSystems
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal, Spoil
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from tests.persistence.kit import start, turns
from tests.support.waiting import spin_until
from tests.workflow.kit import restarted, slow

pytestmark = pytest.mark.thorough

_doors: dict[str, asyncio.Future[None]] = {}
"""The steps that wait for the test, by name."""


@pytest.fixture
def journal() -> FaultyJournal:
    _doors.clear()
    return FaultyJournal(MemoryJournal())


class Knock(msgspec.Struct):
    pass


@step
async def door(name: str) -> None:
    _doors[name] = asyncio.get_running_loop().create_future()
    await _doors[name]


async def reached(name: str) -> asyncio.Future[None]:
    await spin_until(lambda: name in _doors)
    return _doors.pop(name)


@workflow(name="wake-ups-idle")
async def idle(run: Run) -> None:
    pass


async def hold_appends(system: ActorSystem, journal: FaultyJournal) -> None:
    """Keeps the writer busy: what is appended until ``release_hung`` lands together."""
    journal.faults.append(BatchFault.HANG)
    start(system.get(idle, "other").start())
    await spin_until(lambda: journal.hung)


@workflow(name="wake-ups-visit")
async def visit(run: Run, name: str) -> str:
    await door(name)
    return name


async def test_a_run_that_is_replaced_while_its_end_is_stored_begins_anew(
    actor_system: ActorSystems, journal: FaultyJournal
) -> None:
    system = await actor_system(journal=journal)
    run = system.get(visit, "r")
    await run.start("first")
    first = await reached("first")
    await hold_appends(system, journal)
    first.set_result(None)
    await turns()
    replaced = start(run.replace("second"))
    await turns()
    await journal.release_hung()
    await replaced
    (await reached("second")).set_result(None)
    assert await run.result() == "second"


async def test_a_run_that_is_replaced_while_it_is_found_to_have_ended_begins_anew(
    actor_system: ActorSystems, journal: FaultyJournal
) -> None:
    system = await actor_system(journal=journal, shards=1)
    run = system.get(visit, "r")
    await run.start("first")
    first = await reached("first")
    await hold_appends(system, journal)
    first.set_result(None)
    await turns()
    # The drive starts over, and what the next one asks waits behind the end.
    system.runner.evicted(system.region.shards[0])
    await spin_until(lambda: system.runner.under_way)
    await turns()
    replaced = start(run.replace("second"))
    await turns()
    await journal.release_hung()
    await replaced
    (await reached("second")).set_result(None)
    assert await run.result() == "second"


@workflow(name="wake-ups-broken")
async def broken(run: Run) -> None:
    await door("front")
    raise RuntimeError("a mistake")


async def test_a_run_that_is_woken_while_it_leaves_memory_is_taken_up(
    actor_system: ActorSystems, journal: FaultyJournal
) -> None:
    system = await actor_system(journal=journal)
    await system.get(broken, "r").start()
    front = await reached("front")
    await hold_appends(system, journal)
    front.set_result(None)
    await turns()
    woken = system.region.begin(run_call(system.region, PersistenceId("wake-ups-broken", "r"), RunEntity.resume))
    await journal.release_hung()
    await woken
    await turns()
    assert await journal.read_runs("wake-ups-broken", "held", limit=1)


@workflow(name="wake-ups-host")
async def host(run: Run) -> None:
    async def answer() -> None:
        await run.wait(Knock)
        await door("front")

    await asyncio.gather(door("back"), answer())


async def test_a_signal_that_is_stored_in_doubt_is_heard_while_a_step_is_under_way(
    actor_system: ActorSystems, journal: FaultyJournal
) -> None:
    system = await actor_system(journal=journal)
    run = system.get(host, "r")
    await run.start()
    back = await reached("back")
    journal.faults.append(BatchFault.UNCERTAIN_STORED)
    await run.signal(Knock())
    (await reached("front")).set_result(None)
    back.set_result(None)
    await run.result()


@workflow(name="wake-ups-nap")
async def nap(run: Run) -> None:
    await door("front")
    await asyncio.sleep(0.1)


async def test_a_run_goes_on_whose_last_save_fails_after_one_with_as_many_outcomes(
    actor_system: ActorSystems, journal: FaultyJournal
) -> None:
    system = await actor_system(journal=journal)
    run = system.get(nap, "r")
    await run.start()
    journal.faults.extend([BatchFault.HANG, Spoil(lambda _: True, Refused("injected"))])
    (await reached("front")).set_result(None)
    await spin_until(lambda: journal.hung)
    # Its timer is far away now, so it leaves memory without another outcome.
    actor_system.clock.jump(-60)
    await spin_until(lambda: system.writer.queued)
    await journal.release_hung()
    async with asyncio.timeout(120):
        await run.result()


@workflow(name="wake-ups-half-broken")
async def half_broken(run: Run) -> None:
    async def fail() -> None:
        await door("front")
        raise RuntimeError("a mistake")

    await asyncio.gather(door("back"), fail())


async def test_a_held_run_stays_held_when_a_step_fails_while_that_is_stored(
    actor_system: ActorSystems, journal: FaultyJournal
) -> None:
    system = await actor_system(journal=journal)
    await system.get(half_broken, "r").start()
    for _ in range(2):
        (await reached("back")).set_exception(OSError("locked"))
    back = await reached("back")
    await hold_appends(system, journal)
    (await reached("front")).set_result(None)
    await turns()
    back.set_exception(OSError("locked"))
    await turns()
    await journal.release_hung()
    await turns()
    notes = [each.run for batch in journal.batches for each in batch if each.stream == "wake-ups-half-broken/r"]
    assert [note.phase for note in notes if note is not None] == ["running", "held"]


async def test_an_open_run_continues_once_the_program_shows_which_workflow_has_its_name(actor_system):
    def declare():
        @workflow(name="wake-ups-declared-late")
        async def late(run: Run) -> str:
            await slow("long", 600)
            return "done"

        return late

    first, second = declare(), declare()
    system = await actor_system()
    await system.get(first, "r").start()
    with capture_logs() as logs:
        system = await restarted(actor_system, system)
        await asyncio.sleep(10)
    assert "workflow.unknown" in [each["event"] for each in logs]
    async with asyncio.timeout(3_600):
        assert await system.get(second, "r").result() == "done"
