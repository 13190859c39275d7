"""Fingerprint: whether the code is the same that has made a state of its events.

A snapshot is what events came to under the code of its day. Once an ``@applies`` method is corrected, the snapshot is
as wrong as the old code was. So it carries a digest of all that the state is made by: the ``@applies`` methods, the
fields of state and events, the upcasters, and whatever these use in the user's own modules: functions, classes,
constants. What lies elsewhere in these modules makes no difference, nor do comments, docstrings and line numbers; nor
what other packages do.

It walks from thing to thing, as the names in compiled code lead. What a name behind a dot refers to is not known; it is
taken to be everything of that name in the classes and modules that have been met. That may be too much, which costs a
slower recovery, and is hardly too little. Pure, but that it imports what the code itself would import.
"""

from __future__ import annotations

import copyreg
import dis
import inspect
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from functools import cache
from hashlib import blake2b
from importlib import import_module
from importlib.util import find_spec, resolve_name
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final

import msgspec

from actorkit.persistence.state import State
from actorkit.serialization.model_types import Choice, is_model
from actorkit.serialization.models import described, info_of
from actorkit.serialization.values import fields_of

__all__ = ["fingerprint"]

_ATOMS: Final = frozenset({str, bytes, bool, int, float, complex, type(None), type(Ellipsis)})
_THINGS_MAX: Final = 100_000
"""The most things that are followed, since a constant may lead to half of the program; the rest has no influence."""
_FLAGS: Final = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)
_IS_NEVER_OWN: Final = sys.stdlib_module_names | {"actorkit", "msgspec"}
_INSTALLED: Final = ("site-packages", "dist-packages")
_NO_BEHAVIOUR: Final = frozenset({"__repr__", "__str__", "__rich_repr__", "__init_subclass__", "__annotate_func__"})


@cache
def fingerprint(state: type[State]) -> bytes:
    """The digest of the code that makes states of this class of their events; the same in every process.

    Takes some milliseconds, once for each class: when it is first needed, since a module may define what the class uses
    below the class.
    """
    return _CodeWalk(state).digest()


