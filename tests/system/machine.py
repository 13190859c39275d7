"""Runs operations, and all checks after each: as a fixed sequence, or as a Hypothesis state machine."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from functools import wraps
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

import actorkit
from actorkit import logs
from tests.support.postgres import PostgresServer
from tests.system.deployment import Deployment
from tests.system.model import Model

PATIENCE_S = float(os.environ.get("SYSTEM_PATIENCE_S", "60"))
"""How long the deployment may take to agree with the model. Only a failing test waits this long."""
_OPERATION_MAX_S = 300.0

Check = Callable[[Model, Deployment], Awaitable[None]]
Choices = Sequence[Any] | Callable[[Model], Sequence[Any]]


@dataclass(frozen=True, eq=False, repr=False)
class Operation:
    function: Callable[..., Awaitable[None]]
    choices: dict[str, Choices]
    when: Callable[[Model], object]
    weight: int

    def __call__(self, *arguments: Any) -> Step:
        return Step(self, arguments)

    def __repr__(self) -> str:
        return f"op.{self.function.__name__}"

    def options(self, model: Model) -> list[Sequence[Any]]:
        return [each(model) if callable(each) else each for each in self.choices.values()]

    def is_possible(self, model: Model) -> bool:
        return bool(self.when(model)) and all(self.options(model))


class Step(NamedTuple):
    operation: Operation
    arguments: tuple[Any, ...]

    def __repr__(self) -> str:
        return f"{self.operation}({', '.join(map(repr, self.arguments))})"


OPERATIONS: list[Operation] = []
CHECKS: list[Check] = []


def operation(
    *, when: Callable[[Model], object] = lambda _: True, weight: int = 1, **choices: Choices
) -> Callable[[Callable[..., Awaitable[None]]], Operation]:
    """Declares `async def name(model, real, ...)` as an operation.

    Args:
        when: Whether the operation is possible now.
        weight: How often the search picks it, in relation to others.
        choices: The values for each further parameter, in their order: a list, or a function of the model.
    """

    def declare(function: Callable[..., Awaitable[None]]) -> Operation:
        OPERATIONS.append(Operation(function, choices, when, weight))
        return OPERATIONS[-1]

    return declare


def check(function: Check) -> Check:
    """Declares a check that must hold at the first attempt, after the checks that are declared before it."""
    CHECKS.append(function)
    return function


def eventually(function: Check) -> Check:
    """Declares a check that is repeated until it holds, because it reads the results of background work."""

    @wraps(function)
    async def repeated(model: Model, real: Deployment) -> None:
        until_s, pause_s = time.monotonic() + PATIENCE_S, 0.005
        while True:
            try:
                return await function(model, real)
            except AssertionError:
                if time.monotonic() > until_s:
                    raise
            await asyncio.sleep(pause_s := min(pause_s * 1.5, 0.2))

    return check(repeated)


async def perform(step: Step, model: Model, real: Deployment) -> None:
    """Performs one operation as a request of its own, and then runs all checks."""
    assert step.operation.when(model), f"{step} is not possible here"
    model.requests += 1
    real.next_node()
    async with asyncio.timeout(_OPERATION_MAX_S):
        with actorkit.context(request=model.request):
            await step.operation.function(model, real, *step.arguments)
    await agree(model, real)


async def agree(model: Model, real: Deployment) -> None:
    """Lets the model do what is due, and runs all checks."""
    model.settle()
    for each in CHECKS:
        async with asyncio.timeout(PATIENCE_S + 30):
            await each(model, real)


@dataclass
class Trial:
    """One model and one deployment, from empty databases on."""

    server: PostgresServer | None
    partitions: int
    steps: list[Step] = field(default_factory=list)

    def __post_init__(self) -> None:
        logs.configure(level="WARNING")
        self._directory = tempfile.TemporaryDirectory(prefix="actorkit-system-")
        self._runner = asyncio.Runner()
        self.model = Model(self.partitions, has_server=self.server is not None)
        self.real = Deployment(Path(self._directory.name), self.server, self.partitions)
        self._run(self.real.open())

    def perform(self, step: Step) -> None:
        self.steps.append(step)
        self._run(perform(step, self.model, self.real))

    def close(self) -> None:
        with self._directory, self._runner:
            self._run(self.real.close())

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            self._runner.run(work)
        except Exception as error:
            error.add_note(f"To repeat this, add to test_sequences.py: {self.steps}")
            raise


def run_sequence(steps: Iterable[Step], server: PostgresServer | None, partitions: int = 1) -> None:
    trial = Trial(server, partitions)
    try:
        for step in steps:
            trial.perform(step)
    finally:
        trial.close()


def state_machine(server: PostgresServer | None, seed: int, partitions: int) -> type[RuleBasedStateMachine]:
    """Returns a machine whose one rule draws a possible operation and its arguments.

    A step takes a tenth of a second, so there are few examples. Hypothesis would spend them on repeating the first
    choice, and on variants of one sequence. So the choices are shuffled, by the seed and the steps so far, and
    operations that have not occurred yet are more likely.
    """

    class Shop(RuleBasedStateMachine):
        def __init__(self) -> None:
            super().__init__()
            self.trial = Trial(server, partitions)

        @rule(data=st.data())
        def step(self, data: st.DataObject) -> None:
            model, steps = self.trial.model, self.trial.steps
            random, used = Random(f"{seed} {steps}"), [step.operation for step in steps]

            def draw(choices: Sequence[Any]) -> Any:
                return data.draw(st.sampled_from(random.sample(choices, len(choices))))

            possible = {repr(each): each for each in OPERATIONS if each.is_possible(model)}
            weights = {name: each.weight + 2 * (each not in used) for name, each in possible.items()}
            chosen = possible[draw([name for name, weight in weights.items() for _ in range(weight)])]
            self.trial.perform(chosen(*map(draw, chosen.options(model))))

        def teardown(self) -> None:
            self.trial.close()

    return Shop
