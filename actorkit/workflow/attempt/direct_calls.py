"""Notices when a ``def`` step calls another step, and drops the coroutine that would have run it."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from actorkit._util.nested_loops import current_loop
from actorkit.errors import HoldRun

T = TypeVar("T")

_unstarted: Final[ContextVar[tuple[object, dict[weakref.ref[Any], str]]]] = ContextVar("actorkit_unstarted_steps")
"""The event loop of a ``def`` step, which is ``None`` except on virtual time, and its calls that have not started."""


def tracked(step: str, call: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Return a coroutine for ``call``, a call of ``step``. In a ``def`` step, remember it until it starts."""
    loop, unstarted = _unstarted.get((None, None))
    if unstarted is None or loop is not current_loop():
        return call

    async def start() -> T:
        del unstarted[reference]
        return await call

    started = start()
    reference = weakref.ref(started)
    unstarted[reference] = step
    return started


def call_def_step(name: str, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call the function of a ``def`` step. Raises ``HoldRun`` if it has dropped a call of another step."""
    unstarted: dict[weakref.ref[Any], str] = {}
    token = _unstarted.set((current_loop(), unstarted))
    try:
        result = function(*args, **kwargs)
    finally:
        _unstarted.reset(token)
    for reference, step in unstarted.copy().items():
        if reference() is None:
            raise HoldRun(
                f"Step {name!r} has called step {step!r}, which did not run, because a plain def cannot await it. Use "
                f"asyncio.run({step}(...)), or make {name!r} async and await the call."
            )
    return result