class _CodeWalk:
    """Things get numbers in the order in which they are met, and are described one after the other."""

    def __init__(self, state: type[State]) -> None:
        self._state = state
        self._package = _top(state.__module__)
        self._hash = blake2b(digest_size=16)
        self._numbers: dict[int, int] = {}
        self._kept: list[Any] = []
        """Everything that has a number: an id may be given again otherwise."""
        self._left: deque[Any] = deque()
        self._spaces: list[Mapping[str, Any]] = []
        """The members of the classes and modules that have been met."""
        self._names: dict[str, None] = {}
        """The names behind a dot that have been met."""
        self._assigned: dict[str, None] = {}
        """The names behind a dot that something is assigned to: where they are properties, that runs code."""
        self._meet(state)
        for event, apply in sorted(state.appliers.items(), key=lambda item: item[0].event_name):
            self._tell(event.event_name, event.event_version)
            self._meet(apply, event, event.event_upcasters)

    def digest(self) -> bytes:
        while self._left and len(self._kept) < _THINGS_MAX:
            try:
                self._describe(self._left.popleft())
            except Exception:  # noqa: BLE001 - a lock, a proxy, an import that fails: it has no more to tell
                self._tell("and so on")
        return self._hash.digest()

    # ------------------------------------------------------------------------------------------------- what is hashed

    def _tell(self, *words: object) -> None:
        self._hash.update(ascii(words).encode())

    def _meet(self, *things: Any) -> None:
        """Describes plain values at once; numbers the others, to be described later."""
        self._tell(len(things))
        for thing in things:
            if _is_plain(thing):
                self._tell(_shown(thing))
            else:
                if id(thing) not in self._numbers:
                    self._numbers[id(thing)] = len(self._numbers)
                    self._kept.append(thing)
                    self._left.append(thing)
                self._tell(self._numbers[id(thing)])

    # ------------------------------------------------------------------------------------------------------ the things

    def _describe(self, thing: Any) -> None:
        cls = thing.__class__
        if cls is FunctionType:
            self._function(thing)
        elif issubclass(cls, type):
            self._class(thing)
        elif issubclass(cls, ModuleType):
            if self._is_own(thing.__name__):
                self._open(thing.__dict__)
            else:
                self._tell(thing.__name__)
        elif issubclass(cls, msgspec.inspect.Type | msgspec.inspect.Field):
            self._declared(thing)
        elif issubclass(cls, property):
            self._meet(thing.fget, thing.fset)
        elif cls is MethodType:
            self._meet(thing.__func__, thing.__self__)
        elif issubclass(cls, dict | MappingProxyType):
            # Their order may come from a set, and differ from process to process.
            missing = getattr(thing, "default_factory", None)
            self._meet(cls, missing, *(part for key in _sorted(thing) for part in (key, thing[key])))
        elif issubclass(cls, set | frozenset):
            self._meet(cls, *_sorted(thing))
        elif issubclass(cls, list | tuple):
            self._meet(cls, *thing)
        else:
            self._instance(thing)

    def _function(self, function: FunctionType) -> None:
        """Describes a function. Of another package's decorator, only what it decorates counts."""
        code, space = function.__code__, function.__globals__
        cells = list(_contents(function))
        if self._is_own(str(space.get("__name__"))):
            self._code(code, space)
            self._meet(function.__defaults__, function.__kwdefaults__, *cells)
        else:
            self._tell(str(space.get("__name__")).partition(".")[0], code.co_qualname)
            self._meet(*(each for each in cells if isinstance(each, FunctionType)))
        attributes = vars(function)
        self._meet(*(attributes[name] for name in sorted(attributes)))

    def _class(self, cls: type[Any]) -> None:
        self._tell("class")
        if not self._is_own(cls.__module__):
            self._tell(_top(cls.__module__), cls.__qualname__)
            return
        self._meet(*cls.__bases__)
        members = vars(cls)
        for name in sorted(members):
            # Those that Python calls by itself.
            if name[:2] == name[-2:] == "__" and name not in _NO_BEHAVIOUR and isinstance(members[name], FunctionType):
                self._tell(name)
                self._meet(members[name])
        self._open(members)
        if issubclass(cls, Enum):
            self._meet(*((name, member.value) for name, member in cls.__members__.items()))
        else:
            if is_model(cls):
                self._meet(members.get("model_post_init"))
            declared = info_of(cls)
            self._meet(*(getattr(declared, name) for name in declared.__struct_fields__ if name != "cls"))

    def _declared(self, declared: msgspec.inspect.Type | msgspec.inspect.Field) -> None:
        """Describes the type of a field; a class is described separately."""
        if isinstance(declared, msgspec.inspect.CustomType) and issubclass(declared.cls, Choice):
            declared = described(declared)
        self._tell(type(declared).__name__)
        cls = getattr(declared, "cls", None)
        self._meet(*((cls,) if cls is not None else (getattr(declared, name) for name in declared.__struct_fields__)))

    def _instance(self, thing: Any) -> None:
        """Describes an object by what a copy would be made of; one of another package only by its class."""
        cls = thing.__class__
        self._meet(cls)
        is_own = self._is_own(cls.__module__)
        if not is_own and _top(cls.__module__) not in sys.stdlib_module_names:
            return
        if (wrapped := getattr(thing, "__wrapped__", None)) is not None:
            self._meet(wrapped)
            return
        has_value = issubclass(cls, str | bytes | int | float | Enum) or fields_of(cls)
        if is_own and hasattr(thing, "__dict__") and not has_value:
            # Such as the settings of a program, of which most differ from node to node and are not asked for.
            self._open(thing.__dict__)
            return
        reduce = copyreg.dispatch_table.get(cls)
        parts: Any = thing.__reduce_ex__(2) if reduce is None else reduce(thing)
        self._meet(
            *((parts,) if isinstance(parts, str) else (*parts[:3], *(tuple(each) for each in parts[3:5] if each)))
        )

    # ----------------------------------------------------------------------------------------------------------- code

    def _code(self, code: CodeType, space: Mapping[str, Any]) -> None:
        parameters = code.co_argcount + code.co_kwonlyargcount
        self._tell(code.co_argcount, code.co_posonlyargcount, code.co_varnames[:parameters], code.co_flags & _FLAGS)
        self._tell(code.co_exceptiontable)
        before: tuple[Any, Any] = (None, None)
        for step in dis.get_instructions(code):
            if step.opname == "EXTENDED_ARG":
                continue
            self._tell(step.opname)
            if isinstance(step.argval, CodeType):
                self._code(step.argval, space)
            elif step.opcode in dis.hasconst:
                self._meet(step.argval)
            elif step.opcode not in dis.hasname:
                self._tell(step.arg)
            elif step.opname == "STORE_ATTR":
                self._tell(step.argval)
                self._assigned[step.argval] = None
                self._meet(*(_properties(space, (step.argval,)) for space in self._spaces))
            elif step.opname in ("LOAD_GLOBAL", "LOAD_NAME") and step.argval in space:
                self._meet(space[step.argval])
            elif step.opname == "IMPORT_NAME":
                self._import(step.argval, before[0], space)
            else:
                self._follow(step.argval)
            before = before[1], step.argval

    def _import(self, name: str, level: Any, space: Mapping[str, Any]) -> None:
        """Follows an import within a function, which the code may not have come to yet."""
        self._tell(name)
        name = resolve_name("." * (level or 0) + name, space.get("__package__"))
        if self._is_own(name):
            self._meet(import_module(name))

    def _follow(self, name: str) -> None:
        """Meets everything of that name."""
        self._tell(name)
        if name not in self._names:
            self._names[name] = None
            self._meet(*(space[name] for space in self._spaces if name in space))
            if name == "getattr":
                # It asks for names that are made up as it runs: they are most likely those of the state's own methods.
                for each in dir(self._state):
                    if not each.startswith("__"):
                        self._follow(each)

    def _open(self, space: Mapping[str, Any]) -> None:
        """Meets everything in there that has been named already."""
        self._spaces.append(space)
        self._meet(*(space[name] for name in self._names if name in space), _properties(space, self._assigned))

    def _is_own(self, module: str) -> bool:
        """True for the modules of the state's package, and for those beside it that are not installed."""
        top = _top(module)
        return top == self._package or (top not in _IS_NEVER_OWN and not _is_installed(top))


