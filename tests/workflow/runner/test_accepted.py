"""What a run accepts, it honours: cancellations and signals that race with its end, its timers and its node."""

import asyncio
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from actorkit import Event, PersistentActor, Rejected, Run, RunCancelled, State, applies, command, step, workflow
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import Refused
from tests.workflow.kit import Approval, act, assert_names, effects, no_effects, reaches, restarted, slow, take_back  # noqa: F401

pytestmark = pytest.mark.thorough

COMMIT_S = 0.05
gates = {}
code = {}


@pytest.fixture(autouse=True)
def fresh():
    gates.clear()
    code.clear()


class SlowJournal(MemoryJournal):
    """A signal is accepted some time before it is durable."""

    refuses = ""

    async def append(self, batch):
        await asyncio.sleep(COMMIT_S)
        if any(event.type == self.refuses for append in batch for event in append.events):
            self.refuses = ""
            return [Refused("a test") for _ in batch]
        return await super().append(batch)


@step
async def gate(id: str) -> None:
    effects.append(f"gate {id}")
    await gates.setdefault(id, asyncio.Event()).wait()


async def is_accepted(call):
    try:
        await call
    except Rejected:
        return False
    return True


async def race(run, send, turns):
    """Opens the run's gate some turns of the loop after (negative: before) the call. True: the call was accepted."""
    await run.start()
    await asyncio.sleep(1)
    if turns < 0:
        gates["r"].set()
    else:
        sending = asyncio.ensure_future(is_accepted(send()))
    for _ in range(abs(turns)):
        await asyncio.sleep(0)
    gates["r"].set()
    return await (is_accepted(send()) if turns < 0 else sending)


@workflow(name="accepted-booking")
async def booking(run: Run, rounds: int = 1) -> str:
    await run.do(act("seat"), undo=take_back("seat"))
    await gate(run.id)
    if code.get("again") and rounds:
        run.again(booking, 0)
    if code.get("commit"):
        run.commit()
    return "booked"


@pytest.mark.verifies("P15")
@pytest.mark.parametrize("ending", ["return", "commit", "again"])
@pytest.mark.parametrize("key", [None, "k"])
async def test_a_cancellation_that_races_with_the_end_takes_effect_or_is_rejected(actor_system, ending, key):
    code[ending], answers = True, set()
    for turns in (-40, *range(-5, 3)):
        effects.clear(), gates.clear()
        run = (await actor_system(journal=SlowJournal())).get(booking, "r")
        accepted = await race(run, run.cancel.options(idempotency_key=key), turns)
        answers.add(accepted)
        if accepted:
            with pytest.raises(RunCancelled):
                await run.result()
            assert effects[-1] == "not seat" or ending == "again"
        else:
            assert await run.result() == "booked"
            assert "not seat" not in effects
    assert answers == ({True} if ending == "again" else {True, False})


@workflow(name="accepted-closing")
async def closing(run: Run, seconds: float = 0) -> list[str]:
    taken = []

    async def listen():
        while True:
            taken.append((await run.wait(Approval)).by)

    task = asyncio.ensure_future(listen())
    await (asyncio.sleep(seconds) if seconds else gate(run.id))
    task.cancel()
    return taken


@pytest.mark.verifies("P15")
@pytest.mark.parametrize("key", [None, "k"])
async def test_a_signal_that_races_with_the_end_is_received_or_rejected(actor_system, key):
    answers = set()
    for turns in range(-5, 3):
        effects.clear(), gates.clear()
        run = (await actor_system(journal=SlowJournal())).get(closing, "r")
        send = run.signal.options(idempotency_key=key)
        accepted = await race(run, lambda send=send: send(Approval("eve")), turns)
        answers.add(accepted)
        assert await run.result() == ["eve"] * accepted
        assert effects == ["gate r"]
    assert answers == {True, False}


async def test_a_steady_stream_of_signals_neither_loses_one_nor_keeps_the_run_from_ending(actor_system):
    run = (await actor_system(journal=SlowJournal())).get(closing, "r")
    await run.start()
    await asyncio.sleep(1)
    asyncio.get_running_loop().call_later(0.505, gates["r"].set)
    sending = []
    for number in range(100):
        sending.append(asyncio.ensure_future(is_accepted(run.signal(Approval(str(number))))))
        await asyncio.sleep(0.01)
    assert await asyncio.gather(*sending) == [True] * 51 + [False] * 49
    assert await run.result() == [str(number) for number in range(51)]


