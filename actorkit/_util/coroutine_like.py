"""Lets calls stand in for coroutines."""

import inspect
from collections.abc import Coroutine
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from typing import Any, Final
from uuid import UUID

from actorkit._util.old_runs import is_in_old_run

_REPLIES: Final = (str, bytes, Number, Enum, UUID, date, time, timedelta, list, tuple, dict, frozendict, set, frozenset)
"""A program compares a call with such a value only if it has forgotten ``await``."""


class CoroutineLike[R](Coroutine[Any, Any, R]):
    """A call that works like a coroutine, and refuses to be compared with its reply."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        if isinstance(other, _REPLIES) and not is_in_old_run.get():
            raise TypeError(f"{self!r} is a call, not its reply, so it cannot be compared. Write await before it.")
        return NotImplemented


def looks_async[R](function: R) -> R:
    """Mark a plain function that returns a coroutine, so that ``inspect.iscoroutinefunction`` accepts it.

    Starlette runs an unmarked background task in a thread, and never awaits its result.
    """
    marked: Any = function
    inspect.markcoroutinefunction(marked)
    return function
