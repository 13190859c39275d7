"""Tells whether a workflow function is in a ``finally`` block, even if no error passes through it. Does no I/O."""

from __future__ import annotations

import dis
import inspect
from collections import Counter
from functools import lru_cache
from types import CodeType, FrameType

from actorkit.workflow.function.deterministic_loop import DeterministicLoop


def in_finally(frame: FrameType | None = None) -> bool:
    """Return True if the current task awaits in a ``finally`` block, or in the exit of an ``async with`` block."""
    frame = frame or inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__") != DeterministicLoop.__module__:
        code = frame.f_code
        if code.co_exceptiontable and (lines := _cleanup_lines(code)) and frame.f_lineno in lines:
            return True
        frame = frame.f_back
    return False


@lru_cache(maxsize=4096)
def _cleanup_lines(code: CodeType) -> frozenset[int | None]:
    # CPython compiles such a block once for errors, and once for each other way out.
    awaits = Counter(
        (each.positions, each.arg) for each in dis.get_instructions(code) if each.opname == "GET_AWAITABLE"
    )
    return frozenset(place.lineno for (place, _), count in awaits.items() if place and count > 1)
