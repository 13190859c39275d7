"""Compares two workflow functions of one name, such as the results of two calls of a factory. Runs no user code."""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import islice
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from actorkit.workflow.function.variables import ATOMS, attributes, class_of

_VALUES_MAX: Final = 10_000
_ITEMS_MAX: Final = 1_000
_SCALARS: Final = (*ATOMS, CodeType, ModuleType, range)


class Comparison(NamedTuple):
    difference: str = ""
    """The path to the first value that differs, or an empty string. It never shows the value, which may be a secret."""
    has_twins: bool = False
    """True if the functions have captured separate objects that look alike."""


class Declared:
    """A function with what it had captured at its declaration, before any run filled a cache or opened a connection."""

    def __init__(self, function: object) -> None:
        self._function = function
        self._parts: dict[int, dict[str, Any]] = {}
        """The parts of each object by its id. The parts of its owner keep the object alive."""
        queue = deque([function])
        while queue and len(self._parts) + len(queue) < _VALUES_MAX:
            value = queue.popleft()
            if id(value) not in self._parts and not issubclass(class_of(value), _SCALARS):
                parts = _parts_of(value)
                # The factory may assign a variable after the declaration.
                if parts or class_of(value) is not CellType:
                    self._parts[id(value)] = parts
                    queue.extend(parts.values())

    def compare(self, other: object) -> Comparison:
        """Compare ``other`` with the function as it was declared, and then as it is now."""
        comparison = _compare(self._function, other, self._parts)
        if comparison.difference:
            return _compare(self._function, other, {})
        return comparison


def _compare(first: object, second: object, earlier: dict[int, dict[str, Any]]) -> Comparison:
    queue = deque[tuple[str, Any, Any]]([("workflow", first, second)])
    seen: set[tuple[int, int]] = set()
    has_twins = False
    while queue:
        path, one, other = queue.popleft()
        if one is other or (id(one), id(other)) in seen:
            continue
        cls = class_of(one)
        if _name_of(cls) != _name_of(class_of(other)) or len(seen) + len(queue) > _VALUES_MAX:
            return Comparison(path)
        if issubclass(cls, _SCALARS):
            if one != other:
                return Comparison(path)
            continue
        seen.add((id(one), id(other)))
        old = earlier.get(id(one))
        if old is None:
            old = _parts_of(one)
        new = _parts_of(other)
        # A connection or a file that is written in C does not show where it leads.
        is_opaque = not old and any(_is_native(vars(base).get("close")) for base in cls.__mro__)
        if old.keys() != new.keys() or is_opaque:
            return Comparison(path)
        has_twins |= "" not in old and not issubclass(cls, (FunctionType, tuple, frozenset, CellType))
        queue.extend((path + name, part, new[name]) for name, part in old.items())
    return Comparison(has_twins=has_twins)


def _is_native(method: object) -> bool:
    return type(method) is type(str.join)


def _name_of(cls: type[Any]) -> str:
    """Each call of a factory may make its classes anew, so they are compared by name."""
    return f"{cls.__module__}.{cls.__qualname__}"


def _parts_of(value: Any) -> dict[str, Any]:
    """Return the values that an object holds, by their step in a path. A mere wrapper has one part without a name."""
    cls = class_of(value)
    if issubclass(cls, type):
        return {"": _name_of(value)}
    own = attributes(value)
    if cls is CellType and own:
        return {"": own["cell_contents"]}
    if type(own.get("declared_as")) is Declared:
        return {"": own["function"], ".name": own["name"]}
    if "__wrapped__" in own and cls is not FunctionType:
        return {"": own["__wrapped__"]}
    if cls is FunctionType:
        own = dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
        own.update(value.__kwdefaults__ or {}, __code__=value.__code__, __defaults__=value.__defaults__)
    elif cls is MethodType:
        own = {"__self__": value.__self__, "__func__": value.__func__}
    elif cls is BuiltinMethodType:
        own = {"__self__": value.__self__, "__name__": value.__name__}
    elif cls is partial:
        own = {"func": value.func, "args": value.args, "keywords": value.keywords}
    parts = {f".{name}": each for name, each in own.items()}
    parts.update((f"[{number}]", each) for number, each in enumerate(_items_of(value)))
    return parts


def _items_of(value: Any) -> list[Any]:
    """Return the first items of a collection. Those of a dict are its keys, and then its values."""
    bases: tuple[Any, ...] = (dict, list, tuple, set, frozenset, deque, bytearray)
    for base in bases:
        if issubclass(class_of(value), base):
            items = list(islice(base.__iter__(value), _ITEMS_MAX))
            if issubclass(class_of(value), dict):
                items += islice(base.values(value), _ITEMS_MAX)
            return items
    return []
