"""Runs closures as steps: functions passed to ``run.step``, and an LLM agent's model requests and tool calls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context, copy_context
from functools import lru_cache, partial
from types import CellType
from typing import Any

from actorkit.errors import DeclarationError
from actorkit.serialization.encoding import Encoding
from actorkit.workflow.attempt.retries import Retry
from actorkit.workflow.attempt.work import FunctionCall, check_limits
from actorkit.workflow.function.execution import FunctionExecution
from actorkit.workflow.function.guards import Guards
from actorkit.workflow.function.step_inputs import VALUES_MAX
from actorkit.workflow.function.variables import Snapshot


def closure_call(
    name: str,
    function: Callable[[], Awaitable[Any]],
    attempts: int | None,
    timeout_s: float | None,
    retry: Retry | None = None,
) -> FunctionCall:
    """Return a ``FunctionCall`` whose attempts call ``function`` with the caller's context variables."""
    if not callable(function):
        raise TypeError(
            f"Step {name!r} needs a function that each attempt can call, such as `lambda: fetch(url)`, "
            f"not {function!r}."
        )
    if not name:
        raise DeclarationError("A step needs a name, which identifies its result in the run's history.")
    check_limits(name, attempts, timeout_s, retry)
    return FunctionCall(partial(_attempt, function, copy_context()), attempts, timeout_s, retry=retry)


async def _attempt(function: Callable[[], Awaitable[Any]], context: Context) -> Any:
    # Each attempt has its own task, so these values end with the attempt.
    for variable, value in context.items():
        variable.set(value)
    return await function()


async def guarded(
    execution: FunctionExecution, function: Callable[[], Awaitable[Any]], variables: Sequence[tuple[str, CellType]]
) -> Any:
    """Call a closure, and raise ``HoldRun`` if it has changed one of the workflow function's ``variables``."""
    guards = execution.guards = execution.guards or Guards()
    key = object()
    guards.snapshots[key] = Snapshot(execution.memory, variables, places_max=VALUES_MAX)
    guards.running[key] = variables
    try:
        result = await function()
    except Exception:
        guards.check(key)
        raise
    else:
        guards.check(key)
        return result
    finally:
        del guards.running[key]
        guards.snapshots.pop(key, None)


@lru_cache(maxsize=1024)
def result_encoding(returns: Any) -> Encoding:
    """Return the encoding of a step's result. Raises ``DeclarationError`` if the type cannot be stored."""
    return Encoding(returns, f"{returns!r} cannot be the result of a step")
