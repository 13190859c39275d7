"""Finds the values in a state that a rollback cannot restore, and that its declared types do not show.

Merely reading an iterator changes it, and ``set_order`` examines only the uses of declared sets. A large state is
searched in excerpts. Stored events hold only plain data, so the rest of it is safe unless its code keeps such a value.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import lru_cache
from inspect import isgeneratorfunction
from typing import Any, Final

from actorkit.persistence.set_order import set_fields
from actorkit.persistence.state_code import may_hold_undeclared
from actorkit.persistence.undo.purity import builders_of, parts_in, reach, value_of
from actorkit.serialization.plain import Walk

_SEARCHED_PARTS: Final = 1_000
_MAKING_ITERATORS: Final = frozenset(
    {"elements", "enumerate", "filter", "finditer", "from_iterable", "iter", "map", "reversed", "tee", "zip"}
)
_CONSUMING: Final = frozenset(
    {
        *("Counter", "OrderedDict", "all", "any", "bytes", "deque", "dict", "difference_update", "extend"),
        *("extendleft", "fromkeys", "frozenset", "fsum", "join", "len", "list", "max", "min", "next", "nlargest"),
        *("nsmallest", "prod", "reduce", "set", "sorted", "sum", "tuple", "update"),
    }
)


def find_hidden_value(state: Any) -> str | None:
    """Describe an iterator, an undeclared set or an unknown object that a state may hold, or return ``None``."""
    cls: Any = state.__class__
    maker = _find_maker(cls)
    if maker is None and not may_hold_undeclared(cls):
        return None
    walk = Walk(state, _SEARCHED_PARTS)
    for group in walk.groups:
        if group.cls is set and re.findall(r"\w+", group.path)[-1] not in set_fields(cls):
            return f"{group.path} is a set, but is not declared as one. Declare it, or use a list"
    unknown = walk.find_unknown()
    if unknown is None and maker is not None and not walk.is_complete:
        return f"{maker} may keep an iterator or an undeclared set. Use a list there"
    return unknown


@lru_cache(4096)
def _find_maker(state: Any) -> str | None:
    """Name the code that may put an iterator or an undeclared set into a state."""
    builders = builders_of(state)
    if any(_is_iterator_class(each) or isgeneratorfunction(each) for each in builders):
        return "a default_factory"
    try:
        reached = list(reach(builders, state, state))
    except Exception:  # noqa: BLE001 - a lazy or proxy object in the user's module may raise anything when inspected
        return "code that cannot be read"
    makers = _MAKING_ITERATORS | {function.__name__ for function, _, _ in reached if isgeneratorfunction(function)}
    for function, nodes, variables in reached:
        if _Function(function, nodes, variables, makers, state).keeps_one():
            return str(function.__qualname__)
    return None


def _is_iterator_class(value: Any) -> bool:
    return issubclass(type(value), type) and issubclass(value, Iterator)


class _Function:
    """Examines whether one function uses up each iterator or set that it makes."""

    def __init__(
        self, function: Any, nodes: list[ast.AST], variables: dict[str, Any], makers: frozenset[str], state: Any
    ) -> None:
        self._nodes = nodes
        self._variables = variables
        self._makers = makers
        self._declared_sets = set_fields(state)
        self._sets_of_events = {name for event in state.appliers for name in set_fields(event)}
        fields = [field for part in parts_in(state) for field in getattr(part, "fields", ())]
        is_factory = any(each.default_factory is function and each.name in self._declared_sets for each in fields)
        self._may_hide_sets = may_hold_undeclared(state) and not is_factory
        self._parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}

    def keeps_one(self) -> bool:
        return any(self._makes_one(node) and not self._is_used_up(node) for node in self._nodes)

    def _makes_one(self, node: ast.AST) -> bool:
        match node:
            case ast.Set() | ast.SetComp() | ast.Call(ast.Name("set")):
                return self._is_undeclared(node)
            case ast.Attribute(_, name, ast.Load()) if name in self._sets_of_events:
                return self._is_undeclared(node)
            case ast.Call(ast.Name(name) | ast.Attribute(_, name) as callee):
                return name in self._makers or _is_iterator_class(value_of(callee, self._variables))
            case _:
                return isinstance(node, ast.GeneratorExp)

    def _is_undeclared(self, node: ast.AST) -> bool:
        """Return whether the statement around a set names no field that declares one."""
        while node in self._parents and not isinstance(node, ast.stmt):
            node = self._parents[node]
        names = {getattr(each, "attr", None) or getattr(each, "arg", None) for each in ast.walk(node)}
        return self._may_hide_sets and names.isdisjoint(self._declared_sets)

    def _is_used_up(self, node: ast.AST) -> bool:
        parent = self._parents[node]
        match parent:
            case ast.Call(ast.Name(name) | ast.Attribute(_, name)):
                return name in _CONSUMING or self._makes_one(parent)
            case ast.Assign([ast.Name(name)]) if not isinstance(node, ast.Name):
                uses = [each for each in self._nodes if isinstance(each, ast.Name) and each.id == name]
                return all(self._is_used_up(each) for each in uses if type(each.ctx) is ast.Load)
            case ast.Assign([ast.Tuple() | ast.Subscript(_, ast.Slice())]):
                return True
            case _:
                return isinstance(
                    parent, ast.For | ast.YieldFrom | ast.comprehension | ast.Starred | ast.AugAssign | ast.Compare
                )
