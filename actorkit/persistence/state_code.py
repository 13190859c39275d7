"""Facts about the code of an entity type that its state's values do not show. Each one leads to a safe path."""

from __future__ import annotations

import ast
import re
import sys
from contextlib import suppress
from datetime import timezone, tzinfo
from functools import lru_cache
from types import FunctionType
from typing import Any, Final

from msgspec import inspect

from actorkit.persistence.declaration import EntityType
from actorkit.persistence.set_order import find_use_of_set_order
from actorkit.persistence.undo.purity import (
    CHANGING,
    builders_of,
    changes_implicitly,
    classes_in,
    may_change,
    parts_in,
    reach,
    value_of,
)
from actorkit.serialization import plain
from actorkit.serialization.fingerprint import is_own_module, used_by
from actorkit.serialization.models import all_parts

_SETTING: Final = frozenset({"setattr", "__setattr__", "vars", "__dict__"})
_CHANGING_TIMES: Final = frozenset({"ZoneInfo", "astimezone", "gettz", "localize", "tzinfo"})
_UTC_OFFSET: Final = re.compile(rb":\d\d(?:\.\d+)?[+-]\d\d:\d\d")
_KNOWN_PACKAGES: Final = sys.stdlib_module_names | {"actorkit", "attr", "attrs", "msgspec", "pydantic", "structlog"}
_ELEMENT_METHODS: Final = ("get", "values", "items")


@lru_cache(4096)
def may_change_without_events(entity_type: EntityType) -> bool:
    """Return whether a live state may differ from a replay, through a handler, a published method or a cache."""
    cls: Any = entity_type.cls
    state: Any = entity_type.state
    if not cls.__in_transactions__ or entity_type.keeps_state:
        return False
    if any(changes_implicitly(each, state) for each in classes_in(state)):
        return True
    return any(may_change(each, cls, state) for each in _methods(entity_type))


@lru_cache(4096)
def uses_other_packages(entity_type: EntityType) -> bool:
    """Return whether a handler or a published method uses a package whose functions may change their arguments."""
    state: Any = entity_type.state
    if not entity_type.cls.__in_transactions__ or entity_type.keeps_state:
        return False
    try:
        reached = reach(_methods(entity_type), entity_type.cls, state)
        return any(is_foreign(value_of(node, variables), state) for _, nodes, variables in reached for node in nodes)
    except Exception:  # noqa: BLE001 - the code cannot be read
        return True


def is_foreign(value: Any, state: Any) -> bool:
    """Return whether a function, a class or an object comes from an installed package that actorkit does not know."""
    module = getattr(value, "__module__", None) or value.__class__.__module__
    return module.partition(".")[0] not in _KNOWN_PACKAGES and not is_own_module(module, state)


def _methods(entity_type: EntityType) -> list[Any]:
    return [*entity_type.functions.values(), *(view.function for view in entity_type.published.values())]


@lru_cache(4096)
def writes_visibly(function: Any, owner: Any, state: Any) -> bool:
    """Return whether a handler has a line such as ``self.state.total += 1``, even in a branch that rarely runs."""
    with suppress(Exception):
        for _, nodes, _ in reach([function], owner, state):
            names: set[str] = set()
            for node in nodes:
                match node:
                    case ast.Assign([ast.Name(name)], value) | ast.For(ast.Name(name), value):
                        if _is_in_state(value, names):
                            names.add(name)
                    case ast.Attribute() | ast.Subscript():
                        writes = type(node.ctx) is not ast.Load or getattr(node, "attr", "") in CHANGING
                        if writes and _is_in_state(node.value, names):
                            return True
                    case _:
                        pass
    return False


def _is_in_state(node: ast.expr, names: set[str]) -> bool:
    match node:
        case ast.Attribute(ast.Name("self"), "state"):
            return True
        case ast.Subscript(_, ast.Slice()):
            return False
        case ast.Attribute(inner) | ast.Subscript(inner):
            return _is_in_state(inner, names)
        case ast.Call(ast.Attribute(inner, method)):
            return method in _ELEMENT_METHODS and _is_in_state(inner, names)
        case _:
            return isinstance(node, ast.Name) and node.id in names


@lru_cache(4096)
def may_hold_undeclared(state: Any) -> bool:
    """Return whether a state may hold more than its types declare: in an ``Any``, or beside a record's fields."""
    if any(isinstance(part, inspect.AnyType) for part in parts_in(state)):
        return True
    return _may_have_other_attributes(state)


