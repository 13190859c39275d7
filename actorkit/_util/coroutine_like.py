"""A base for compiled classes that have the methods of a coroutine.

They cannot inherit from ``Coroutine``. A compiled class shares the cache of its abstract base, so ``isinstance`` would
take every coroutine for one of its instances.
"""

import inspect
from collections.abc import Coroutine
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from typing import TYPE_CHECKING, Any, Final, TypeVar
from uuid import UUID

from actorkit._util.old_runs import is_in_old_run

R = TypeVar("R")

_REPLIES: Final = (str, bytes, Number, Enum, UUID, date, time, timedelta, list, tuple, dict, frozendict, set, frozenset)
"""A program compares a call with such a value only if it has forgotten ``await``."""

if TYPE_CHECKING:

    class CoroutineLike(Coroutine[Any, Any, R]):
        """Type checkers need the base class."""

else:

    class CoroutineLike[R]:
        """At run time, ``Coroutine`` recognizes a class by its methods."""

        __slots__ = ()
        # A compiled class could not keep this fast hash beside an ``__eq__`` of its own.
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
