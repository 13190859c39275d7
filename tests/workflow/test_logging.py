"""A workflow function's lines are logged once, and none is lost."""

import asyncio
import io
import json
import logging

import pytest
import structlog

from actorkit import Run, RunCancelled, StepFailed, logs, step, workflow
from tests.workflow.kit import act, effects, no_effects, reaches, restarted, settings, slow  # noqa: F401

counted = []


@pytest.fixture
def logged(caplog):
    """Returns a function that returns the lines so far, which structlog, logging and run.is_replaying agree on."""
    stream = io.StringIO()
    logs.configure(json=True, stream=stream)
    counted.clear()

    def lines():
        written = [json.loads(line) for line in stream.getvalue().splitlines()]
        assert [line["event"] for line in written if "shop" in line] == counted
        assert [record.message for record in caplog.records if record.name == "shop.orders"] == counted
        return counted

    lines.stream = stream
    return lines


def log(run, text):
    structlog.get_logger().info(text, shop=True)
    logging.getLogger("shop.orders").warning(text)
    if not run.is_replaying:
        counted.append(text)


@workflow(name="logging-order")
async def order(run: Run) -> None:
    async def remind():
        log(run, "task")
        await asyncio.sleep(1_000)
        log(run, "reminded")

    log(run, "begun")
    task = asyncio.create_task(remind())
    try:
        for stage in ("paid", "sent"):
            await run.wait(bool)
            log(run, stage)
        await task
    finally:
        log(run, "ended")


async def test_each_line_is_logged_once_across_restarts(actor_system, logged):
    system = await actor_system()
    await system.get(order, "o").start()
    for _ in range(2):
        await reaches(system.get(order, "o"), "waiting")
        system = await restarted(actor_system, system)
        await system.get(order, "o").signal(True)
        await asyncio.sleep(10)
    system = await restarted(actor_system, system)
    await system.get(order, "o").result()
    assert logged() == ["begun", "task", "paid", "sent", "reminded", "ended"]


async def test_a_run_that_starts_with_a_signal_logs_its_first_lines(actor_system, logged):
    run = (await actor_system()).get(order, "o")
    await run.signal(True, start=run.start())
    await asyncio.sleep(10)
    assert logged() == ["begun", "task", "paid"]


@workflow(name="logging-busy")
async def busy(run: Run) -> None:
    await slow("busy", 30)


async def test_a_run_that_has_waited_for_room_logs_its_first_lines(actor_system, logged):
    system = await actor_system(settings=settings(runs_max=1))
    await system.get(busy, "b").start()
    await system.get(order, "o").start()
    await system.get(order, "o").signal(True)
    assert logged() == []
    await asyncio.sleep(100)
    assert logged() == ["begun", "task", "paid"]


async def test_a_cancellation_logs_the_clean_up_once(actor_system, logged):
    system = await actor_system()
    await system.get(order, "o").start()
    await reaches(system.get(order, "o"), "waiting")
    run = (await restarted(actor_system, system)).get(order, "o")
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert logged() == ["begun", "task", "ended"]


@workflow(name="logging-closure")
async def closure(run: Run) -> None:
    async def work():
        log(run, "step")
        await asyncio.sleep(100)

    await act("first")
    structlog.get_logger("actorkit.serialization").warning("own")
    await run.step("work", work, about=1)


async def test_a_replay_drops_no_line_of_a_step_or_of_actorkit(actor_system, logged):
    system = await actor_system()
    await system.get(closure, "c").start()
    await asyncio.sleep(5)
    system = await restarted(actor_system, system)
    await system.get(closure, "c").result()
    assert logged() == ["step", "step"]
    assert logged.stream.getvalue().count('"own"') == 2


@workflow(name="logging-buggy")
async def buggy(run: Run) -> None:
    log(run, "begun")
    await act("first")
    if "fixed" not in effects:
        raise KeyError("bug")
    log(run, "after the bug")
    await asyncio.sleep(1_000)


async def test_the_lines_after_a_fixed_bug_are_logged_once(actor_system, logged):
    system = await actor_system()
    await system.get(buggy, "b").start()
    await reaches(system.get(buggy, "b"), "held")
    effects.append("fixed")
    await system.get(buggy, "b").resume()
    await reaches(system.get(buggy, "b"), "waiting")
    system = await restarted(actor_system, system)
    await system.get(buggy, "b").result()
    assert logged() == ["begun", "after the bug"]


@workflow(name="logging-overtaken")
async def overtaken(run: Run) -> None:
    try:
        await act("first")
    except asyncio.CancelledError:
        log(run, "cancelled")
        raise
    if "fixed" not in effects:
        raise KeyError("bug")


async def test_a_cancellation_that_is_first_delivered_in_a_replay_is_logged(actor_system, logged):
    system = await actor_system()
    run = system.get(overtaken, "o")
    await run.start()
    await reaches(run, "held")
    await run.cancel()
    await reaches(run, "held")
    effects.append("fixed")
    system = await restarted(actor_system, system)
    with pytest.raises(RunCancelled):
        await system.get(overtaken, "o").result()
    assert logged() == ["cancelled"]


@step(attempts=1)
async def logging_charge() -> None:
    if "fixed" not in effects:
        raise KeyError("bug")


@workflow(name="logging-forked")
async def forked(run: Run) -> None:
    log(run, "begun")
    await act("first")
    log(run, f"charging {run.id}")
    await logging_charge()
    await asyncio.sleep(1_000)


async def test_a_fork_logs_from_its_fork_point_on(actor_system, logged):
    system = await actor_system()
    with pytest.raises(StepFailed):
        await system.get(forked, "a")()
    effects.append("fixed")
    await system.get(forked, "a").fork("b", step="logging_charge")
    await reaches(system.get(forked, "b"), "waiting")
    system = await restarted(actor_system, system)
    await system.get(forked, "b").result()
    assert logged() == ["begun", "charging a", "charging b"]
