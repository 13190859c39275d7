"""Stores the changes that a step has made to some objects, and makes them again on replay.

A change names its object by the way to it, such as ``deps.cart.items``. New values keep their classes, and an object
that is in two places stays one object. Stored data never decides what is imported, and no constructor runs. Pure.
"""

from __future__ import annotations

import enum
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping
from datetime import datetime
from functools import partial
from itertools import takewhile
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec

from actorkit.errors import HoldRun
from actorkit.persistence.untyped import restored, tagged
from actorkit.workflow.memory import ATOMS, Memory, Place, Snapshot, attributes, is_same, overwrite
from actorkit.workflow.requests import fingerprint

__all__ = ["apply_changes", "stored_changes"]

_LISTS: Final = (list, deque, bytearray)
_COLLECTIONS: Final = (*_LISTS, set, dict, defaultdict, OrderedDict, Counter)
_FACTORIES: Final = (list, set, dict, int, float, str)
_MISSING: Final = object()


class _Change(msgspec.Struct, array_like=True):
    """The change of one collection or record."""

    way: list[Any]
    was: list[Any]
    """Evidence of the earlier contents: the length of a list, or the digests of the replaced values."""
    removed: list[Any]
    """The removed keys or members; for a list, the index from which its items are replaced."""
    added: list[Any]
    """The new members or items; for a dict or a record, pairs of key and value."""


_decode: Final = msgspec.msgpack.Decoder(list[_Change], ext_hook=restored).decode


def stored_changes(memory: Memory, snapshot: Snapshot) -> bytes:
    """Returns the changes since the snapshot; empty if there are none. Raises ``HoldRun`` if one cannot be stored."""
    writer = _Writer(memory, snapshot)
    changes = [change for each in snapshot.changes() if (change := writer.change(*each)) is not None]
    return msgspec.msgpack.encode(changes) if changes else b""


def apply_changes(memory: Memory, variables: Mapping[str, object], stored: bytes) -> None:
    """Makes stored changes to these variables. Raises ``HoldRun`` if they do not hold what the step had found."""
    reader, changes = _Reader(memory, variables), _decode(stored)
    try:
        # The ways are those before the step, so all of them are followed before anything changes.
        read = [
            (reader.place(each.way), each.was, reader.values(each.removed), reader.values(each.added))
            for each in changes
        ]
    except (LookupError, TypeError, ValueError) as error:
        raise HoldRun(
            f"A step has changed the agent's {changes[0].way[0]}, and the change does not fit the code: {error}. "
            "Restore the code, or branch on run.version."
        ) from error
    for place, was, removed, added in read:
        if not _apply(memory, place.value, was, removed, added):
            raise HoldRun(
                f"A step has changed `{place}`, which holds something else on replay than the step had found. Build "
                "it the same way on every replay, and keep state that runs share in a dependency or an entity."
            )


def _apply(memory: Memory, target: Any, was: list[Any], removed: list[Any], added: list[Any]) -> bool:
    """Workflow code that ran beside the step has made its part of the change again, so that part may be there."""
    old, digest = _contents(target), partial(fingerprint, memory)
    if isinstance(old, set):
        overwrite(target, old, old.difference(removed).union(added))
    elif isinstance(old, list):
        (length,), (start,) = was, removed
        if len(old) == length:
            overwrite(target, old, old[:start] + added)
        elif len(old) >= start and all(digest(a) == digest(b) for a, b in zip(old[start:], added, strict=False)):
            target.extend(added[len(old) - start :])
        else:
            return False
    else:
        new, gone = dict(added), set(removed)
        for key, evidence in zip([*removed, *new], was, strict=True):
            found = _evidence(memory, old.get(key, _MISSING))
            if found not in (evidence, _evidence(memory, new.get(key, _MISSING))):
                return False
        overwrite(target, old, {key: each for key, each in old.items() if key not in gone} | new)
    return True


def _evidence(memory: Memory, value: object) -> bytes:
    # What is inside a collection or a record is a change of its own.
    return b"" if value is _MISSING else fingerprint(memory, value if isinstance(value, ATOMS) else [])


