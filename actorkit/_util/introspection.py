"""Inspects users' functions and their callers in the same way on each supported Python."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

_OPTIONS: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _OPTIONS["annotation_format"] = Format.FORWARDREF


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like ``inspect.signature``, which since Python 3.14 raises ``NameError`` for an annotation that is undefined.

    Such a name may be imported only for type checkers, or be defined further down in its module.
    """
    return inspect.signature(function, **_OPTIONS)


def visible_names(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the local names that are visible where ``function`` is defined, to resolve its string annotations."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == function.__module__ and frame.f_code.co_name != "<module>":
            return dict(frame.f_locals)
        frame = frame.f_back
    return {}


def is_in_task_repr() -> bool:
    """Return whether ``repr(task)`` has called the caller. Newer Pythons test the task's coroutine for truth."""
    frame = inspect.currentframe()
    # A compiled caller has no frame.
    for _ in range(2):
        if frame is not None:
            frame = frame.f_back
        if frame is not None and frame.f_globals.get("__name__") == "asyncio.base_tasks":
            return True
    return False
