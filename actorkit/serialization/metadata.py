"""Finds the ``Annotated`` metadata that msgspec does not see, at any depth of a declared type."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterable, Iterator
from numbers import Number
from types import EllipsisType, NoneType, UnionType
from typing import Annotated, Any, Final, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec

from actorkit.serialization.model_types import Choice, is_field_info, is_model
from actorkit.serialization.values import factories_of, fields_of

BOUNDS: Final = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern")
"""The constraints that msgspec and Pydantic know under the same names."""

_QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")
_LIBRARIES: Final = ("pydantic", "annotated_types", "typing", "typing_extensions", "annotated_doc", "warnings")
_DESCRIPTIONS: Final = {"Doc", "DocInfo", "Unit", "deprecated", "WithJsonSchema", "Examples", "SkipJsonSchema", "Tag"}
_DESCRIBING_KEYS: Final = {"description", "doc", "example", "examples", "help", "label", "title", "unit", "units"}
_CONSTRAINTS: Final = {"Gt", "Ge", "Lt", "Le", "MultipleOf", "MinLen", "MaxLen", "Predicate", "Not", "PydanticMetadata"}


class Role(enum.Enum):
    """What one item of metadata does."""

    DESCRIPTION = enum.auto()
    CHECK = enum.auto()
    MASK = enum.auto()
    UNSUPPORTED_CHECK = enum.auto()
    UNKNOWN = enum.auto()


def role_of(item: Any) -> Role:
    """Classify an item. Library classes are recognized by name, because the libraries are optional."""
    if isinstance(item, str | bytes | Number | NoneType | EllipsisType | enum.Enum | msgspec.Meta):
        return Role.DESCRIPTION
    if item.__class__ is dict and _DESCRIBING_KEYS.issuperset(item):
        return Role.DESCRIPTION
    if is_field_info(item):  # Its constraints are items of their own.
        if item.exclude or getattr(item, "exclude_if", None):
            return Role.MASK
        return role_of(item.discriminator)
    names = {cls.__name__ for cls in item.__class__.__mro__ if cls.__module__.partition(".")[0] in _LIBRARIES}
    if names & {*_DESCRIPTIONS, "SerializeAsAny"}:
        return Role.DESCRIPTION
    if names & {"PlainSerializer", "WrapSerializer"}:
        return Role.MASK
    if "Discriminator" in names:
        if isinstance(item.discriminator, str):
            return Role.DESCRIPTION
        return Role.UNKNOWN
    if names & _CONSTRAINTS or hasattr(item, "__get_pydantic_core_schema__"):
        return Role.CHECK
    if "BaseMetadata" in names or (callable(item) and not isinstance(item, type)):
        return Role.UNSUPPORTED_CHECK
    if hasattr(item, "__get_pydantic_json_schema__"):
        return Role.DESCRIPTION
    return Role.UNKNOWN


@dataclasses.dataclass(eq=False)
class Node:
    """One part of a declared type, with its aliases and type variables resolved."""

    origin: Any
    """A class, ``Annotated``, ``Union``, ``Literal`` or ``Any``."""
    where: str
    items: list[Any] = dataclasses.field(default_factory=list[Any])
    """The metadata of ``Annotated``, or the values of ``Literal``."""
    arguments: list[Node] = dataclasses.field(default_factory=list[Any])
    fields: dict[str, Node] = dataclasses.field(default_factory=dict[str, Any])
    owner: Any = None
    """The record class in whose field this part stands."""


class TypeGraph:
    """The parts of a declared type. A recursive type has cycles."""

    def __init__(self, declared: Any, where: str) -> None:
        self.nodes: list[Node] = []
        self._named: list[tuple[Any, Node]] = []
        """Records and aliases. This is a list because metadata need not be hashable."""
        self.root = self._node(declared, where, None)

    def _node(self, declared: Any, where: str, owner: Any) -> Node:
        origin = get_origin(declared) or declared or NoneType
        given = get_args(declared)
        if isinstance(declared, TypeVar):
            return self._node(declared.__bound__ or Any, where, owner)
        if isinstance(origin, type):
            if issubclass(origin, Choice):
                return self._node(origin.declared, where, owner)
        elif hasattr(origin, "__supertype__"):
            return self._node(origin.__supertype__, where, owner)
        elif given and getattr(origin, "__name__", "") in _QUALIFIERS:
            return self._node(given[0], where, owner)
        for key, known in self._named:
            if key == declared and (known.owner is owner or (_is_record(origin) and _enters(origin, owner))):
                return known
        node = Node(origin, where, owner=owner)
        self.nodes.append(node)
        self._fill(node, declared)
        return node

    def _fill(self, node: Node, declared: Any) -> None:
        origin = node.origin
        given = get_args(declared)
        if origin is Literal:
            node.items = list(given)
            return
        if _is_record(origin):
            if _enters(origin, node.owner):
                self._named.append((declared, node))
                for name, hint in field_types(origin, given).items():
                    node.fields[name] = self._node(hint, f"{origin.__qualname__}.{name}", origin)
            return
        if origin is Annotated:
            node.items = list(_flattened(given[1:]))
            given = given[:1]
        elif origin is UnionType:
            node.origin = Union
        elif hasattr(origin, "__value__"):  # an alias made by ``type``
            self._named.append((declared, node))
            node.origin = Annotated
            given = (substituted(origin.__value__, dict(zip(origin.__type_params__, given, strict=False))),)
        node.arguments = [self._node(each, node.where, node.owner) for each in given if each is not ...]


def _is_record(cls: Any) -> bool:
    marks = ("__struct_fields__", "__dataclass_fields__", "__attrs_attrs__", "_fields", "__required_keys__")
    return isinstance(cls, type) and (is_model(cls) or any(hasattr(cls, mark) for mark in marks))


def _enters(record: Any, owner: Any) -> bool:
    """Pydantic applies the metadata of a dataclass in a model."""
    return is_model(record) or not is_model(owner)


def field_types(cls: Any, given: tuple[Any, ...]) -> dict[str, Any]:
    """Return the annotation of each field of a record class with the type arguments ``given``."""
    if is_model(cls):
        return {name: field.rebuild_annotation() for name, field in cls.model_fields.items()}
    hints = get_type_hints(cls, include_extras=True)
    if not hasattr(cls, "__required_keys__"):
        hints = {name: hints.get(name, Any) for name, _ in fields_of(cls)}
    scopes = {cls: dict(zip(getattr(cls, "__parameters__", ()), given, strict=False))}
    for each in cls.__mro__:
        for base in each.__dict__.get("__orig_bases__", ()):
            arguments = [substituted(argument, scopes.get(each, {})) for argument in get_args(base)]
            generic = get_origin(base)
            scopes[generic] = dict(zip(getattr(generic, "__parameters__", ()), arguments, strict=False))
    for name, hint in hints.items():
        declaring = next((each for each in cls.__mro__ if name in getattr(each, "__annotations__", ())), cls)
        hints[name] = substituted(hint, scopes.get(declaring, {}))
    annotated: Any = Annotated
    for name, default in constant_defaults(cls).items():
        if is_field_info(default):
            hints[name] = annotated[hints[name], default]
    return hints


def constant_defaults(cls: Any) -> dict[str, Any]:
    """Return the defaults of a record's fields, without calling a ``default_factory`` of the user."""
    made = dict(factories_of(cls))
    return {name: default() for name, default in fields_of(cls) if name not in made}