def _properties(space: Mapping[str, Any], names: Iterable[str]) -> tuple[Any, ...]:
    return tuple(space[name] for name in names if isinstance(space.get(name), property))


@cache
def _is_installed(package: str) -> bool:
    try:
        found = find_spec(package)
    except ValueError:
        # It comes from no file.
        return False
    places = [str(found.origin), *(found.submodule_search_locations or ())] if found is not None else [_INSTALLED[0]]
    return any(each in place for place in places for each in _INSTALLED)


def _top(module: str) -> str:
    return module.partition(".")[0]


def _contents(function: FunctionType) -> Iterator[Any]:
    """The values that a function has from around it."""
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:
            # It is not set yet.
            yield None


def _is_plain(thing: Any) -> bool:
    cls = thing.__class__
    return cls in _ATOMS or (cls in (tuple, frozenset) and all(map(_is_plain, thing)))


def _sorted(things: Iterable[Any]) -> list[Any]:
    """An order for things that have none: the same in every process."""
    return sorted(things, key=_shown)


def _shown(thing: Any) -> str:
    """All of a plain value; of anything else as much as does not depend on the process."""
    cls = thing.__class__
    if cls is int:
        # Decimals have a largest number of digits.
        return hex(thing)
    if cls in _ATOMS:
        return repr(thing)
    if issubclass(cls, tuple | set | frozenset):
        parts = [_shown(each) for each in thing]
        return f"{cls.__name__}({', '.join(parts if issubclass(cls, tuple) else sorted(parts))})"
    if issubclass(cls, type | FunctionType):
        return str(thing.__qualname__)
    return cls.__qualname__ if cls.__repr__ is object.__repr__ else repr(thing)
