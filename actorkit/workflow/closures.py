"""Closures as steps: the work behind ``Run.step``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from functools import lru_cache, partial
from typing import Any

from actorkit.errors import DeclarationError
from actorkit.persistence.encoding import Encoding
from actorkit.workflow.work import FunctionCall

__all__ = ["closure_call", "result_encoding"]


def closure_call(
    name: str, function: Callable[[], Awaitable[Any]], attempts: int | None, timeout_s: float | None
) -> FunctionCall:
    """Returns the work of a step that calls ``function`` with the caller's context variables."""
    if not callable(function):
        raise TypeError(
            f"Step {name!r} needs a function that each attempt can call, such as `lambda: fetch(url)`, "
            f"not {function!r}."
        )
    if not name:
        raise DeclarationError("A step needs a name, which identifies its result in the run's history.")
    if (attempts is not None and attempts < 1) or (timeout_s is not None and timeout_s <= 0):
        raise DeclarationError(f"Step {name!r} needs attempts of at least 1 and a positive timeout_s.")
    return FunctionCall(partial(_attempt, function, copy_context()), attempts, timeout_s)


async def _attempt(function: Callable[[], Awaitable[Any]], context: Context) -> Any:
    # Each attempt has its own task, so these values end with the attempt.
    for variable, value in context.items():
        variable.set(value)
    return await function()


@lru_cache(maxsize=1024)
def result_encoding(returns: Any) -> Encoding:
    """Returns the encoding of a step's result. Raises ``DeclarationError`` if the type cannot be stored."""
    return Encoding(returns, f"{returns!r} cannot be the result of a step")
