"""A base for compiled classes that have the methods of a coroutine.

They cannot inherit from ``Coroutine``. A compiled class shares the cache of its abstract base, so ``isinstance`` would
take every coroutine for one of its instances.
"""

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