def _may_have_other_attributes(state: Any) -> bool:
    classes = classes_in(state)
    if any(plain.caches_of(cls) or getattr(cls, "__private_attributes__", None) for cls in classes):
        return True
    try:
        reached = list(reach(builders_of(state), state, state))
    except Exception:  # noqa: BLE001 - the code cannot be read
        return True
    for function, nodes, _ in reached:
        for node in nodes:
            match node:
                case ast.Name(name) | ast.Attribute(_, name) if name in _SETTING:
                    return True
                case ast.Attribute(owner, name, ast.Store()):
                    if not any(name in (plain.field_names(cls) or ()) for cls in _classes_of(owner, function, state)):
                        return True
                case _:
                    pass
    return False


def _classes_of(owner: ast.expr, function: Any, state: Any) -> list[Any]:
    """Return the declared classes that an expression in this function may have."""
    if isinstance(owner, ast.Name) and owner.id == "self":
        name = function.__qualname__.rpartition(".")[0]
        return [cls for cls in classes_in(state) if any(base.__qualname__ == name for base in cls.__mro__)]
    return [cls for cls in classes_in(state) if cls is not state]


@lru_cache(4096)
def survives_pickling(state: Any) -> bool:
    """Return whether ``pickle`` copies all attributes of a state's records, without code of the user's."""
    for cls in classes_in(state):
        if _own_methods(cls, state) & {"__getstate__", "__setstate__", "__reduce__", "__reduce_ex__"}:
            return False
        # The methods that libraries generate for classes with slots copy only the fields.
        has_slots = hasattr(cls, "__struct_fields__") or "__slots__" in vars(cls)
        if has_slots and (plain.caches_of(cls) or cls.__dictoffset__):
            return False
    return True


def trusts_early_snapshot(entity_type: EntityType, encoded: bytes) -> bool:
    """Return whether a state that a release up to 0.4.0 has encoded may be used."""
    if not entity_type.cls.__in_transactions__:
        return True
    # An offset may be what is left of a zone that a library has set.
    if _declares_times(entity_type.state) and _UTC_OFFSET.search(encoded):
        return False
    return _were_early_checks_enough(entity_type)


def may_emit_zones(entity_type: EntityType) -> bool:
    """Return whether the events of a user's entity type can be stored with a time zone."""
    if not entity_type.cls.__in_transactions__:
        return False
    # No cache: every type is asked, and a class that stays in memory keeps its stored name.
    events = entity_type.codec.by_name.values()
    return any(isinstance(part, inspect.DateTimeType) for event in events for part in all_parts(event))


def _declares_times(state: Any) -> bool:
    return any(isinstance(part, inspect.DateTimeType | inspect.TimeType) for part in parts_in(state))


def _may_use_zones(state: Any) -> bool:
    """Return whether a state's code, defaults or upcasters name a time zone."""
    used = used_by(state)
    if used is None:
        return True
    objects, names = used
    classes = {*map(type, objects), *(each for each in objects if issubclass(type(each), type))} - {timezone}
    names.update(each.__name__ for each in objects if type(each) is FunctionType or issubclass(type(each), type))
    if any(issubclass(cls, tzinfo) for cls in classes):
        return True
    return not names.isdisjoint(_CHANGING_TIMES)


@lru_cache(4096)
def _were_early_checks_enough(entity_type: EntityType) -> bool:
    """Return whether the checks of releases up to 0.4.0 were enough for this type's snapshots.

    They missed direct changes, time zones, attributes beside the fields, fields that ``==`` skips, and shared objects
    that are hashable. The snapshot does not show what it has lost, so the types must rule all of that out.
    """
    state: Any = entity_type.state
    if find_use_of_set_order(state) is not None:
        return False
    if (_declares_times(state) or may_hold_undeclared(state)) and _may_use_zones(state):
        return False
    for cls in classes_in(state):
        if plain.field_names(cls) is None:
            continue
        if "__eq__" in _own_methods(cls, state) or plain.uncompared_fields(cls):
            return False
        seemed_immutable = cls.__hash__ is not None
        if hasattr(cls, "__struct_config__"):
            seemed_immutable = cls.__struct_config__.frozen
        if seemed_immutable and plain.has_identity(cls):
            return False
    return not _may_have_other_attributes(state) and not may_change_without_events(entity_type)


def _own_methods(cls: Any, state: Any) -> set[str]:
    """Return the names of the methods that the user has written. Generated ones have no file, or are a library's."""
    names: set[str] = set()
    for base in cls.__mro__:
        for name, member in list(base.__dict__.items()):
            has_file = type(member) is FunctionType and not member.__code__.co_filename.startswith("<")
            if has_file and is_own_module(str(member.__globals__.get("__name__")), state):
                names.add(name)
    return names
