"""The timeline of a run has the durations and compensations that happened, and no others. Time is virtual."""

import asyncio
from contextlib import suppress
from decimal import Decimal

import msgspec
import pytest

from actorkit import Rejected, Run, publish, step, workflow
from actorkit._node.admin.run_timeline import read_run
from actorkit.limits import Limit, Rule
from actorkit.workflow.model.outcomes import StepOutcome, decode_outcomes, encode_outcomes
from actorkit.workflow.runner import progress_saver
from tests.node.console.bank import ConAccount
from tests.workflow.kit import reaches, restarted, settings

world = {}
lane = Limit("timeline.lane", total=Rule(at_once=1))


@pytest.fixture(autouse=True)
def new_world():
    world.clear()


@step
async def tl_work(seconds: float, failures: int = 0) -> int:
    await asyncio.sleep(seconds)
    world["attempts"] = world.get("attempts", 0) + 1
    if world["attempts"] <= failures:
        raise ConnectionError("no answer")
    return world.get("divisor", 0)


@step(attempts=2)
async def tl_broken() -> None:
    raise ConnectionError("no answer")


@step
async def tl_say() -> int:
    publish((Decimal("1.50"), world.get("divisor", 0)))
    return world.get("divisor", 0)


@workflow
async def tl_one(run: Run, seconds: float, failures: int = 0) -> None:
    await tl_work(seconds, failures)


@workflow
async def tl_divide(run: Run) -> float:
    await tl_work(2)
    return 1 / await tl_work(0.1)


@workflow
async def tl_buggy(run: Run) -> None:
    await tl_work(2)
    world["fix"]
    await tl_work(3)


@workflow
async def tl_queued(run: Run) -> None:
    async with lane(run):
        await tl_work(100)


@workflow
async def tl_together(run: Run) -> None:
    await asyncio.gather(tl_work(5), tl_work(6))


@workflow
async def tl_parent(run: Run) -> None:
    await run.get(tl_one, "a.b ends")(500)
    await asyncio.sleep(3600)
    await run.wait(str)
    with suppress(Rejected):
        await tl_broken()


@workflow
async def tl_talk(run: Run) -> float:
    return 1 / await tl_say()


@workflow
async def tl_saga(run: Run, ending: str) -> None:
    ann = run.get(ConAccount, "ann")

    async def refund(_: int) -> None:
        await ann.deposit(7, "refund")
        await tl_work(50)

    await run.do(ann.deposit(10), undo=ann.withdraw(10))
    await run.do(ann.withdraw(7), undo=refund)
    try:
        await ann.withdraw(1)
        if ending == "wait":
            await run.wait(str)
        elif ending == "reject":
            raise Rejected("no")
    finally:
        await ann.deposit(1)


async def entries_of(system, run):
    return (await read_run(system.store, run)).entries


async def seconds_of(system, run, title="tl_work"):
    found = [each for each in await entries_of(system, run) if each.title.startswith(title) and each.kind != "attempt"]
    return [each.took and round(each.took.total_seconds(), 1) for each in found]


async def compensations_of(system, run):
    found = [each for each in await entries_of(system, run) if each.kind == "compensation"]
    return [(each.key or each.status, each.note.split(". ")[0].removesuffix(".")) for each in found]


async def test_a_step_after_a_rewind_has_its_own_duration(actor_system):
    system = await actor_system()
    run = system.get(tl_divide, "r")
    await run.start()
    await reaches(run, "held")
    await asyncio.sleep(516)
    world["divisor"] = 1
    await run.rewind("tl_work#2")
    await run.result()
    assert await seconds_of(system, "tl_divide/r") == [2, 0.1, 0.1]
    assert [each.is_dropped for each in await entries_of(system, "tl_divide/r") if each.key] == [False, True, False]


async def test_a_hold_and_a_restart_count_for_no_step(actor_system):
    system = await actor_system()
    await system.get(tl_buggy, "r").start()
    await reaches(system.get(tl_buggy, "r"), "held")
    world["fix"] = True
    system = await restarted(actor_system, system, down_s=900)
    await system.get(tl_buggy, "r").result()
    assert await seconds_of(system, "tl_buggy/r") == [2, 3]


async def test_an_interrupted_attempt_and_a_jump_of_the_clock_do_not_count(actor_system):
    system = await actor_system()
    await system.get(tl_one, "r").start(400)
    await asyncio.sleep(100)
    system = await restarted(actor_system, system, down_s=900)
    await reaches(system.get(tl_one, "r"), "running")
    await asyncio.sleep(50)
    actor_system.clock.jump(3600)
    await system.get(tl_one, "r").result()
    assert await seconds_of(system, "tl_one/r") == [400]


@pytest.mark.parametrize("failures", [1, 2, 7])
async def test_failed_attempts_are_counted_before_the_step_and_do_not_lengthen_it(actor_system, failures):
    system = await actor_system()
    await system.get(tl_one, "r")(0.1, failures)
    *_, last, _ = await entries_of(system, "tl_one/r")
    assert (last.key, last.note) == ("tl_work#1", f"{failures} earlier attempt{'s' * (failures > 1)} failed.")
    assert await seconds_of(system, "tl_one/r") == [0.1]


