"""A base for compiled classes that have the methods of a coroutine.

They cannot inherit from ``Coroutine``. A compiled class shares the cache of its abstract base, so ``isinstance`` would
take every coroutine for one of its instances.
"""

import asyncio
import inspect
import sys
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Generic, TypeVar

R = TypeVar("R")

if TYPE_CHECKING:

    class CoroutineLike(Coroutine[Any, Any, R]):
        """Type checkers need the base class."""

else:

    class CoroutineLike(Generic[R]):
        """At run time, ``Coroutine`` recognizes a class by its methods."""

        __slots__ = ()


def looks_async(function: R) -> R:
    """Mark a function that returns a coroutine, or a class whose instances do so when they are called.

    Starlette runs an unmarked background task in a thread, and never awaits its result.
    """
    marked: Any = function
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(marked)
    else:
        # Python 3.11 has no public name for the mark.
        marked._is_coroutine = vars(asyncio.coroutines)["_is_coroutine"]  # noqa: SLF001
    return function
