"""Gives the code of entities the decimal context in which their node was started.

A handler or a replay inherits the context variables of whichever task causes it. Tracing and logging need them. But
``decimal`` keeps its precision and rounding in one too, so a state would depend on its callers, and differ in a replay.
"""

from __future__ import annotations

import threading
import weakref
from asyncio import AbstractEventLoop
from collections.abc import Callable
from decimal import Context, getcontext, setcontext
from typing import Any, Final, TypeVar

R = TypeVar("R")


class _NodeDecimals(threading.local):
    context: Context | None = None
    """Hot paths call ``run`` only if ``getcontext()`` is another object. Tasks inherit the object, so that is rare."""
    _loop: weakref.ref[AbstractEventLoop] | None = None

    def adopt(self, loop: AbstractEventLoop) -> None:
        """Use the present context while ``loop`` runs. It is not copied, because a program may still configure it."""
        self.context = getcontext()
        self._loop = weakref.ref(loop)

    def run(self, function: Callable[..., R], *args: Any) -> R:
        """Call a function in the node's context. Without a node, as in ``given``, the caller's context stays."""
        loop = None
        if self._loop is not None:
            loop = self._loop()
        if self.context is None or loop is None or not loop.is_running():
            return function(*args)
        callers = getcontext()
        setcontext(self.context)
        try:
            return function(*args)
        finally:
            setcontext(callers)


node_decimals: Final = _NodeDecimals()