def _contents(value: Any) -> Any:
    if isinstance(value, (*_LISTS, tuple)):
        return list(value)  # pyright: ignore[reportUnknownVariableType, reportUnknownArgumentType]
    if isinstance(value, set | frozenset):
        return set(value)  # pyright: ignore[reportUnknownVariableType, reportUnknownArgumentType]
    return dict(value) if isinstance(value, dict) else attributes(value)  # pyright: ignore


class _Writer:
    """Writes a value as an atom, or as a list whose first item says what follows."""

    def __init__(self, memory: Memory, snapshot: Snapshot) -> None:
        self._memory = memory
        self._places = snapshot.places
        self._written: dict[int, tuple[int, object]] = {}
        """The new objects by ``id``, each with its number."""

    def change(self, place: Place, before: Any, now: Any) -> _Change | None:
        try:
            return self._change(place, before, now)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise HoldRun(
                f"The step has changed `{place}`, and the change cannot be stored for a replay: {error}. Put only data "
                "there, and get clients from a dependency."
            ) from error

    def _change(self, place: Place, before: Any, now: Any) -> _Change | None:
        if isinstance(now, set):
            return _Change(self._way(place), [], self._values(before - now), self._values(now - before))
        if isinstance(now, list):
            start = sum(takewhile(bool, map(is_same, before, now)))
            return _Change(self._way(place), [len(before)], [start], self._values(now[start:]))
        is_dict = isinstance(place.value, dict)
        removed = [key for key in before if key not in now]
        if is_dict and [*now][: len(before) - len(removed)] != [key for key in before if key in now]:
            removed, added = [*before], [*now]  # The order has changed.
        else:
            added = [key for key, each in now.items() if not is_same(before.get(key, _MISSING), each)]
        # A private attribute that holds no data, such as a connection, is taken for a cache.
        added = [key for key in added if is_dict or not key.startswith("_") or self._is_data(now[key])]
        if not removed and not added:
            return None
        was = [_evidence(self._memory, before.get(key, _MISSING)) for key in (*removed, *added)]
        return _Change(self._way(place), was, self._values(removed), self._values([[key, now[key]] for key in added]))

    def _is_data(self, value: object) -> bool:
        written = dict(self._written)
        try:
            self._value(value)
        except TypeError:
            return False
        finally:
            self._written = written
        return True

    def _way(self, place: Place) -> list[Any]:
        if place.parent is None:
            return [place.key]
        # A key is written out in full, and takes no number.
        return [*self._way(place.parent), _Writer.alone(self._memory)._value(place.key)]

    @classmethod
    def alone(cls, memory: Memory) -> _Writer:
        return cls(memory, Snapshot(memory, ()))

    def _values(self, values: Any) -> list[object]:
        return [self._value(each) for each in values]

    def _value(self, value: Any) -> object:
        cls: type[Any] = type(value)  # pyright: ignore[reportUnknownVariableType]
        if issubclass(cls, ATOMS):
            return _atom(value)
        if issubclass(cls, tuple | frozenset):
            return ["fixed", _name(cls), self._values(value)]
        if id(value) in self._places:
            return ["old", self._way(self._places[id(value)])]
        if id(value) in self._written:
            return ["again", self._written[id(value)][0]]
        if not _can_be_made(self._memory, cls):
            raise TypeError(f"it contains a {cls.__qualname__}")
        self._written[id(value)] = len(self._written), value
        contents = _contents(value)
        parts = [each for pair in contents.items() for each in pair] if isinstance(contents, dict) else contents
        return ["new", _name(cls), _option(value), self._values(parts)]


def _atom(value: Any) -> object:
    if isinstance(value, enum.Enum):
        return ["member", _name(type(value)), value.value if isinstance(value, enum.Flag) else value.name]
    if isinstance(value, PurePath):
        return ["fixed", _name(type(value)), str(value)]
    if isinstance(value, datetime) and isinstance(value.tzinfo, ZoneInfo):
        return ["zoned", tagged(value, "it"), value.tzinfo.key]
    try:
        msgspec.msgpack.encode(stored := tagged(value, "it"))
    except (TypeError, ValueError, OverflowError):
        raise TypeError(f"it contains a {type(value).__qualname__} that has no stored form") from None
    return stored


