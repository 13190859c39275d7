"""Races: who has won is the same for ever, in processes with other hashes and addresses, too."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from actorkit import Run, step, workflow
from actorkit.workflow.function.endings import Returned
from actorkit.workflow.function.execution import FunctionExecution
from actorkit.workflow.model.outcomes import TIME, StepOutcome

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parents[3]
BEGAN_US = 1_700_000_000_000_000


@step
async def runner(number: int) -> int:
    return number


@workflow(name="race-of-twelve")
async def race(run: Run) -> list[str]:
    """The order in which the sets of ``asyncio.wait`` have them, whenever some have come in."""

    async def one(number: int) -> None:
        await runner(number)
        await asyncio.sleep(1)

    seen: list[str] = []
    running = {asyncio.create_task(one(number), name=str(number)) for number in range(12)}
    while running:
        done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        seen.append(" ".join(task.get_name() for task in done))
        seen.append(" ".join(task.get_name() for task in running))
    return seen


def replayed() -> list[str]:
    """Runs the body, which is told that the runners come in by threes."""
    execution = FunctionExecution("race-of-twelve/r", BEGAN_US)
    execution.run(race.body(Run(execution, "r", 1, 7), race.beginning().arguments))
    steps = {step.number: step for step in execution.open.values()}
    now_us = BEGAN_US
    for first in (7, 1, 10, 4):
        now_us += 2_000_000
        for number in (first + 1, first, first + 2):
            step = steps[number]
            execution.deliver(StepOutcome(step.name, number, step.digest, now_us, step.reply.encode(number)))
        now_us += 1_000_000
        execution.deliver(StepOutcome(TIME, 0, b"", now_us))
    assert isinstance(execution.ending, Returned)
    seen: list[str] = execution.ending.value
    return seen


@pytest.mark.verifies("P15")
def test_a_race_of_twelve_steps_has_the_same_order_in_every_process() -> None:
    here = replayed()
    assert len(here) == 8
    code = "from tests.workflow.function.test_races import replayed; print(*replayed(), sep='\\n')"
    for hashes in ("1", "2"):
        elsewhere = subprocess.run(
            [sys.executable, "-c", code],
            cwd=PROJECT,
            env={**os.environ, "PYTHONHASHSEED": hashes},
            capture_output=True,
            text=True,
            check=True,
        )
        assert elsewhere.stdout.removesuffix("\n").split("\n") == here