def substituted(hint: Any, scope: dict[Any, Any]) -> Any:
    """Replace the type variables in a hint as msgspec does, also those of a generic class without arguments."""
    if isinstance(hint, TypeVar):
        return scope.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ())
    if scope and isinstance(parameters, tuple) and parameters:
        return hint[tuple(scope.get(each, each) for each in hint.__parameters__)]
    return hint


def _flattened(items: Iterable[Any]) -> Iterator[Any]:
    for item in items:
        if is_field_info(item):
            yield item
            yield from _flattened(item.metadata)
        elif getattr(item, "__is_annotated_types_grouped_metadata__", False) is True:
            yield from _flattened(item)
        else:
            yield item


def has_decorator(cls: Any, kind: Literal["validator", "serializer"]) -> bool:
    """Return whether a class other than a model has a method such as a ``field_validator`` of Pydantic."""
    if not _is_record(cls) or is_model(cls):
        return False
    collected = getattr(cls, "__pydantic_decorators__", None)
    if any(getattr(collected, f"{prefix}{kind}s", None) for prefix in ("", "root_", "field_", "model_")):
        return True
    members = (member for base in cls.__mro__ for member in base.__dict__.values())
    return any(kind in type(getattr(member, "decorator_info", None)).__name__.lower() for member in members)