def _option(value: Any) -> object:
    """The argument of a collection's constructor."""
    if isinstance(value, defaultdict) and (factory := value.default_factory) is not None:  # pyright: ignore
        if factory not in _FACTORIES:
            raise TypeError("it contains a defaultdict with a factory of its own")
        return _FACTORIES.index(factory)  # pyright: ignore
    return value.maxlen if isinstance(value, deque) else None


def _can_be_made(memory: Memory, cls: type[Any]) -> bool:
    """True if an empty instance that is given the contents is as good as the original."""
    if cls in _COLLECTIONS or cls is SimpleNamespace or issubclass(cls, msgspec.Struct):
        return True
    return all(base.__module__ != "builtins" for base in cls.__mro__[:-1]) and memory.is_object(cls)


class _Reader:
    """Reads what ``_Writer`` has written, in the same order."""

    def __init__(self, memory: Memory, variables: Mapping[str, object]) -> None:
        self._memory = memory
        self._variables = variables
        self._made: list[object] = []

    def place(self, way: list[Any]) -> Place:
        place = Place(self._variables[way[0]], None, way[0])
        for key in _Reader(self._memory, {}).values(way[1:]):
            parent: Any = place.value
            parts: Any = parent if isinstance(parent, (dict, tuple, *_LISTS)) else attributes(parent)
            if key not in (parts if isinstance(parts, dict) else range(len(parts))):  # pyright: ignore
                raise LookupError(f"there is no `{place.name_of(key)}`")
            place = Place(parts[key], place, key)
        return place

    def values(self, stored: list[Any]) -> list[Any]:
        return [self._value(each) for each in stored]

    def _value(self, stored: Any) -> object:
        match stored:
            case ["old", way]:
                return self.place(way).value
            case ["again", number]:
                return self._made[number]
            case ["zoned", moment, zone]:
                return moment.astimezone(ZoneInfo(zone))
            case ["member", name, member]:
                members = _class(name, enum.Enum)
                return members[member] if isinstance(member, str) else members(member)
            case ["fixed", name, str(path)]:
                return _class(name, PurePath)(path)
            case ["fixed", name, items]:
                cls = _class(name, tuple | frozenset)
                return (tuple if issubclass(cls, tuple) else frozenset).__new__(cls, self.values(items))  # type: ignore[type-var]
            case ["new", name, option, parts]:
                return self._new(_class(name, object), option, parts)
            case _:
                return stored

    def _new(self, cls: Any, option: Any, stored: list[Any]) -> object:
        if not _can_be_made(self._memory, cls):
            raise TypeError(f"{cls.__qualname__} is not a class of data")
        number = len(self._made)
        self._made.append(made := _empty(cls, option))
        parts = self.values(stored)
        if isinstance(made, (*_LISTS, set)):
            overwrite(made, None, parts)
            return made  # pyright: ignore[reportUnknownVariableType]
        pairs = dict(zip(parts[::2], parts[1::2], strict=True))
        if made is None:
            made = self._made[number] = cls(**pairs)
        else:
            overwrite(made, {}, pairs)
        return made


def _empty(cls: Any, option: Any) -> object:
    if issubclass(cls, msgspec.Struct):
        return None  # It cannot be made without its fields.
    if option is not None:
        return deque[Any](maxlen=option) if cls is deque else cls(_FACTORIES[option])
    return cls() if cls in _COLLECTIONS or cls is SimpleNamespace else object.__new__(cls)


def _name(cls: type[Any]) -> str:
    module = "pathlib" if cls.__module__.startswith("pathlib.") else cls.__module__
    return f"{module}:{cls.__qualname__}"


def _class(name: str, base: Any) -> Any:
    """Finds a class that is loaded. One that has moved to another module is found if its name is unique."""
    module, _, qualified = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualified.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if not isinstance(found, type):
        same = [*{id(each): each for each in _classes(object) if each.__qualname__ == qualified}.values()]
        # A function defines its classes again in each call.
        same = [each for each in same if each.__module__ == module][-1:] or same
        found = same[0] if len(same) == 1 else None
    if found is None or not issubclass(found, base):
        raise LookupError(f"the class {module}.{qualified} is gone")
    return found


def _classes(base: type[Any]) -> Iterator[type[Any]]:
    for each in type.__subclasses__(base):
        if each.__base__ is base:
            yield each
            yield from _classes(each)