async def test_a_signal_that_is_accepted_while_the_start_is_being_stored_is_received(actor_system):
    gates["r"] = asyncio.Event()
    gates["r"].set()
    run = (await actor_system(journal=SlowJournal())).get(closing, "r")
    await run.status()
    starting = asyncio.ensure_future(run.start())
    await asyncio.sleep(COMMIT_S / 2)
    await run.signal(Approval("eve"))
    await starting
    assert await run.result() == ["eve"]


async def test_a_signal_that_the_journal_refuses_leaves_no_trace(actor_system):
    journal = SlowJournal()
    run = (await actor_system(journal=journal)).get(closing, "r")
    await run.start()
    await asyncio.sleep(1)
    journal.refuses = "Signalled"
    answers = await asyncio.gather(run.signal(Approval("lost")), return_exceptions=True)
    assert isinstance(answers[0], Exception)
    await run.signal(Approval("kept"))
    await asyncio.sleep(5)
    gates["r"].set()
    assert await run.result() == ["kept"]


@workflow(name="accepted-offer")
async def offer(run: Run, seconds: float) -> str:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return (await run.wait(Approval)).by
    return "expired"


@pytest.mark.parametrize("seconds", [1, 100], ids=["in memory", "passivated"])
async def test_a_signal_that_races_with_its_timeout_is_received_or_rejected(actor_system, seconds):
    answers = set()
    for late_s in (-0.06, -0.01, 0, 0.01, 0.04, 0.06, 0.09, 0.3):
        run = (await actor_system(journal=SlowJournal())).get(offer, "r")
        await run.status()
        starting = asyncio.ensure_future(run.start(seconds))
        await asyncio.sleep(seconds + late_s)
        accepted = await is_accepted(run.signal(Approval("eve")))
        answers.add(accepted)
        assert await run.result() == ("eve" if accepted else "expired"), late_s
        await starting
    assert answers == {True, False}


@workflow(name="accepted-approval")
async def approval(run: Run) -> str:
    await run.do(act("seat"), undo=take_back("seat"))
    with suppress(TimeoutError):
        async with asyncio.timeout(100):
            await run.wait(Approval)
    if code.get("bug"):
        raise KeyError("a bug")
    if code.get("commit"):
        run.commit()
        await act("charged")
    return "booked"


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("decided_by", ["signal", "timer", "fixed code"])
async def test_a_cancellation_overtakes_what_would_have_ended_the_run(actor_system, commits, decided_by):
    code.update(commit=commits, bug=decided_by == "fixed code")
    system = await actor_system()
    run = system.get(approval, "r")
    await run.start()
    await reaches(run, "waiting")
    if decided_by == "fixed code":
        await reaches(run, "held")
        await run.cancel()
        await reaches(run, "held")
    else:
        system.runner.drop()
        await (run.signal(Approval()) if decided_by == "signal" else asyncio.sleep(200))
        await run.cancel()
    code["bug"] = False
    system = await restarted(actor_system, system)
    with pytest.raises(RunCancelled):
        await asyncio.wait_for(system.get(approval, "r").result(), 60)
    assert effects == ["seat", "not seat"]


async def test_a_cancelled_run_whose_new_code_commits_in_its_past_is_held_with_the_reason(actor_system):
    @workflow(name="accepted-early-commit")
    async def early(run: Run) -> None:
        if code:
            run.commit()
        await act("first")
        raise KeyError("a bug") if not code else Rejected("no")

    system = await actor_system()
    run = system.get(early, "r")
    await run.start()
    await reaches(run, "held")
    code["commit"] = True
    await run.cancel()
    await asyncio.sleep(5)
    assert_names((await reaches(run, "held")).why, "cancelled", "commit()")


