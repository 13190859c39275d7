"""Compares two workflow functions of one name, such as the results of two calls of a factory. Runs no user code.

Other code or other settings make another workflow. Equivalent clients also differ, in their connections, counters and
creation times, so a difference of that kind is only reported.
"""

from __future__ import annotations

from collections import deque
from datetime import datetime
from enum import IntEnum
from functools import partial
from itertools import islice
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple
from uuid import UUID

from actorkit.workflow.function.recorded_ids import GENERATED
from actorkit.workflow.function.variables import ATOMS, attributes, class_of, is_record

_VALUES_MAX: Final = 10_000
_ITEMS_MAX: Final = 1_000
_SCALARS: Final = (*ATOMS, CodeType, ModuleType, range)
_COLLECTIONS: Final[tuple[Any, ...]] = (dict, list, tuple, set, frozenset, deque, bytearray)
_RESOURCE_PACKAGES: Final = frozenset(
    {"_asyncio", "asyncio", "concurrent", "logging", "socket", "ssl", "tempfile", "threading", "uvloop"}
)
"""Their objects have generated names, or lead to the state of the whole process."""
_EPOCH_MIN_S: Final = 10**9


class _Within(IntEnum):
    """The least understood kind of container on the path to a value."""

    VARIABLE = 0
    DATA = 1
    OBJECT = 2


class Comparison(NamedTuple):
    difference: str = ""
    """The path to the first value that differs, or an empty string. It never shows the value, which may be a secret."""
    has_twins: bool = False
    """True if the functions have captured separate objects that look alike."""
    doubt: str = ""
    """The path to the first value that may differ between equivalent objects too."""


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
    queue = deque[tuple[str, Any, Any, _Within]]([("workflow", first, second, _Within.VARIABLE)])
    seen: set[tuple[int, int, _Within]] = set()
    has_twins = False
    doubt = ""
    while queue:
        path, one, other, within = queue.popleft()
        if one is other or (id(one), id(other), within) in seen:
            continue
        cls = class_of(one)
        are_scalars = issubclass(cls, _SCALARS) and issubclass(class_of(other), _SCALARS)
        if are_scalars:
            if one != other:
                if _are_settings(one, other, within):
                    return Comparison(path)
                doubt = doubt or path
            continue
        if _name_of(cls) != _name_of(class_of(other)):
            if within is not _Within.OBJECT and one is not None and other is not None:
                return Comparison(path)
            doubt = doubt or path
            continue
        seen.add((id(one), id(other), within))
        old = earlier.get(id(one))
        if old is None:
            old = _parts_of(one)
        new = _parts_of(other)
        has_twins |= "" not in old and not issubclass(cls, (FunctionType, tuple, frozenset, CellType))
        if old.keys() != new.keys() or len(seen) + len(queue) > _VALUES_MAX:
            doubt = doubt or path
            if issubclass(cls, _COLLECTIONS) or len(seen) > _VALUES_MAX:
                continue
        for name, part in old.items():
            if name in new:
                queue.append((path + name, part, new[name], max(within, _kind_of(cls, name, old))))
    return Comparison(has_twins=has_twins, doubt=doubt)


def _are_settings(one: Any, other: Any, within: _Within) -> bool:
    """Return False if two unequal scalars may be times, generated ids or the state of a connection."""
    if within is _Within.VARIABLE:
        return True
    if type(one) is not type(other) or isinstance(one, float | datetime | UUID):
        return False
    if isinstance(one, int):
        return within is _Within.DATA and one < _EPOCH_MIN_S
    if isinstance(one, bytes) and not (one + other).isascii():
        return False
    if isinstance(one, str | bytes):
        return GENERATED.sub("", str(one)) != GENERATED.sub("", str(other))
    return True


def _kind_of(cls: Any, name: str, parts: dict[str, Any]) -> _Within:
    if not name or name == ".__wrapped__" or (cls is FunctionType and ".__wrapped__" not in parts):
        return _Within.VARIABLE
    if is_record(cls) or issubclass(cls, _COLLECTIONS):
        return _Within.DATA
    return _Within.OBJECT


def _name_of(cls: type[Any]) -> str:
    """Each call of a factory may make its classes anew, so they are compared by name."""
    return f"{cls.__module__}.{cls.__qualname__}"


def _parts_of(value: Any) -> dict[str, Any]:
    """Return the values that an object holds, by their step in a path. A mere wrapper has one part without a name."""
    cls = class_of(value)
    if issubclass(cls, type):
        return {"": _name_of(value)}
    if str(cls.__module__).partition(".")[0] in _RESOURCE_PACKAGES:
        return {}
    own = attributes(value)
    if cls is CellType and own:
        return {"": own["cell_contents"]}
    if type(own.get("declared_as")) is Declared:
        return {"": own["function"], ".name": own["name"]}
    if "__wrapped__" in own and cls is not FunctionType:
        return {"": own["__wrapped__"]}
    if cls is FunctionType:
        own = {name: each for name, each in own.items() if name == "__wrapped__"}
        own.update(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
        own.update(value.__kwdefaults__ or {}, __code__=value.__code__)
        own.update((f"__defaults__[{number}]", each) for number, each in enumerate(value.__defaults__ or ()))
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
    for base in _COLLECTIONS:
        if issubclass(class_of(value), base):
            methods: Any = base.__dict__
            items: list[Any] = list(islice(methods["__iter__"](value), _ITEMS_MAX))
            order = list(range(len(items)))
            if base in (dict, set, frozenset) and all(type(each) is str for each in items):
                order.sort(key=items.__getitem__)
            if issubclass(class_of(value), dict):
                order += [number + len(items) for number in order]
                items += islice(methods["values"](value), _ITEMS_MAX)
            return [items[number] for number in order]
    return []
