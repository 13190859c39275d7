"""What the examples' rules import from actorkit, for Ray's processes, whose Python is too old for the package.

Events and states are the same msgspec records as actorkit's, without the checks of their declarations.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import field as field


class _EventMeta(msgspec.StructMeta):
    """Accepts the class keyword ``name``. ``LoggedActors`` stores the name of the class instead."""

    def __new__(mcls, class_name: str, bases: tuple[type, ...], namespace: dict[str, Any], *, name: str = "") -> Any:
        return super().__new__(mcls, class_name, bases, namespace, frozen=True)


class Event(msgspec.Struct, metaclass=_EventMeta):
    pass


class State(msgspec.Struct):
    pass


class Rejected(Exception):
    code: str

    def __init_subclass__(cls, *, code: str) -> None:
        cls.code = code

    def __init__(self, reason: str, /, **details: Any) -> None:
        super().__init__(reason)
        self.details = details


def applies[F](event: type[Event]) -> Callable[[F], F]:
    """Leaves the method as it is, since the rules' own ``apply`` calls it."""
    return lambda method: method
