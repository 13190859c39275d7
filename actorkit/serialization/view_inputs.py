"""Decides whether a view's fingerprint covers all that its values depend on, besides the events.

The fingerprint passes over what it cannot hash, such as a file, a clock or another package. That is enough for values
in memory, which a restart computes anew. A stored value outlives the restart, so this module allows only known things:
the user's own code, constants, and the parts of Python that only compute.
"""

from __future__ import annotations

import builtins
import decimal
import dis
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta, timezone
from enum import Enum
from functools import partial
from itertools import pairwise
from operator import getitem
from types import BuiltinFunctionType, CodeType, FunctionType, GenericAlias, MemberDescriptorType, ModuleType
from typing import Any, Final
from uuid import UUID

import msgspec

from actorkit.serialization.counters import without_counting
from actorkit.serialization.fingerprint import ViewWalk
from actorkit.serialization.values import fields_of

_PURE_MODULES: Final = frozenset(
    {
        *("abc", "bisect", "collections", "copy", "copyreg", "dataclasses", "datetime", "decimal", "enum"),
        *("fractions", "heapq", "itertools", "json", "math", "msgspec", "re", "statistics", "types", "typing"),
    }
)
_PURE_BUILTINS: Final = frozenset(
    {
        *("abs", "all", "any", "bin", "chr", "divmod", "format", "hex", "isinstance", "iter", "len", "max", "min"),
        *("next", "ord", "pow", "repr", "round", "sorted", "sum", "NotImplemented"),
    }
)
_DECLARING_MODULES: Final = frozenset(
    {
        *(f"actorkit.persistence.{name}" for name in ("actor", "commands", "events", "published", "state")),
        "actorkit.persistence.state_actor",
        *(f"actorkit.serialization.{name}" for name in ("schemas", "sealed")),
    }
)
_IMPURE_ATTRIBUTES: Final = frozenset(
    {"astimezone", "context", "fromtimestamp", "now", "strftime", "strptime", "timestamp", "today", "utcnow"}
)
"""These read the clock, the local time zone, the locale or the current call."""
_PLAIN_SPECIAL_NAMES: Final = frozenset({"__init__", "__post_init__"})
_OF_THE_DEFINITION: Final = frozenset({"__init_subclass__", "__annotate_func__"})
_IMMUTABLE: Final[frozenset[Any]] = frozenset(
    {
        *(str, bytes, bool, int, float, type(None), range, date, datetime, time, timedelta, timezone),
        *(decimal.Decimal, re.Pattern, msgspec.UnsetType, GenericAlias, MemberDescriptorType),
    }
)
_CODE: Final = (type, FunctionType, BuiltinFunctionType, property, classmethod, staticmethod)
_DECIMAL_DEFAULTS: Final = (28, decimal.ROUND_HALF_EVEN)
_READS_ATTRIBUTE: Final = frozenset({"LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR"})
_ABSENT: Final = object()


class _Uncovered(Exception):
    """Names an input that the fingerprint does not cover."""


