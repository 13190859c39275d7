"""Finds code that may change a state without an ``UndoLog`` seeing it: handlers, properties and special methods.

Only ``@applies`` methods may change a state, so such code is rare. The search follows names through the user's own
modules. It errs towards finding too much, which costs only a slower rollback.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from types import FunctionType, ModuleType
from typing import Any, Final, cast

from actorkit.persistence.undo.instrumenting import syntax_of
from actorkit.serialization.fingerprint import is_own_module
from actorkit.serialization.models import parts_of_type, type_info

__all__ = ["changes_implicitly", "classes_in", "may_change"]

_CHANGING: Final = frozenset(
    {
        *("add", "append", "appendleft", "clear", "delattr", "difference_update", "discard", "extend"),
        *("extendleft", "force_setattr", "heapify", "heappop", "heappush", "heappushpop", "heapreplace", "insert"),
        *("insort", "insort_left", "insort_right", "intersection_update", "move_to_end", "pop", "popitem"),
        *("popleft", "remove", "reverse", "rotate", "setattr", "setdefault", "shuffle", "sort", "subtract"),
        *("symmetric_difference_update", "update", "__delitem__", "__setattr__", "__setitem__"),
    }
)
_DISPLAYS: Final = (ast.List, ast.Dict, ast.Set, ast.ListComp, ast.DictComp, ast.SetComp)
_MAKERS: Final = frozenset({"list", "dict", "set", "sorted", "Counter", "defaultdict", "deque", "self.get"})
_INITIALIZERS: Final = frozenset({"__init__", "__post_init__", "__attrs_post_init__", "model_post_init"})


@lru_cache(4096)
def classes_in(state: Any) -> tuple[Any, ...]:
    """Return a state's class, and the classes that its fields declare."""
    classes = (getattr(part, "cls", None) for part in parts_of_type(type_info(state)))
    return tuple(getattr(cls, "__origin__", cls) for cls in classes if cls is not None)


@lru_cache(4096)
def changes_implicitly(cls: Any, state: Any) -> bool:
    """Return whether creating, reading or comparing an instance of ``cls`` may change something, such as a cache."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    validators = () if decorators is None else (*decorators.field_validators, *decorators.model_validators)
    for name, member in _members((cls,), state):
        if issubclass(type(member), cached_property):
            return True
        if type(member) is property or name[:2] == name[-2:] == "__" or name in (*_INITIALIZERS, *validators):
            # Methods that a decorator such as ``dataclass`` has generated have no file.
            written = [each for each in _functions(member) if not each.__code__.co_filename.startswith("<")]
            if not name.startswith("__annotate") and any(may_change(each, cls, state) for each in written):
                return True
    return False


@lru_cache(4096)
def may_change(function: FunctionType, owner: Any, state: Any) -> bool:
    """Return whether a function, or one that it uses, may change a part of a state. ``self`` is an ``owner``."""
    try:
        return _search(function, owner, state)
    except Exception:  # noqa: BLE001 - a lazy or proxy object in the user's module may raise anything when inspected
        return True


def _search(function: FunctionType, owner: Any, state: Any) -> bool:
    members = list(_members((owner, *classes_in(state)), state))
    is_actor = hasattr(owner, "entity_type")
    of_actor = {each for _, member in _members((owner,), state) for each in _functions(member) if is_actor}
    found = [function]
    for each in found:
        if not is_own_module(str(each.__globals__.get("__name__")), state):
            continue
        syntax = syntax_of(each.__code__)
        if syntax is None:
            return True
        # An entity's instance is replaced after a rollback, and its handlers get copies of their arguments.
        harmless = {"self"} if each in of_actor or each.__name__ in _INITIALIZERS else set[str]()
        if is_actor and each is function:
            harmless = set(each.__code__.co_varnames[: each.__code__.co_argcount + each.__code__.co_kwonlyargcount])
        nodes = list(ast.walk(syntax))
        if _changes(nodes, harmless):
            return True
        variables = each.__globals__ | dict(_closure(each))
        used = [variables.get(node.id) for node in nodes if isinstance(node, ast.Name)]
        attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        used += [vars(module).get(name) for module in used if type(module) is ModuleType for name in attributes]
        classes = [cls for cls in used if issubclass(type(cls), type)]
        # A field, or a command of an entity, often has the name of an ``@applies`` method.
        called = {
            node.func.attr
            for node in nodes
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and not _is_new(node.func.value)
        }
        for name, member in (*members, *_members(classes, state)):
            if name in (called if hasattr(member, "applies_event") else attributes):
                used.append(member)
        found += {new for member in used for new in _functions(member)} - {*found}
    return False


def _changes(nodes: list[ast.AST], harmless: set[str]) -> bool:
    """Return whether a function's nodes change an object that is neither new nor in a ``harmless`` variable."""
    new = {
        target
        for node in nodes
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign)
        and (isinstance(node, ast.AugAssign) or _is_new(node.value))
        for target in (node.targets if isinstance(node, ast.Assign) else (node.target,))
    }
    aliases = {node.arg for node in nodes if isinstance(node, ast.arg)} - harmless
    for node in nodes:
        if isinstance(node, ast.Name) and type(node.ctx) is ast.Store and node not in new:
            aliases.add(node.id)
        elif isinstance(node, ast.MatchAs) and node.name is not None:
            aliases.add(node.name)
    for node in nodes:
        changed: list[ast.expr] = []
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            changed = [node.value]
        elif isinstance(node, ast.AugAssign) and _is_new(node.value):
            changed = [node.target]
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in _CHANGING:
            changed = node.args[:1]
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _CHANGING:
            is_function = ast.unparse(node.func.value) in ("bisect", "heapq", "random", "object")
            changed = node.args[:1] if is_function else [node.func.value]
        if any(each.id in aliases if isinstance(each, ast.Name) else not _is_new(each) for each in changed):
            return True
    return False


def _is_new(node: ast.expr | None) -> bool:
    return isinstance(node, _DISPLAYS) or (isinstance(node, ast.Call) and ast.unparse(node.func) in _MAKERS)


def _members(classes: Iterable[Any], state: Any) -> Iterator[tuple[str, Any]]:
    for cls in classes:
        for base in cls.__mro__:
            if is_own_module(base.__module__, state):
                # A copy, because Python 3.14 adds to a class when its annotations are first read.
                yield from list(cast("Mapping[str, Any]", vars(base)).items())


def _functions(member: Any) -> list[FunctionType]:
    if type(member) is property:
        return [*_functions(member.fget), *_functions(member.fset)]
    if type(member) in (staticmethod, classmethod):
        return _functions(member.__func__)
    return [member, *_functions(getattr(member, "__wrapped__", None))] if type(member) is FunctionType else []


def _closure(function: FunctionType) -> Iterator[tuple[str, Any]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            yield name, cell.cell_contents
        except ValueError:
            # The variable has not been assigned yet.
            continue
