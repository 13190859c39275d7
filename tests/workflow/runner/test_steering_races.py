"""A pause or a resume crosses a save, a replay or an uncertain commit, and is not lost."""

import asyncio

import pytest

from actorkit import Limit, Rule, Run, RunCancelled, step, workflow
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.workflow.events import PauseRequested, Resumed
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, slow  # noqa: F401

pytestmark = pytest.mark.thorough

_gates = {}


class SlowJournal(FaultyJournal):
    """Takes ``read_s`` for each page of a replay."""

    read_s = 0.0

    def __init__(self):
        super().__init__(MemoryJournal())

    async def _forward(self, method, /, *args, **options):
        if method.endswith("read_events") and self.read_s:
            await asyncio.sleep(self.read_s)
        return await super()._forward(method, *args, **options)

    def lose_answer_to(self, event):
        def fault(batch):
            has_event = any(each.type == event.event_name for append in batch for each in append.events)
            return BatchFault.UNCERTAIN_STORED if has_event else None

        self.on_append = fault


@step(name="crossing-pay", attempts=1, hold=True)
async def pay() -> None:
    effects.append("pay")
    if effects.count("pay") == 1:
        raise ConnectionError


@step(name="crossing-gate")
async def gate() -> None:
    await _gates["open"].wait()


@workflow(name="crossing-order")
async def order(run: Run) -> None:
    await asyncio.gather(pay(), gate())


@workflow(name="crossing-approved")
async def approved(run: Run) -> None:
    await run.wait(Approval)
    await act("ship")


async def order_with_an_exhausted_step(system):
    _gates["open"] = asyncio.Event()
    run = system.get(order, "o")
    await run.start()
    await asyncio.sleep(5)
    assert "resume" in (await run.status()).why
    return run


async def test_a_pause_whose_commit_is_uncertain_reaches_a_run_that_is_being_replayed(actor_system):
    journal = SlowJournal()
    run = (await actor_system(journal=journal)).get(approved, "a")
    await run.start()
    await reaches(run, "waiting")
    journal.read_s = 10.0
    journal.lose_answer_to(PauseRequested)
    await run.signal(Approval())
    await asyncio.sleep(1)
    journal.read_s = 0.0
    await run.pause(idempotency_key="k")
    await asyncio.sleep(60)
    assert effects == []


async def test_a_resume_whose_commit_is_uncertain_reaches_an_exhausted_step(actor_system):
    journal = SlowJournal()
    run = await order_with_an_exhausted_step(await actor_system(journal=journal))
    journal.lose_answer_to(Resumed)
    await run.resume(idempotency_key="k")
    await asyncio.sleep(5)
    assert effects == ["pay", "pay"]


@pytest.mark.parametrize("turns", range(-2, 6))
async def test_a_resume_that_crosses_the_save_of_the_hold_is_not_lost(actor_system, turns):
    async def after(count, action):
        for _ in range(count):
            await asyncio.sleep(0)
        await action()

    async def open_gate():
        _gates["open"].set()

    system = await actor_system()
    run = await order_with_an_exhausted_step(system)
    await asyncio.gather(after(-turns, run.resume), after(turns, open_gate))
    await reaches(run, "done")


async def test_a_resume_that_crosses_the_save_of_the_hold_outlasts_the_node(actor_system):
    journal = SlowJournal()
    system = await actor_system(journal=journal)
    run = await order_with_an_exhausted_step(system)
    journal.faults.append(BatchFault.HANG)
    resuming = asyncio.create_task(run.resume())
    await asyncio.sleep(0.1)
    _gates["open"].set()
    await asyncio.sleep(0.1)
    system.runner.drop()
    await journal.release_hung()
    await resuming
    await reaches((await restarted(actor_system, system)).get(order, "o"), "done")


one = Limit("crossing-one", total=Rule(at_once=1))


@workflow(name="crossing-booking")
async def booking(run: Run) -> None:
    async with one(run):
        await run.do(run.get(act, "book").start("book"), undo=act("release"))
        await slow("use", 100)


@workflow(name="crossing-rival")
async def rival(run: Run) -> None:
    async with one(run):
        await asyncio.sleep(100)


async def test_a_pause_after_a_fail_over_keeps_the_permit_under_which_commands_ran_ahead(actor_system):
    journal = SlowJournal()
    system = await actor_system(journal=journal)
    run = system.get(booking, "b")

    def lose_the_execution(batch):
        if any(append.stream.endswith("/book") for append in batch):
            journal.on_append, journal.read_s = None, 5.0
            system.runner.live_run("crossing-booking/b").start_over()

    journal.on_append = lose_the_execution
    await run.start()
    await asyncio.sleep(1)
    journal.read_s = 0.0
    await run.pause()
    await reaches(run, "paused")
    await system.get(rival, "r").start()
    await asyncio.sleep(1)
    await run.cancel()
    await run.resume()
    with pytest.raises(RunCancelled):
        await run.result()
    assert [each for each in effects if each != "use cancelled"] == ["book", "release"]