class ViewInputs:
    """The inputs of one ``@published`` method."""

    def __init__(self, walk: ViewWalk, entity: type[Any], handlers: Iterable[Any]) -> None:
        """``walk`` has just computed the fingerprint. ``handlers`` has the entity's commands and queries."""
        self._walk = walk
        self._watched: list[tuple[Callable[[], object], object]] = []
        """How to read each variable that the code may use, and its value in the fingerprint."""
        self._seen: set[int] = set()
        self._names: list[str] = []
        self._uses_decimals = False
        self.uncovered = ""
        """An input that the fingerprint does not cover, or an empty string."""
        try:
            self._check(entity, handlers)
        except _Uncovered as error:
            self.uncovered = str(error)
        except Exception as error:  # noqa: BLE001 - a lazy or proxy object may raise anything when inspected
            self.uncovered = f"an object whose inspection raises {type(error).__name__}"

    def have_changed(self) -> bool:
        """Return whether the program has assigned another value to one of the variables, or rounds differently."""
        context = decimal.getcontext()
        if self._uses_decimals and (context.prec, context.rounding) != _DECIMAL_DEFAULTS:
            return True
        return any(read() is not value for read, value in self._watched)

    def settings(self) -> list[tuple[Callable[[], object], object]]:
        """Return the variables that hold data and not code. They are few enough to check for each published value."""
        if self.uncovered:
            return []
        return [(read, value) for read, value in self._watched if _is_data(value)]

    def _check(self, entity: type[Any], handlers: Iterable[Any]) -> None:
        used = self._walk.used()
        if used is None:
            raise _Uncovered("too many objects")
        objects, names = used
        if "getattr" in names:
            raise _Uncovered("getattr")
        self._names = sorted(name for name in names | self._walk.quoted if not _is_special(name))
        self._check_entity(entity, handlers)
        for obj in objects:
            self._check_object(obj)
        if self._walk.has_skipped:
            raise _Uncovered("an object that cannot be hashed")

    def _check_entity(self, entity: type[Any], handlers: Iterable[Any]) -> None:
        """Reject attributes of the entity's instance, because a replay does not restore them."""
        methods = list(handlers)
        for cls in entity.__mro__:
            self._check_object(cls)
            if not self._walk.is_own(cls.__module__):
                continue
            for name, member in vars(cls).items():
                if type(member) is FunctionType and name not in _OF_THE_DEFINITION:
                    if _is_special(name):
                        raise _Uncovered(f"{cls.__name__}.{name}")
                    methods.append(member)
        for method in methods:
            if entity.entity_type.keeps_state and _sets_nothing_on_self(method.__code__):
                # The attributes that such a command sets are those of the state.
                continue
            for each in _instructions(method.__code__):
                if each.opname == "STORE_ATTR" and each.argval in self._names:
                    raise _Uncovered(f"the attribute {each.argval}, which {method.__qualname__} sets")

    def _check_object(self, obj: Any) -> None:
        """Check an object that the fingerprint has visited. It has also visited the class of each instance."""
        cls = obj.__class__
        if cls is FunctionType:
            self._check_function(obj)
        elif cls is BuiltinFunctionType:
            is_pure = obj.__module__ == "builtins" and obj.__name__ in _PURE_BUILTINS
            # The fingerprint describes a slot as a call of ``getattr``, and a generic class as one of ``getitem``.
            if not is_pure and obj not in (getattr, getitem):
                self._check_library(obj.__module__ or "", obj.__qualname__)
        elif issubclass(cls, ModuleType):
            self._check_constant(obj.__name__, obj)
        elif cls is msgspec.inspect.DecimalType:
            self._uses_decimals = True
        elif issubclass(cls, type):
            if self._walk.is_own(obj.__module__):
                self._watch_members(obj.__dict__)
            elif obj.__module__ != "builtins" and obj is not UUID:
                self._check_library(obj.__module__, obj.__qualname__)
        elif self._walk.is_own(cls.__module__):
            # The code uses this record as a whole, so it may read fields without naming them.
            for name, _ in fields_of(cls):
                self._watch(name, partial(getattr, obj, name, _ABSENT))

    def _check_library(self, module: str, name: str) -> None:
        # ``_heapq`` is the compiled part of ``heapq``.
        package = module.partition(".")[0].lstrip("_")
        if package == "decimal":
            self._uses_decimals = True
        if package not in _PURE_MODULES and module not in _DECLARING_MODULES:
            raise _Uncovered(f"{module}.{name}".strip("."))

    def _check_function(self, function: FunctionType) -> None:
        module = str(function.__globals__.get("__name__"))
        if module.startswith("namedtuple_") or function.__code__.co_qualname.startswith("__create_fn__."):
            # The generated methods of a named tuple or a dataclass follow from its fields.
            return
        if not self._walk.is_own(module):
            self._check_library(module, function.__qualname__)
            return
        for instruction in without_counting(list(_instructions(function.__code__)), function.__globals__):
            self._check_instruction(instruction, function)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._watch(name, partial(getattr, cell, "cell_contents"))
        for default in (function.__defaults__, *(function.__kwdefaults__ or {}).values()):
            self._check_constant(f"a default of {function.__qualname__}", default)
        if vars(function):
            self._watch_members(vars(function))

    def _check_instruction(self, instruction: dis.Instruction, function: FunctionType) -> None:
        name = instruction.argval
        if instruction.opcode not in dis.hasname:
            return
        if instruction.opname != "LOAD_GLOBAL":
            is_attribute = instruction.opname.endswith(("_ATTR", "_METHOD"))
            is_reflection = _is_special(name) and name not in _PLAIN_SPECIAL_NAMES
            is_known = is_attribute and not is_reflection and name not in _IMPURE_ATTRIBUTES
        elif name in function.__globals__:
            self._watch(name, partial(function.__globals__.get, name, _ABSENT))
            is_known = True
        else:
            is_known = name in _PURE_BUILTINS or isinstance(vars(builtins).get(name), type)
        if not is_known:
            raise _Uncovered(f"{name} in {function.__qualname__}")

    def _watch_members(self, members: Mapping[str, Any]) -> None:
        # A member that is absent now may be set later.
        for name in self._names:
            self._watch(name, partial(members.get, name, _ABSENT))

    def _watch(self, name: str, read: Callable[[], object]) -> None:
        value = read()
        self._watched.append((read, value))
        self._check_constant(name, value)

    def _check_constant(self, name: str, value: Any) -> None:
        """Reject a value that could change unnoticed. The fingerprint also ignores the order of a dict."""
        cls = value.__class__
        if value is _ABSENT or cls in _IMMUTABLE or id(value) in self._seen:
            return
        self._seen.add(id(value))
        if value is getattr:
            raise _Uncovered("getattr")
        if issubclass(cls, _CODE) or cls.__module__ in _DECLARING_MODULES or cls.__name__ == "_tuplegetter":
            return
        if issubclass(cls, tuple | frozenset):
            for each in value:
                self._check_constant(name, each)
        elif issubclass(cls, Enum):
            self._check_constant(name, value.value)
            self._watch_members(value.__dict__)
        elif cls is ModuleType and not self._walk.is_own(value.__name__):
            self._check_library(value.__name__, "")
        elif cls is ModuleType and "__getattr__" not in vars(value):
            self._watch_members(value.__dict__)
        elif all(self._walk.is_own(base.__module__) or base in msgspec.Struct.__mro__ for base in cls.__mro__):
            self._watch_attributes(value)
        else:
            raise _Uncovered(f"{name}, which is a {cls.__name__}")

    def _watch_attributes(self, obj: Any) -> None:
        self._watch_members(getattr(obj, "__dict__", {}))
        for name in self._names:
            if type(getattr(obj.__class__, name, None)) is MemberDescriptorType:
                self._watch(name, partial(getattr, obj, name, _ABSENT))


def _is_data(value: object) -> bool:
    cls = type(value)
    if value is _ABSENT or value is msgspec.UNSET or cls.__module__ in _DECLARING_MODULES:
        return False
    return not issubclass(cls, (*_CODE, ModuleType, MemberDescriptorType))


def _sets_nothing_on_self(code: CodeType) -> bool:
    """Return whether a method uses its first parameter only to read attributes, and to assign ``state``."""
    if not code.co_argcount:
        return False
    own = code.co_varnames[0]
    for load, use in pairwise(_instructions(code)):
        if "LOAD_FAST" not in load.opname and load.opname != "LOAD_DEREF":
            continue
        # Since Python 3.13, one instruction may load two variables.
        names: Any = load.argval if load.argval.__class__ is tuple else (load.argval,)
        is_harmless = use.opname in _READS_ATTRIBUTE or (use.opname, use.argval) == ("STORE_ATTR", "state")
        if own in names[:-1] or (own == names[-1] and not is_harmless):
            return False
    return True


def _is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    for instruction in dis.get_instructions(code):
        yield instruction
        if isinstance(instruction.argval, CodeType):
            yield from _instructions(instruction.argval)