async def test_the_wait_for_a_permit_is_an_entry_of_its_own(actor_system):
    system = await actor_system()
    for id in "ab":
        await system.get(tl_queued, id).start()
    await system.get(tl_queued, "b").result()
    assert await seconds_of(system, "tl_queued/b") == [100]
    assert sum(await seconds_of(system, "tl_queued/b", "Waits for signal Permit")) == pytest.approx(100, abs=1)


@pytest.mark.parametrize("slots", [1, 2])
async def test_concurrent_steps_overlap_and_the_wait_for_a_slot_does_not_count(actor_system, slots):
    system = await actor_system(settings=settings(functions_max=slots))
    await system.get(tl_together, "r")()
    first, second = (each for each in await entries_of(system, "tl_together/r") if each.key)
    assert await seconds_of(system, "tl_together/r") == [5, 6]
    assert round((second.since - first.since).total_seconds()) == (5 if slots == 1 else 0)


async def test_waits_for_a_child_a_timer_and_a_signal(actor_system):
    system = await actor_system()
    run = system.get(tl_parent, "r")
    await run.start()
    await asyncio.sleep(5000)
    await run.signal("")
    await run.result()
    waits = [sum(await seconds_of(system, "tl_parent/r", f"Waits for {each}")) for each in ("run", "timer", "signal")]
    assert waits == pytest.approx([500, 3600, 900], abs=15)
    entries = await entries_of(system, "tl_parent/r")
    assert [(each.target, each.status) for each in entries if each.kind == "child"] == [
        ("tl_one/a.b ends", "started"),
        ("tl_one/a.b ends", "completed"),
    ]
    assert [each.value for each in entries if each.kind == "signal"] == ["", ""]
    assert [(each.status, each.note) for each in entries if each.key == "tl_broken#1"] == [
        ("failed", "2 attempts failed.")
    ]


async def test_streamed_output_is_decoded_and_dropped_by_a_rewind(actor_system):
    system = await actor_system()
    run = system.get(tl_talk, "r")
    await run.start()
    await reaches(run, "held")
    world["divisor"] = 1
    await run.rewind("tl_say")
    await run.result()
    outputs = [each for each in await entries_of(system, "tl_talk/r") if each.kind == "output"]
    assert [(list(each.value[0]), each.is_dropped) for each in outputs] == [(["1.50", 0], True), (["1.50", 1], False)]


COMPENSATED = [
    ("con-account/ann.deposit#3", "Compensates con-account/ann.withdraw#1"),
    ("tl_work#1", "Compensates con-account/ann.withdraw#1"),
    ("con-account/ann.withdraw#3", "Compensates con-account/ann.deposit#1"),
]


@pytest.mark.parametrize(("ending", "expected"), [("return", []), ("reject", COMPENSATED)])
async def test_exactly_the_steps_of_compensations_are_marked(actor_system, ending, expected):
    system = await actor_system(ConAccount)
    with suppress(Rejected):
        await system.get(tl_saga, "r")(ending)
    assert await compensations_of(system, "tl_saga/r") == expected


async def test_an_open_run_shows_its_compensations_once_they_run_and_across_a_restart(actor_system):
    system = await actor_system(ConAccount)
    await system.get(tl_saga, "r").start("wait")
    await reaches(system.get(tl_saga, "r"), "waiting")
    assert await compensations_of(system, "tl_saga/r") == []
    await system.get(tl_saga, "r").cancel()
    await asyncio.sleep(20)
    assert await compensations_of(system, "tl_saga/r") == COMPENSATED[:1]
    system = await restarted(actor_system, system, ConAccount)
    await reaches(system.get(tl_saga, "r"), "refused")
    assert await compensations_of(system, "tl_saga/r") == COMPENSATED


class Released(msgspec.Struct, array_like=True):
    """An outcome as release 0.2.0 declares it."""

    name: str
    number: int
    digest: bytes
    at_us: int
    reply: bytes = b""
    refusal: bytes = b""


def as_released(outcomes):
    return encode_outcomes(msgspec.msgpack.decode(encode_outcomes(outcomes), type=list[Released]))


def test_the_previous_release_reads_an_outcome_with_a_duration():
    fields = "charge", 1, b"digest", 5, b"\x01", b""
    assert decode_outcomes(as_released([StepOutcome(*fields, None, 7, 2, "hold#1")])) == [StepOutcome(*fields)]


async def test_steps_of_the_previous_release_get_no_duration_and_no_mark(actor_system, monkeypatch):
    monkeypatch.setattr(progress_saver, "encode_outcomes", as_released)
    system = await actor_system(ConAccount)
    with pytest.raises(Rejected):
        await system.get(tl_saga, "r")("reject")
    timeline = await read_run(system.store, "tl_saga/r")
    assert timeline.has_old_steps
    assert {(each.kind, each.took) for each in timeline.entries if each.key} == {("step", None)}
    assert await compensations_of(system, "tl_saga/r") == [("called", COMPENSATED[0][1]), ("called", COMPENSATED[2][1])]
