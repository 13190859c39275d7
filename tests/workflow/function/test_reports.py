"""What the log and the status say about failed tasks, steps that are cut off, reused children and longer sleeps."""

import asyncio
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from actorkit import Rejected, Run, step, workflow
from tests.workflow.kit import act, assert_names, no_effects, reaches, restarted, slow

__all__ = ["no_effects"]


@pytest.fixture
def logged():
    with capture_logs() as lines:
        yield lambda event: [line for line in lines if line["event"] == f"workflow.{event}"]


@step
async def refuse() -> None:
    raise Rejected("no")


@workflow(name="reports-tab")
async def tab(run: Run) -> int:
    total = 0

    async def listen():
        nonlocal total
        while True:
            total += {"tea": 3}[await run.wait(str)]

    listener = asyncio.create_task(listen())
    await run.wait(bool)
    listener.cancel()
    return total


async def test_a_bug_in_a_task_is_logged_at_once_and_not_by_a_replay(actor_system, logged):
    system = await actor_system()
    run = system.get(tab, "r")
    await run.start()
    for item in ("tea", "cake"):
        await run.signal(item)
    await reaches(run, "waiting")
    [line] = logged("task_failed")
    assert line["run"] == "reports-tab/r"
    assert line["task"].endswith("listen")
    assert isinstance(line["exc_info"], KeyError)
    run = (await restarted(actor_system, system)).get(tab, "r")
    await run.signal(True)
    assert await run.result() == 3
    assert logged("task_failed") == [line]


@workflow(name="reports-rejected")
async def rejected(run: Run, fate: str) -> None:
    task = asyncio.gather(refuse()) if fate == "gathered" else asyncio.create_task(refuse())
    if fate in ("dropped", "gathered"):
        del task
    await run.wait(bool)
    if fate == "awaited":
        with suppress(Rejected):
            await task
    if fate == "cancelled":
        task.cancel()


@pytest.mark.parametrize(
    ("fate", "while_open", "in_all"),
    [("dropped", 1, 1), ("gathered", 1, 1), ("kept", 0, 1), ("cancelled", 0, 1), ("awaited", 0, 0)],
)
async def test_a_rejection_is_logged_once_nothing_can_retrieve_it(actor_system, logged, fate, while_open, in_all):
    system = await actor_system()
    await system.get(rejected, "r").start(fate)
    await reaches(system.get(rejected, "r"), "waiting")
    run = (await restarted(actor_system, system)).get(rejected, "r")
    assert len(logged("task_failed")) == while_open
    await run.signal(True)
    await run.result()
    assert len(logged("task_failed")) == in_all


@workflow(name="reports-batch")
async def batch(run: Run, how: str) -> None:
    async def parse():
        await asyncio.sleep(1)
        return int("x")

    tasks = [asyncio.create_task(parse()), asyncio.create_task(act("a")), asyncio.create_task(slow("b", 3))]
    if how == "as_completed":
        for each in asyncio.as_completed(tasks):
            with suppress(ValueError):
                await each
            await asyncio.sleep(2)
    else:
        await asyncio.wait(tasks)
    if how == "wait":
        tasks[0].exception()


@pytest.mark.parametrize(("how", "lines"), [("wait", 0), ("as_completed", 0), ("ignored", 1)])
async def test_an_error_that_the_function_collects_is_not_logged(actor_system, logged, how, lines):
    await (await actor_system()).get(batch, "r")(how)
    assert len(logged("task_failed")) == lines


@workflow(name="reports-order")
async def order(run: Run, ending: str) -> None:
    tasks = [asyncio.create_task(slow("receipt", 100)), asyncio.create_task(run.wait(bool))]
    if ending != "at once":
        await act("booked")
    if ending == "cancels":
        tasks[0].cancel()
    if ending == "awaits":
        await tasks[0]
    if ending == "rejects":
        raise Rejected("no")
    if ending == "again":
        run.again(order, "awaits")


@pytest.mark.parametrize(
    ("ending", "named"),
    [("returns", 1), ("at once", 1), ("again", 1), ("cancels", 0), ("awaits", 0), ("rejects", 0)],
)
async def test_a_return_names_the_steps_that_it_cuts_off(actor_system, logged, ending, named):
    with suppress(Rejected):
        await (await actor_system()).get(order, "r")(ending)
    await asyncio.sleep(1)
    assert [line["steps"] for line in logged("steps_cut_off")] == ["slow#1"] * named


DURATION = {"s": 60}


@workflow(name="reports-trial")
async def trial(run: Run) -> None:
    await asyncio.sleep(DURATION["s"])
    await act("nudged")
    await run.wait(bool)


async def test_a_longer_sleep_is_named_with_its_place_and_both_durations(actor_system, monkeypatch):
    system = await actor_system()
    await system.get(trial, "r").start()
    await asyncio.sleep(100)
    monkeypatch.setitem(DURATION, "s", 3600)
    run = (await restarted(actor_system, system)).get(trial, "r")
    await run.signal(True)
    place = f"{__file__}:{trial.function.__code__.co_firstlineno + 2}"
    assert_names((await reaches(run, "held")).why, "60 s", place, "3600 s")


@workflow(name="reports-ignoring")
async def ignoring(run: Run, has_bug: bool) -> None:
    async def attempt():
        if has_bug:
            raise KeyError("cake")
        await refuse()

    await asyncio.wait([asyncio.create_task(attempt())])


async def test_only_the_bug_of_a_task_is_a_finding_of_a_simulation(simulated_cluster):
    cluster = await simulated_cluster(ignoring.runs, nodes=1)
    await cluster.get(ignoring, "rejected")(False)
    assert cluster.world.findings() == []
    await cluster.get(ignoring, "bug")(True)
    [finding] = cluster.world.findings()
    assert_names(finding, "workflow.task_failed", "KeyError")
    cluster.allow_errors("workflow.task_failed")


@workflow(name="reports-later")
async def later(run: Run, keeps_task: bool) -> str:
    async def parse():
        return int("x")

    tasks = [asyncio.create_task(parse())]
    if not keeps_task:
        tasks.clear()
    await act("a")
    try:
        await asyncio.gather(*tasks)
    except ValueError:
        return "handled"
    return "unnoticed"


async def test_an_error_that_the_function_handles_later_is_no_finding_of_a_simulation(simulated_cluster):
    cluster = await simulated_cluster(later.runs, nodes=1)
    assert await cluster.get(later, "kept")(True) == "handled"
    assert cluster.world.findings() == []
    assert await cluster.get(later, "dropped")(False) == "unnoticed"
    [finding] = cluster.world.findings()
    assert_names(finding, "workflow.task_failed", "ValueError")
    cluster.allow_errors("workflow.task_failed")
