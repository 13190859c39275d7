"""Finds the plain mistake: a handler whose own source changes a public part of ``self.state``.

A node watches every call of such a handler, which is slow. So unlike ``purity``, this search errs towards finding too
little, and goes by the declared types: ``self.state.tags.add(tag)`` counts for a set, but not for a class with an
``add`` of its own.
"""

from __future__ import annotations

import ast
from bisect import insort_left, insort_right
from collections import Counter, deque
from collections.abc import MutableMapping, MutableSequence, MutableSet
from heapq import heapify, heappop, heappush, heappushpop, heapreplace
from inspect import unwrap
from random import shuffle
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin, get_type_hints, is_typeddict

from actorkit.analysis.instrumenting import syntax_of
from actorkit.analysis.purity import CHANGING, value_of
from actorkit.serialization.containers import class_of
from actorkit.serialization.model_types import is_model
from actorkit.serialization.plain import MAPPINGS, field_names

_MAPPINGS: Final[tuple[Any, ...]] = (*MAPPINGS, MutableMapping)
_SEQUENCES: Final[tuple[Any, ...]] = (list, deque, MutableSequence)
_COLLECTIONS: Final[tuple[Any, ...]] = (*_MAPPINGS, *_SEQUENCES, set, MutableSet)
_CHANGING_FUNCTIONS: Final[tuple[Any, ...]] = (
    *(heapify, heappop, heappush, heappushpop, heapreplace),
    *(insort_left, insort_right, shuffle),
)


def find_plain_change(function: Any, state: Any) -> str:
    """Return the source of a direct change in a handler or published method, or an empty string."""
    function = unwrap(function)
    if not hasattr(function, "__code__"):
        return ""
    syntax = syntax_of(function.__code__)
    if syntax is None:
        return ""
    parts = _StateParts(syntax, state)
    for node in ast.walk(syntax):
        match node:
            case ast.Attribute(holder, name, ast.Store() | ast.Del()):
                is_change = bool(_field_types(parts.types_of(holder), name))
            case ast.Subscript(holder, _, ast.Store() | ast.Del()):
                is_change = parts.is_collection(holder)
            case ast.Call(callee, [first, *_]) if _changes_argument(value_of(callee, function.__globals__)):
                is_change = parts.is_collection(first)
            case ast.Call(ast.Attribute(holder, name)):
                is_change = name in CHANGING and parts.is_collection(holder)
            case _:
                continue
        if is_change:
            return ast.unparse(node)
    return ""


def _changes_argument(callee: object) -> bool:
    return any(callee is each for each in _CHANGING_FUNCTIONS)


class _StateParts:
    """The expressions of one function that stand for a public part of the state."""

    def __init__(self, function: ast.AST, state: Any) -> None:
        self._state = state
        self._variables: dict[str, list[Any]] = {}
        nodes: list[Any] = [node for node in ast.walk(function) if hasattr(node, "lineno")]
        bindings = Counter(node.id for node in nodes if isinstance(node, ast.Name) and type(node.ctx) is ast.Store)
        bindings.update(node.arg for node in nodes if isinstance(node, ast.arg))
        for node in sorted(nodes, key=lambda node: node.lineno):
            match node:
                case (
                    ast.Assign([ast.Name(name)], value)
                    | ast.AnnAssign(ast.Name(name), _, value)
                    | ast.NamedExpr(ast.Name(name), value)
                ):
                    types = self.types_of(value)
                case ast.For(ast.Name(name), ast.Call(ast.Attribute(holder, "values"))) | ast.For(
                    ast.Tuple([_, ast.Name(name)]), ast.Call(ast.Attribute(holder, "items"))
                ):
                    types = _element_types(self.types_of(holder), _MAPPINGS)
                case ast.For(ast.Name(name), holder):
                    types = _element_types(self.types_of(holder), _SEQUENCES)
                case _:
                    continue
            # A variable that is assigned twice may hold a copy by the time of the change.
            if bindings[name] == 1:
                self._variables[name] = types

    def types_of(self, node: ast.expr | None) -> list[Any]:
        """Return the alternatives of the declared type, or nothing if the expression is no public part of the state."""
        match node:
            case ast.Attribute(ast.Name("self"), "state"):
                return [self._state]
            case ast.Name(name):
                return self._variables.get(name, [])
            case ast.Attribute(holder, name):
                return _field_types(self.types_of(holder), name)
            case ast.Subscript(_, ast.Slice()):
                return []
            case ast.Subscript(holder) | ast.Call(ast.Attribute(holder, "get")):
                return _element_types(self.types_of(holder), _COLLECTIONS)
            case _:
                return []

    def is_collection(self, node: ast.expr) -> bool:
        return any(class_of(each) in _COLLECTIONS or is_typeddict(each) for each in self.types_of(node))


def _field_types(records: list[Any], name: str) -> list[Any]:
    found: list[Any] = []
    for cls in map(class_of, records):
        if isinstance(cls, type) and name in (field_names(cls) or ()) and not name.startswith("_"):
            found += _alternatives(_annotation_of(cls, name))
    return found


def _annotation_of(record: Any, name: str) -> Any:
    if is_model(record):
        return record.model_fields[name].annotation
    try:
        return get_type_hints(record)[name]
    except Exception:  # noqa: BLE001 - evaluating the user's annotations may raise anything
        return Any


def _element_types(collections: list[Any], classes: tuple[Any, ...]) -> list[Any]:
    found: list[Any] = []
    for each in collections:
        if get_origin(each) in classes and get_args(each):
            found += _alternatives(get_args(each)[-1])
    return found


def _alternatives(declared: Any) -> list[Any]:
    origin: Any = get_origin(declared)
    if origin is Annotated:
        return _alternatives(get_args(declared)[0])
    if origin in (Union, UnionType):
        return [inner for each in get_args(declared) for inner in _alternatives(each)]
    # An alias made by ``type``, and a ``NewType``.
    for attribute in ("__value__", "__supertype__"):
        if hasattr(declared, attribute):
            return _alternatives(getattr(declared, attribute))
    return [declared]
