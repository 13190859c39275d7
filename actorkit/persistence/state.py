"""The base class of entity states, and ``@applies``, which declares how each event changes a state."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Iterator
from textwrap import dedent
from typing import Any, ClassVar, Protocol, TypeVar, cast, dataclass_transform

import msgspec
from msgspec import field

from actorkit.errors import DeclarationError
from actorkit.persistence.events import Event, added

S = TypeVar("S", bound="State")
E = TypeVar("E", bound=Event)

Apply = Callable[[Any, Any], None]


class _Marked(Protocol):
    applies_event: type[Event]


@dataclass_transform(field_specifiers=(field, added))
class State(msgspec.Struct):
    """The base class of entity states: mutable records in which every field has a default.

    Write one `@applies` method for each event. It runs when the event is emitted and on every replay, so it must be
    deterministic and only change the state. It must not do I/O, read a clock, use randomness, or reject an event that
    was once accepted. The state of a `StateActor` needs no such methods.
    """

    appliers: ClassVar[dict[type[Event], Apply]] = {}

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not isinstance(cls.appliers, dict):
            raise DeclarationError(
                f"{cls.__qualname__}.appliers would hide an attribute that actorkit uses. Rename the field."
            )
        appliers = dict(cls.appliers)
        for name, member in cls.__dict__.items():
            event = getattr(member, "applies_event", None)
            if event is None:
                continue
            other = appliers.get(event)
            if other is not None and other.__qualname__.rpartition(".")[0] == cls.__qualname__:
                raise DeclarationError(
                    f"{cls.__qualname__} applies {event.__qualname__} twice, the second time in {name}. Keep one "
                    "@applies method per event."
                )
            appliers[event] = member
        cls.appliers = appliers


def applies(event: type[E]) -> Callable[[Callable[[S, E], None]], Callable[[S, E], None]]:
    """Mark the method of a `State` that applies events of one class.

    Args:
        event: The event class.

    Returns:
        A decorator for a method that takes the event and changes the state in place.

    Raises:
        DeclarationError: The argument is not an event class.
    """

    def mark(function: Callable[[S, E], None]) -> Callable[[S, E], None]:
        _check(function)
        if hasattr(function, "applies_event"):
            raise DeclarationError(
                f"{function.__qualname__} is marked with @applies twice. Give each event its own method; these may "
                "call a shared one."
            )
        cast("_Marked", function).applies_event = event
        return function

    return mark


def _check(function: Callable[..., Any]) -> None:
    """Raise ``DeclarationError`` if an ``@applies`` method is async, is a generator, or returns a value."""
    name = getattr(function, "__qualname__", repr(function))
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise DeclarationError(
            f"{name} is an @applies method, which must run synchronously. Make it a plain def without yield."
        )
    try:
        tree = ast.parse(dedent(inspect.getsource(function)))
    except (OSError, TypeError, SyntaxError, ValueError):
        # Without the source, a returned value is detected only when the event is emitted.
        return
    if any(map(_returns_something, _statements(tree))):
        raise DeclarationError(
            f"{name} returns a value, which would be lost. An @applies method must change the state in place and "
            "return None."
        )


def _returns_something(node: ast.AST) -> bool:
    return isinstance(node, ast.Return) and not (
        node.value is None or (isinstance(node.value, ast.Constant) and node.value.value is None)
    )


def _statements(tree: ast.Module) -> Iterator[ast.AST]:
    """Yield the AST nodes in the body of the function in ``tree``, without entering nested functions or classes."""
    left: list[ast.AST] = [
        statement for function in tree.body if isinstance(function, ast.FunctionDef) for statement in function.body
    ]
    while left:
        node = left.pop()
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda | ast.ClassDef):
            left += ast.iter_child_nodes(node)
