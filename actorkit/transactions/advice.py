"""Warnings about the functions of ``transact``. Each of these uses may be intended, so none is refused."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from actorkit.logs import get_logger

_log = get_logger("actorkit.transactions")


class Advice:
    """What one node knows about its functions. It grows only with the program's source."""

    def __init__(self) -> None:
        self._warned: set[tuple[str, str]] = set()
        self.keyed: dict[bytes, str] = {}
        """The full name of each function that was called with a key here, by the digest that its anchors store."""

    def warn_of_outside_call(self, function: Callable[..., Any], call: str, *, writes: bool) -> None:
        if writes:
            why = "The call runs again at each conflict, and its effect stays if the transaction is rejected."
            remedy = "Pass commands to tx.add(...), and tx to other functions. Or make the call after transact(...)."
        else:
            why = "The reply is not checked at the commit, so the transaction may act on a stale value."
            remedy = "Get the reference from tx.get(...). If a stale value will do, read it before transact(...)."
        line = _calling_line() or _first_line(function)
        if self._is_new(line, why):
            _log.warning("transaction.outside_call", call=call, line=line, why=why, remedy=remedy)

    def warn_of_key(self, function: Callable[..., Any], why: str, remedy: str) -> None:
        line = _first_line(function)
        if self._is_new(line, why):
            _log.warning("transaction.key_is_ambiguous", function=function.__name__, line=line, why=why, remedy=remedy)

    def _is_new(self, line: str, why: str) -> bool:
        is_new = (line, why) not in self._warned
        self._warned.add((line, why))
        return is_new


def _calling_line() -> str:
    """Return the line of the user's innermost coroutine. A call that is a task itself, as in ``gather``, has none."""
    frame = inspect.currentframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if frame.f_code.co_flags & inspect.CO_COROUTINE and package not in ("actorkit", "asyncio"):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return ""


def _first_line(function: Callable[..., Any]) -> str:
    # A ``partial`` has its function in ``func``.
    code = getattr(inspect.unwrap(getattr(function, "func", function)), "__code__", None)
    if code is None:
        return type(function).__qualname__
    return f"{code.co_filename}:{code.co_firstlineno}"