@workflow(name="accepted-tidy")
async def tidy(run: Run) -> str:
    await run.do(act("seat"), undo=take_back("seat"))
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await run.do(slow("meal", 10), undo=slow("not meal", 10))
    return "booked"


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_cancellation_after_the_function_has_returned_still_compensates(actor_system, restarts):
    system = await actor_system()
    await system.get(tidy, "r").start()
    await asyncio.sleep(5)
    await system.get(tidy, "r").cancel()
    if restarts:
        system = await restarted(actor_system, system)
    with pytest.raises(RunCancelled):
        await system.get(tidy, "r").result()
    assert effects[-2:] == ["not meal", "not seat"]


class Counted(Event):
    by: int


class Count(State):
    value: int = 0

    @applies(Counted)
    def count(self, event: Counted) -> None:
        self.value += event.by


class Tally(PersistentActor[Count, Counted], name="accepted-tally"):
    @command
    def add(self, by: int) -> int:
        self.emit(Counted(by))
        return self.state.value


@workflow(name="accepted-commands")
async def commands(run: Run, repeats: bool) -> None:
    tally = run.get(Tally, run.id)
    for _ in range(3):
        await run.do(tally.add(1), undo=tally.add(-1))
    if repeats:
        run.again(commands, repeats)


@pytest.mark.parametrize("after_s", [0, 0.03, 0.08, 0.12])
async def test_a_cancellation_survives_a_fail_over_in_a_run_of_commands(actor_system, after_s):
    """The next node first reissues the commands that may have run, which takes this run to its end."""
    system = await actor_system(journal=SlowJournal())
    await system.get(commands, "r").start(False)
    await asyncio.sleep(after_s)
    system.runner.drop()
    await system.get(commands, "r").cancel()
    system = await restarted(actor_system, system)
    with pytest.raises(RunCancelled):
        await system.get(commands, "r").result()
    assert await system.get(Tally, "r").add(0) == 0


async def test_a_run_that_loops_over_commands_with_again_can_be_cancelled(actor_system):
    system = await actor_system(journal=SlowJournal())
    run = system.get(commands, "r")
    await run.start(True)
    await asyncio.sleep(2.02)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await asyncio.wait_for(run.result(), 10)
    assert await system.get(Tally, "r").add(0) % 3 == 0


@workflow(name="accepted-parent")
async def parent(run: Run) -> str:
    return await run.do(run.get(booking, "r")(), undo=take_back("child"))


async def test_a_child_that_ends_while_its_parent_is_cancelled_is_compensated_once(actor_system):
    seen = set()
    for after_s in (-0.3, -0.12, -0.07, -0.02, 0, 0.02, 0.07, 0.3):
        effects.clear(), gates.clear()
        run = (await actor_system(journal=SlowJournal())).get(parent, "p")
        await run.start()
        await asyncio.sleep(1)
        asyncio.get_running_loop().call_later(1 + after_s, gates["r"].set)
        await asyncio.sleep(1)
        accepted = await is_accepted(run.cancel())
        assert await is_accepted(run.result()) != accepted
        assert len(effects[2:]) == accepted
        seen.add(tuple(effects[2:]))
    assert seen == {(), ("not child",), ("not seat",)}


async def test_a_run_that_returns_without_waiting_for_a_signal_logs_that(actor_system):
    run = (await actor_system()).get(booking, "r")
    await run.start()
    await run.signal(Approval())
    await asyncio.sleep(1)
    with capture_logs() as logs:
        gates["r"].set()
        await run.result()
        await asyncio.sleep(1)
    assert [each["signals"] for each in logs if each["event"] == "workflow.signals_not_received"] == [["Approval"]]


@workflow(name="accepted-batches")
async def batches(run: Run, taken: list[str]) -> list[str]:
    while "last" not in taken:
        taken.append((await run.wait(Approval)).by)
        if len(taken) % 7 == 0:
            run.again(batches, taken)
    return taken


async def test_signals_that_race_with_again_are_all_received_in_order(actor_system):
    run = (await actor_system(journal=SlowJournal())).get(batches, "r")
    await run.start([])
    names, sending = [*map(str, range(50)), "last"], []
    for name in names:
        sending.append(asyncio.ensure_future(run.signal(Approval(name))))
        await asyncio.sleep(0.013)
    await asyncio.gather(*sending)
    assert await run.result() == names
