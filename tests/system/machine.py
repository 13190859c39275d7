"""Runs operations, and all checks after each: as a fixed or a generated sequence. Each wait has a bound."""

import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import wraps
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import actorkit
from actorkit import logs
from tests.support.hangs import awaited_lines
from tests.support.postgres import PostgresServer
from tests.system.deployment import Deployment
from tests.system.model import Model

PATIENCE_S = float(os.environ.get("SYSTEM_PATIENCE_S", "60"))
"""How long the deployment may take to agree with the model. Only a failing test waits this long."""
STEP_MAX_S = 300.0
"""The time limit of an operation together with its checks."""
_CLOSE_MAX_S = 40.0
_CANCEL_MAX_S = 5.0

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
            A value that is an operation gets its own arguments drawn, and is passed as a `Step`.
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
            except AssertionError, actorkit.Unavailable:  # A view that is loading refuses reads.
                if time.monotonic() > until_s:
                    raise
            await asyncio.sleep(pause_s := min(pause_s * 1.5, 0.2))

    return check(repeated)


async def perform(step: Step, model: Model, real: Deployment) -> None:
    """Performs one operation as a request of its own, and then runs all checks."""
    assert step.operation.when(model), f"{step} is not possible here"
    model.requests += 1
    real.next_node()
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
    """One model and one deployment, from empty databases on.

    It does not use `asyncio.run` or `asyncio.timeout`, which wait for ever for a task that ignores its cancellation.
    """

    server: PostgresServer | None
    partitions: int
    steps: list[Step] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.model = Model(self.partitions, has_server=self.server is not None)

    def run(self, steps: Iterable[Step]) -> None:
        logs.configure(level="WARNING")
        with ExitStack() as stack:
            directory = tempfile.TemporaryDirectory(prefix="actorkit-system-", ignore_cleanup_errors=True)
            real = Deployment(Path(stack.enter_context(directory)), self.server, self.partitions)
            self._loop = asyncio.new_event_loop()
            stack.callback(self._loop.close)
            stack.callback(lambda: self._run(self._loop.shutdown_asyncgens(), _CANCEL_MAX_S))
            stack.callback(lambda: self._cancel(asyncio.all_tasks(self._loop)))
            stack.callback(lambda: self._run(real.close(), _CLOSE_MAX_S))
            self._run(real.open(), STEP_MAX_S)
            for step in steps:
                self.steps.append(step)
                self._run(perform(step, self.model, real), STEP_MAX_S)

    def _run(self, work: Coroutine[Any, Any, None], limit_s: float) -> None:
        task = self._loop.create_task(work)
        try:
            self._loop.run_until_complete(asyncio.wait([task], timeout=limit_s))
            if not task.done():
                raise TimeoutError("\n".join([f"No end within {limit_s:g} s. It waits at:", *awaited_lines(task)]))
            task.result()
        except BaseException as error:
            error.add_note(f"To repeat this, add to test_sequences.py: {self.steps}")
            self._cancel({task})
            raise

    def _cancel(self, tasks: set[asyncio.Task[Any]]) -> None:
        if cancelled := [task for task in tasks if task.cancel()]:
            self._loop.run_until_complete(asyncio.wait(cancelled, timeout=_CANCEL_MAX_S))

    def generate(self, seed: int) -> Iterator[Step]:
        """Yields possible steps without end. Operations that have not occurred yet are more likely."""
        random = Random(seed)

        def draw(operation: Operation) -> Step:
            values = [random.choice(each) for each in operation.options(self.model)]
            return operation(*(draw(each) if isinstance(each, Operation) else each for each in values))

        while True:
            used = {step.operation for step in self.steps}
            possible = [each for each in OPERATIONS if each.is_possible(self.model)]
            weights = [each.weight + 2 * (each not in used) for each in possible]
            yield draw(random.choices(possible, weights)[0])


def run_sequence(steps: Iterable[Step], server: PostgresServer | None, partitions: int = 1) -> None:
    Trial(server, partitions).run(steps)
