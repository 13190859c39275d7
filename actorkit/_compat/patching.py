"""Tools that attach deprecated members and keywords to current classes and functions."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, NoReturn, TypeVar

from actorkit._compat.warning import deprecated, removed

__all__ = ["Constant", "Removed", "extend", "ignoring", "with_keywords"]

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")


def extend(target: type[Any]) -> Callable[[type[T]], type[T]]:
    """Return a class decorator that copies the decorated class's methods and descriptors to ``target``."""

    def copy(source: type[T]) -> type[T]:
        for name, member in vars(source).items():
            if inspect.isfunction(member) or isinstance(
                member, property | classmethod | staticmethod | Constant | Removed
            ):
                setattr(target, name, member)
        return source

    return copy


class Constant:
    """A deprecated class attribute. Reading it warns."""

    def __init__(self, what: str, value: object, advice: str) -> None:
        self._what = what
        self._value = value
        self._advice = advice

    def __get__(self, instance: object, owner: type[Any]) -> Any:
        deprecated(self._what, self._advice)
        return self._value


class Removed:
    """A member that could not be kept. Reading it raises an ``AttributeError`` that names the replacement."""

    def __init__(self, what: str, advice: str) -> None:
        self._message = removed(what, advice)

    def __get__(self, instance: object, owner: type[Any]) -> NoReturn:
        raise AttributeError(self._message)


def with_keywords(original: Callable[..., Any]) -> Callable[[F], F]:
    """Return a decorator that gives a wrapper the signature of ``original`` plus its own keyword-only parameters."""

    def decorate(wrapper: F) -> F:
        own = inspect.signature(wrapper).parameters.values()
        added = [parameter for parameter in own if parameter.kind is parameter.KEYWORD_ONLY]
        signature = inspect.signature(original)
        wraps(original)(wrapper)
        vars(wrapper)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), *added])
        return wrapper

    return decorate


def ignoring(original: Callable[..., T], keyword: str, advice: str) -> Callable[..., T]:
    """Wrap a function so that it accepts one more keyword, and ignores it with a warning."""
    where = original.__qualname__.removesuffix(".__init__")

    @wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> T:
        if keyword in kwargs:
            deprecated(f"{where}({keyword}=...)", advice)
            del kwargs[keyword]
        return original(*args, **kwargs)

    signature = inspect.signature(original)
    added = inspect.Parameter(keyword, inspect.Parameter.KEYWORD_ONLY, default=None)
    vars(wrapper)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), added])
    return wrapper
