"""Published values: each is a function of an entity's state, declared in the class, whose value the read model holds.

The declared type of the value says how it travels between nodes: as MessagePack, checked against the type by whoever
reads it. The class definition refuses a type that has no such form.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Generic, TypeVar, Union, get_args, get_origin, overload

import msgspec

from actorkit._util.introspection import signature_of
from actorkit.errors import DeclarationError
from actorkit.persistence.indexes import NOTHING_INDEXED, Index, declared_indexes
from actorkit.serialization.encoding import UNDECODABLE, Encoding, check_size
from actorkit.serialization.model_types import storable
from actorkit.serialization.signatures import hints_of

__all__ = ["PUBLISHED_MAX_BYTES", "Published", "Shown", "published"]

PUBLISHED_MAX_BYTES: Final = (1 << 16) - 11
"""The most that one published value takes as MessagePack, in a cluster or not: every node holds all of them, several
travel together, and none may hold up the others. (With its stamp it has 64 KiB.)"""

A = TypeVar("A")
R = TypeVar("R")

_VERSION_MAX: Final = 0xFFFF
"""A stamp has two bytes for it."""


class Shown(msgspec.Struct, frozen=True):
    """A value that an entity publishes."""

    value: Any
    data: bytes
    """The value's bytes, as they travel."""


class Published(Generic[A, R]):
    """The mark that ``@published`` leaves in the class: a function of the state whose value the read model holds."""

    def __init__(self, function: Callable[[Any], Any], *, version: int = 1, indexes: Sequence[Index] = ()) -> None:
        if not inspect.isfunction(function) or inspect.iscoroutinefunction(function):
            raise DeclarationError(
                f"@published cannot decorate {function!r}. Apply it to a plain method that is not async."
            )
        if any(each.default is each.empty for each in list(signature_of(function).parameters.values())[1:]):
            raise DeclarationError(
                f"{function.__qualname__} is published, so it cannot take arguments. Remove all parameters except self."
            )
        if not isinstance(indexes, Sequence) or not all(isinstance(index, Index) for index in indexes):
            raise DeclarationError(f"{function.__qualname__} needs indexes=[by('region'), ...], not {indexes!r}.")
        if not 1 <= version <= _VERSION_MAX:
            raise DeclarationError(
                f"The version of the published method {function.__name__} must be from 1 to {_VERSION_MAX}, not "
                f"{version}."
            )
        self.function = function
        self.name = function.__name__
        self.version = version
        self.owner: type[Any] | None = None
        self.type: Any = None
        """The declared type of the value, without ``None``; known once the class has been defined."""
        self.indexed = NOTHING_INDEXED
        """The fields by which the read model finds entries; known once the class has been defined."""
        self._indexes = tuple(indexes)
        self._encoding: Encoding
        self.__doc__ = function.__doc__

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self.owner = owner
        self.name = name

    def declare(self, cls: type[Any], namespace: Mapping[str, Any]) -> None:
        """Takes the type of the value from the method's annotation. Raises ``DeclarationError`` where it cannot."""
        where = f"{cls.__qualname__}.{self.name}"
        self.type = _declared_type(where, self.function, namespace)
        self._encoding = Encoding(self.type, f"The value that {where} publishes cannot be serialized")
        self.indexed = declared_indexes(where, self.type, self._indexes)

    def shown(self, actor: Any, *, strictly: bool = False) -> Shown | None:
        """Returns what the actor publishes now; ``None``: nothing.

        Its value is read from what travels to other nodes: it is the same on each of them, and shares nothing with the
        state. Raises ``TypeError`` where it is too large, has no form in MessagePack, or would come back as another
        value; ``strictly`` also for an equal one of another class, which takes as long as a command.
        """
        value = self.function(actor)
        if value is None:
            return None
        encoding = self._encoding
        try:
            data = encoding.encode(value)
            shown = encoding.decode(data)
            comes_back = not strictly and bool(shown == value)
        except (*UNDECODABLE, TypeError, ValueError, OverflowError):
            data, shown, comes_back = b"", None, False
        if not comes_back:
            # This takes longer, knows values that do not even equal themselves, and says what is to blame.
            data, shown = encoding.store(value, f"the published value of {self.name}")
        if len(data) > PUBLISHED_MAX_BYTES:
            check_size(f"the published value of {self.name}", data, PUBLISHED_MAX_BYTES)
        return Shown(shown, data)

    def value(self, actor: Any) -> Any:
        """Returns the value of what is ``shown``."""
        shown = self.shown(actor)
        return None if shown is None else shown.value

    def decode(self, data: bytes) -> R:
        """The value that travels as these bytes. Raises ``ValueError`` where they are none of the declared type."""
        try:
            value: R = self._encoding.decode(data)
            return value
        except UNDECODABLE as error:
            raise ValueError(f"The data is not a valid published value of {self.name}: {error}") from error

    @property
    def depends_on_schema(self) -> bool:
        """See ``Encoding``."""
        return self._encoding.depends_on_schema

    def as_record(self) -> type[msgspec.Struct]:
        """All that is published: as ``Signature.as_record`` of a method without arguments."""
        return msgspec.defstruct(self.name, [("return", storable(self.type))])


@overload
def published(function: Callable[[A], R | None], /) -> Published[A, R]: ...
@overload
def published(
    *, version: int = 1, indexes: Sequence[Index] = ()
) -> Callable[[Callable[[A], R | None]], Published[A, R]]: ...
def published(
    function: Callable[[Any], Any] | None = None, /, *, version: int = 1, indexes: Sequence[Index] = ()
) -> Any:
    """Declares an entity method whose value is replicated to the read model of every node.

    After each commit, `ActorSystem.view` shows the method's value under the entity's id. `None` removes the entry. The
    method takes no arguments, has a return annotation, and depends only on `self.state`, `self.version` and
    `self.entity_id`. A value may have up to 64 KiB. A command that would make it larger fails and has no effect.

    Args:
        function: The method, when the decorator is used without parentheses.
        version: From 1 to 65,535. Raise it whenever you change the method. For the same state, the value of the higher
            version wins.
        indexes: Indexes for `View.find`, such as `by("region")`, `by_range("price")` or `by_window("starts_at",
            "ends_at")`.

    Raises:
        DeclarationError: The method, the version or an index is invalid.
    """
    if function is None:
        return partial(Published[Any, Any], version=version, indexes=indexes)
    return Published[Any, Any](function, version=version, indexes=indexes)


def _declared_type(where: str, function: Callable[..., Any], namespace: Mapping[str, Any]) -> Any:
    hints = hints_of(where, function, namespace)
    if "return" not in hints:
        raise DeclarationError(
            f"The published method {where} has no return annotation. Add one, such as -> int | None."
        )
    declared = hints["return"]
    if get_origin(declared) in (Union, types.UnionType):
        members = tuple(member for member in get_args(declared) if member is not type(None))
        return members[0] if len(members) == 1 else Union[members]  # noqa: UP007 - made at run time
    if declared is type(None):
        raise DeclarationError(
            f"The published method {where} is annotated to return only None. Annotate it with the type of its values."
        )
    return declared
