"""Deprecate a name where it is defined. Each warning gives the replacement and the version that deprecated the name.

- ``@deprecated`` marks a function, method or property.
- ``warn_deprecated`` warns about an argument, or about one way of using a function.
- ``deprecated_names`` makes the ``__getattr__`` of a module, for names that have moved or are gone.
- ``DeprecatedConstant`` and ``RemovedAttribute`` stand for attributes of a class.

Deprecated members stand under ``if not TYPE_CHECKING:``, so that type checkers report their use and editors do not
offer them. ``advice`` completes the sentence "X is deprecated: ...": it starts in lower case and has no full stop.
``docs/reference/compatibility.md`` lists the deprecations for users.
"""

from __future__ import annotations

import inspect
import pkgutil
import sys
import warnings
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, Final, NamedTuple, NoReturn, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")

NOT_PASSED: Final[Any] = object()
"""The default of a deprecated parameter, so that passing ``None`` warns too."""

_NOT_THE_USER: Final = ("actorkit", "functools", "importlib", "typing")
_GUIDE: Final = "docs/how-to/upgrade-actorkit.md"


def deprecation_message(what: str, *, since: str, advice: str) -> str:
    """Return the text of a deprecation warning."""
    return f"{what} is deprecated: {advice}. It was deprecated in actorkit {since}; see {_GUIDE}."


def removal_message(what: str, *, since: str, advice: str) -> str:
    """Return the text of the error for a feature that could not be kept."""
    return f"{what} is no longer supported: {advice}. It was removed in actorkit {since}; see {_GUIDE}."


def warn_deprecated(what: str, *, since: str, advice: str) -> None:
    """Emit a ``DeprecationWarning`` that points at the innermost line outside actorkit."""
    level, frame = 1, inspect.currentframe()
    while frame is not None:
        file = frame.f_code.co_filename
        # The warnings module does not count the frames of the import system.
        if not ("importlib" in file and "_bootstrap" in file):
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in _NOT_THE_USER:
                break
            level += 1
        frame = frame.f_back
    warnings.warn(deprecation_message(what, since=since, advice=advice), DeprecationWarning, stacklevel=level)


def warn_if_passed(value: object, what: str, *, since: str, advice: str) -> None:
    """Warn if the caller has passed a deprecated parameter whose default is ``NOT_PASSED``."""
    if value is not NOT_PASSED:
        warn_deprecated(what, since=since, advice=advice)


def deprecated(what: str, *, since: str, advice: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that makes each call of a function warn. For a property, put it below ``@property``.

    The decorated function has the attribute ``__deprecated__``, which keeps it out of the API reference.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @wraps(function)
        def warn_and_call(*args: P.args, **kwargs: P.kwargs) -> R:
            __tracebackhide__ = True
            warn_deprecated(what, since=since, advice=advice)
            return function(*args, **kwargs)

        vars(warn_and_call)["__deprecated__"] = deprecation_message(what, since=since, advice=advice)
        return warn_and_call

    return decorate


class DeprecatedConstant:
    """A class attribute that warns when it is read."""

    def __init__(self, what: str, value: object, *, since: str, advice: str) -> None:
        self._what = what
        self._value = value
        self._since = since
        self._advice = advice

    def __get__(self, instance: object, owner: type[Any]) -> Any:
        warn_deprecated(self._what, since=self._since, advice=self._advice)
        return self._value


class RemovedAttribute:
    """A class member that could not be kept. Reading it raises an ``AttributeError`` that names the replacement.

    One instance may stand for several members: ``claim = renew = RemovedAttribute(...)``.
    """

    def __init__(self, *, since: str, advice: str, what: str = "This attribute") -> None:
        self._since = since
        self._advice = advice
        self._what = what

    def __set_name__(self, owner: type[Any], name: str) -> None:
        what = f"{owner.__name__}.{name}"
        setattr(owner, name, RemovedAttribute(since=self._since, advice=self._advice, what=what))

    def __get__(self, instance: object, owner: type[Any]) -> NoReturn:
        raise AttributeError(removal_message(self._what, since=self._since, advice=self._advice))


class DeprecatedName(NamedTuple):
    """A name of a module that still works, with a warning."""

    target: str
    """The object that the name stands for, as ``module:name``. It is imported when the name is first used."""
    since: str
    advice: str = ""
    """Defaults to the advice to use ``target``."""


class RemovedName(NamedTuple):
    """A name of a module, or a whole module, that could not be kept."""

    since: str
    advice: str


def deprecated_names(module: str, names: Mapping[str, DeprecatedName | RemovedName]) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for ``module`` that serves its deprecated names and explains its removed ones."""

    def look_up(name: str) -> Any:
        entry, path = names.get(name), f"{module}.{name}"
        if entry is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}", name=name, obj=sys.modules.get(module))
        if isinstance(entry, RemovedName):
            # "from module import name" would replace the message of an AttributeError.
            raise ImportError(removal_message(path, since=entry.since, advice=entry.advice), name=module)
        warn_deprecated(path, since=entry.since, advice=entry.advice or f"use {entry.target.replace(':', '.')}")
        return pkgutil.resolve_name(entry.target)

    return look_up
