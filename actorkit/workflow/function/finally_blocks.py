"""Tells from the bytecode whether a workflow function is in a ``finally`` block or behind an ``if``. Does no I/O."""

from __future__ import annotations

import dis
import inspect
from bisect import bisect
from collections import Counter
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, Final
from zlib import crc32

from actorkit.workflow.function.deterministic_loop import DeterministicLoop
from actorkit.workflow.model.outcomes import CLEANUP

_LIBRARIES: Final = ("actorkit.", "anyio.", "asyncio.", "contextlib", "pydantic_")
_CONSUMING: Final = ("POP_", "STORE_", "RETURN_", "CHECK_E", "WITH_EXCEPT")
"""The instructions after which a jump no longer tests the values that were loaded before."""
_EXIT: Final = 2
"""The argument of ``GET_AWAITABLE`` after a call of ``__aexit__``."""


def in_finally(error: BaseException | None = None) -> bool:
    """Return True if the current task awaits in a ``finally`` block, or in the exit of an ``async with`` block.

    The block that handles ``error`` counts too, because it may have started the task.
    """
    trace = None if error is None else error.__traceback__
    # A ``with`` statement after the line that has failed is part of the handler, and its exit does not get the error.
    if trace is not None and _in_cleanup(trace.tb_frame, exits=trace.tb_frame.f_lineno <= trace.tb_lineno):
        return True
    return any(map(_in_cleanup, user_frames()))


def user_frames() -> list[FrameType]:
    """Return the frames of the user's code on the stack of the workflow function's current task."""
    frames: list[FrameType] = []
    frame = inspect.currentframe()
    while frame is not None and frame.f_code is not DeterministicLoop.run_until_waiting.__code__:
        if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
            frames.append(frame)
        frame = frame.f_back
    return frames


def current_branch(function: object, main: Any) -> int:
    """Return ``CLEANUP`` as for ``in_finally``, or else a hash of the conditions that precede the current await.

    ``main`` is the coroutine of the workflow ``function``. In another task, the place at which it waits counts too.
    """
    frames = user_frames()
    while getattr(main, "cr_frame", None) and not main.cr_running:
        if not main.cr_frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
            frames.append(main.cr_frame)
        main = main.cr_await
    branch = 0
    for each in frames:
        code = each.f_code
        if code.co_exceptiontable and each.f_lineno in _cleanup_lines(code, exits=True):
            return CLEANUP
        if count := bisect(_conditions(code, code is getattr(function, "__code__", None)), each.f_lasti):
            branch += crc32(code.co_name.encode(), count)
    return branch & 0xFFFF


@lru_cache(maxsize=4096)
def _conditions(code: CodeType, is_workflow: bool) -> list[int]:
    """Return the offsets of the jumps that may test a step's result, except those that only lead to ``raise``."""
    instructions = list(dis.get_instructions(code))
    fixed = set(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] if is_workflow else ())
    fixed -= {name for each in instructions if each.opname.startswith("STORE_") for name in each.argrepr.split(", ")}
    offsets: list[int] = []
    has_result = is_bare = False
    for previous, each in pairwise(instructions):
        name = each.opname
        if "JUMP" in name and "_IF_" in name:
            is_bare = has_result
            if has_result:
                offsets.append(each.offset)
        elif name == "RAISE_VARARGS" and is_bare:
            offsets.pop()
        if name.startswith(("GET_AWAITABLE", "JUMP", "RAISE", "RETURN")):
            is_bare = False
        if "LOAD_FAST" in name or name == "LOAD_DEREF" or (name == "GET_AWAITABLE" and not each.arg):
            has_result = has_result or each.argrepr not in fixed
        elif name.startswith(_CONSUMING) and previous.opname != "COPY":
            has_result = False
    return offsets


def passes_finally(error: BaseException) -> bool:
    """Return True if ``error`` waits in a ``finally`` block. The exit of ``async with`` may still suppress it."""
    trace = error.__traceback__
    # No future can raise ``StopIteration``.
    return trace is not None and not isinstance(error, StopIteration) and _in_cleanup(trace.tb_frame, exits=False)


def _in_cleanup(frame: FrameType, *, exits: bool = True) -> bool:
    return frame.f_lineno in _cleanup_lines(frame.f_code, exits=exits)


@lru_cache(maxsize=4096)
def _cleanup_lines(code: CodeType, *, exits: bool) -> frozenset[int | None]:
    # CPython compiles such a block once for errors, and once for each other way out. An endless loop has no other.
    awaits = Counter[tuple[dis.Positions | None, int | None]]()
    passes_error = False
    for previous, each in pairwise(dis.get_instructions(code)):
        if previous.opname == "PUSH_EXC_INFO":
            passes_error = each.opname != "POP_TOP"
        elif each.opname.startswith(("CHECK_E", "POP_EXCEPT", "RERAISE")):
            passes_error = False
        elif each.opname == "GET_AWAITABLE" and (exits or each.arg != _EXIT):
            awaits[each.positions, each.arg] += 1 + passes_error
    return frozenset(place.lineno for (place, _), count in awaits.items() if place and count > 1)
