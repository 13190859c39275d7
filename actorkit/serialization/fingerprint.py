"""A hash of the code that builds an entity's state from its events. It decides whether a snapshot is valid.

A snapshot is the result of the code that ran when it was taken. If an ``@applies`` method is corrected later, the
snapshot still has the old error. So a snapshot carries a hash, the *fingerprint*, of everything that determines the
state: the ``@applies`` methods, the fields of the state and the events, the upcasters, and the functions, classes and
constants that these use in the user's own modules. Unrelated code, comments, docstrings, line numbers and the code of
other packages do not affect the fingerprint.

This code is found by a walk that follows the names in bytecode. The object behind an attribute access is not known, so
the walk includes every member of that name in the classes and modules that it has visited. Including too much only
costs a slower recovery, and including too little is unlikely. The walk's only side effect is to import modules that the
user's code would import.

``ViewWalk`` extends the walk to a ``@published`` method. It decides whether two nodes share a view's values.
"""

from __future__ import annotations

import copyreg
import dis
import inspect
import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from decimal import Context
from enum import Enum
from functools import cache
from hashlib import blake2b
from importlib import import_module
from importlib.util import find_spec, resolve_name
from operator import attrgetter, methodcaller
from types import CodeType, FunctionType, MappingProxyType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final, get_args
from weakref import WeakKeyDictionary

import msgspec

from actorkit.serialization.implicit_uses import looked_up, part_read, quoted_names, used_by_bases, words_in
from actorkit.serialization.model_types import Choice, is_model
from actorkit.serialization.models import described, info_of
from actorkit.serialization.schemas import Added
from actorkit.serialization.values import fields_of

_ATOMS: Final = frozenset({str, bytes, bool, int, float, complex, type(None), type(Ellipsis)})
_OBJECTS_MAX: Final = 100_000
"""Beyond this many objects, a fingerprint skips instances. A single one can refer to much of the program."""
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
_HOLDS_CODE: Final = (list, tuple, dict, ModuleType, property, classmethod, msgspec.inspect.Type, msgspec.inspect.Field)
_GETTERS: Final[frozenset[Any]] = frozenset({attrgetter, methodcaller})
_PYDANTIC_HOOKS: Final = (
    "validators",
    "root_validators",
    "field_validators",
    "model_validators",
    "field_serializers",
    "model_serializers",
    "computed_fields",
)


@cache
def fingerprint(state: type[Any]) -> bytes:
    """Return a hash of the code that builds this ``State`` subclass from events. It is the same in every process.

    The first call for a class takes some milliseconds. Do not call this when the class is declared, because its module
    may define helper functions further down.
    """
    return CodeWalk(state).digest()


def used_by(state: type[Any]) -> tuple[list[Any], set[str]] | None:
    """Return the objects and the attribute names that ``fingerprint`` covers, or ``None`` if there are too many."""
    return CodeWalk(state).used()


class CodeWalk:
    """Hashes a state class and, breadth-first, the functions, classes and constants that its code refers to."""

    def __init__(self, state: type[Any]) -> None:
        self._state: Any = state
        self._hash = blake2b(digest_size=16)
        self._numbers: dict[int, int] = {}
        self._numbered: list[Any] = []
        """References that keep the visited objects alive, so that Python does not reuse their ``id()``."""
        self._queue: deque[Any] = deque()
        self._namespaces: list[Mapping[str, Any]] = []
        """The members of each class and module that has been visited."""
        self._names: dict[str, None] = {}
        """The attribute names that the visited code reads."""
        self._assigned: dict[str, None] = {}
        """The attribute names that the visited code assigns to. An assignment runs code if the name is a property."""
        self._named: list[Any] = []
        """The user's classes and functions that have been visited."""
        self._quoted: dict[str, None] = {}
        """The attribute names that the visited code has in strings."""
        self._implicit: list[Any] = []
        """Objects that the visited code uses without naming them."""
        self._added: set[tuple[int, str]] = set()
        self.has_skipped = False
        self._visit(state)
        for event, apply in sorted(state.appliers.items(), key=lambda item: item[0].event_name):
            self._feed(event.event_name, event.event_version)
            self._visit(apply, event, event.event_upcasters)

    def digest(self) -> bytes:
        while self._queue:
            self._drain()
            # These come last, and only if there are any, so that other states keep the snapshots of release 0.4.0.
            for obj in [*self._implicit, *self._reflected()]:
                if id(obj) not in self._numbers:
                    self._visit(obj)
            self._implicit.clear()
        return self._hash.digest()

    def _drain(self) -> None:
        while self._queue:
            obj = self._queue.popleft()
            try:
                if len(self._numbered) < _OBJECTS_MAX or callable(obj) or isinstance(obj, _HOLDS_CODE):
                    self._describe(obj)
            except Exception:  # noqa: BLE001 - a lock, a proxy, an import that fails: the object is skipped
                self._feed("and so on")
                self.has_skipped = True

    def _reflected(self) -> Iterator[Any]:
        """Yield, once, the members that strings name, and the names and subclasses that the code asks for."""
        found: dict[tuple[int, str], Any] = {}
        for name in self._quoted:
            for namespace in self._namespaces:
                if name in namespace and name not in self._names:
                    found[id(namespace), name] = namespace[name]
        for each in self._named:
            if "__name__" in self._names or "__qualname__" in self._names:
                found[id(each), "__name__"] = each.__name__
            if "__subclasses__" in self._names and isinstance(each, type):
                found[id(each), "__subclasses__"] = tuple(_sorted(type.__subclasses__(each)))
        for key, member in found.items():
            if key not in self._added and type(member) is not MemberDescriptorType:
                self._added.add(key)
                yield member

    def used(self) -> tuple[list[Any], set[str]] | None:
        self.digest()
        if len(self._numbered) >= _OBJECTS_MAX:
            return None
        return self._numbered, set(self._names)

    # ---------------------------------------------------------------------------------------------------------- hashing

    def _feed(self, *values: object) -> None:
        self._hash.update(ascii(values).encode())

    def _visit(self, *objects: Any) -> None:
        """Hash literals by value. Give any other object a serial number, hash that, and queue the object once."""
        self._feed(len(objects))
        for obj in objects:
            if _is_plain(obj):
                self._feed(_stable_text(obj))
            else:
                if id(obj) not in self._numbers:
                    self._numbers[id(obj)] = len(self._numbers)
                    self._numbered.append(obj)
                    self._queue.append(obj)
                self._feed(self._numbers[id(obj)])

    # ---------------------------------------------------------------------------------------------------------- objects

    def _describe(self, obj: Any) -> None:
        cls = obj.__class__
        if cls is FunctionType:
            self._function(obj)
        elif issubclass(cls, type):
            self._class(obj)
        elif issubclass(cls, ModuleType):
            if self._is_own(obj.__name__):
                self._add_namespace(obj.__dict__)
            else:
                self._feed(obj.__name__)
        elif issubclass(cls, msgspec.inspect.Type | msgspec.inspect.Field):
            self._declared(obj)
        elif issubclass(cls, property):
            self._visit(obj.fget, obj.fset)
        elif cls is MethodType:
            self._visit(obj.__func__, obj.__self__)
        elif issubclass(cls, dict | MappingProxyType):
            # Sort the keys: their order may come from a set, and differ between processes.
            missing = getattr(obj, "default_factory", None)
            self._visit(cls, missing, *(part for key in _sorted(obj) for part in (key, obj[key])))
        elif issubclass(cls, set | frozenset):
            self._visit(cls, *_sorted(obj))
        elif issubclass(cls, list | tuple):
            self._visit(cls, *obj)
        else:
            self._instance(obj)

    def _function(self, function: FunctionType) -> None:
        """Hash a function. For a wrapper from another package, hash only its name and the functions that it wraps."""
        code, namespace = function.__code__, function.__globals__
        cells = list(_closure_values(function))
        if self._is_own(str(namespace.get("__name__"))):
            self._named.append(function)
            self._code(code, namespace)
            self._visit(function.__defaults__, function.__kwdefaults__, *cells)
        else:
            self._feed(str(namespace.get("__name__")).partition(".")[0], code.co_qualname)
            self._visit(*(each for each in cells if isinstance(each, FunctionType)))
        attributes = vars(function)
        self._visit(*(attributes[name] for name in sorted(attributes)))

    def _class(self, cls: type[Any]) -> None:
        self._feed("class")
        if not self._is_own(cls.__module__):
            self._feed(_top(cls.__module__), cls.__qualname__)
            return
        self._visit(*cls.__bases__)
        self._named.append(cls)
        self._implicit += used_by_bases(cls, self._is_own)
        members = vars(cls)
        for name in sorted(members):
            # Python calls special methods implicitly, so no code names them.
            if name[:2] == name[-2:] == "__" and name not in _NO_BEHAVIOUR and isinstance(members[name], FunctionType):
                self._feed(name)
                self._visit(members[name])
        for hook in (*_text_methods(cls), *_pydantic_hooks(cls)):
            self._visit(hook)
        self._add_namespace(members)
        if issubclass(cls, Enum):
            self._visit(*((name, member.value) for name, member in cls.__members__.items()))
        else:
            if is_model(cls):
                self._visit(members.get("model_post_init"))
            declared = info_of(cls)
            self._visit(*(getattr(declared, name) for name in declared.__struct_fields__ if name != "cls"))

    def _declared(self, declared: msgspec.inspect.Type | msgspec.inspect.Field) -> None:
        """Hash the declared type of a field, and queue the classes that it refers to for hashing."""
        if isinstance(declared, msgspec.inspect.CustomType) and issubclass(declared.cls, Choice):
            declared = described(declared)
        self._feed(type(declared).__name__)
        cls = getattr(declared, "cls", None)
        self._visit(*((cls,) if cls is not None else (getattr(declared, name) for name in declared.__struct_fields__)))

    def _instance(self, obj: Any) -> None:
        """Hash an instance by the values that ``pickle`` would save. For a third-party object, hash only its class."""
        cls = obj.__class__
        self._visit(cls)
        if obj.__class__ in _GETTERS:
            self._quoted |= dict.fromkeys(words_in(repr(obj)))
        is_own = self._is_own(cls.__module__)
        if not is_own and _top(cls.__module__) not in sys.stdlib_module_names:
            return
        if (wrapped := getattr(obj, "__wrapped__", None)) is not None:
            self._visit(wrapped)
            return
        has_value = issubclass(cls, str | bytes | int | float | Enum) or fields_of(cls)
        if is_own and hasattr(obj, "__dict__") and not has_value:
            # Cover only the attributes that the code reads. A settings object has many that differ between nodes.
            self._add_namespace(obj.__dict__)
            return
        reduce = copyreg.dispatch_table.get(cls)
        parts: Any = obj.__reduce_ex__(2) if reduce is None else reduce(obj)
        self._visit(
            *((parts,) if isinstance(parts, str) else (*parts[:3], *(tuple(each) for each in parts[3:5] if each)))
        )

    # ----------------------------------------------------------------------------------------------------------- code

    def _code(self, code: CodeType, namespace: Mapping[str, Any]) -> None:
        parameters = code.co_argcount + code.co_kwonlyargcount
        self._feed(code.co_argcount, code.co_posonlyargcount, code.co_varnames[:parameters], code.co_flags & _FLAGS)
        self._feed(code.co_exceptiontable)
        before: tuple[Any, Any] = (None, None)
        instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
        for index, instruction in enumerate(instructions):
            self._feed(instruction.opname)
            if isinstance(instruction.argval, CodeType):
                self._code(instruction.argval, namespace)
            elif instruction.opcode in dis.hasconst:
                # In Python 3.11, ``argval`` lacks the names of a call's keyword arguments.
                self._visit(code.co_consts[instruction.arg or 0])
            elif instruction.opcode not in dis.hasname:
                self._feed(instruction.arg)
            elif instruction.opname == "STORE_ATTR":
                self._feed(instruction.argval)
                self._assigned[instruction.argval] = None
                self._visit(*(_properties(namespace, (instruction.argval,)) for namespace in self._namespaces))
            elif instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and instruction.argval in namespace:
                self._global(namespace[instruction.argval], instructions[index + 1 :])
            elif instruction.opname == "IMPORT_NAME":
                self._import(instruction.argval, before[0], namespace)
            else:
                self._follow(instruction.argval)
            before = before[1], instruction.argval
        self._quoted |= dict.fromkeys(quoted_names(instructions, namespace))
        self._implicit += looked_up(instructions, namespace)

    def _global(self, value: Any, after: Sequence[dis.Instruction]) -> None:
        self._visit(value)

    def _import(self, name: str, level: Any, namespace: Mapping[str, Any]) -> None:
        """Follow an import inside a function. The module may not have been loaded yet."""
        self._feed(name)
        name = resolve_name("." * (level or 0) + name, namespace.get("__package__"))
        if self._is_own(name):
            self._visit(import_module(name))

    def _follow(self, name: str) -> None:
        """Visit every member with this name in the classes and modules that have been visited."""
        self._feed(name)
        if name not in self._names:
            self._names[name] = None
            self._visit(*(namespace[name] for namespace in self._namespaces if name in namespace))
            if name == "getattr":
                # ``getattr`` computes names at run time. They are most likely those of the state's own methods.
                for each in self._computable_names():
                    if not each.startswith("__"):
                        self._follow(each)

    def _computable_names(self) -> list[str]:
        return dir(self._state)

    def _add_namespace(self, namespace: Mapping[str, Any]) -> None:
        """Add the members of a class, module or object, and visit those whose names the code has already used."""
        self._namespaces.append(namespace)
        self._visit(
            *(namespace[name] for name in self._names if name in namespace), _properties(namespace, self._assigned)
        )

    def _is_own(self, module: str) -> bool:
        return is_own_module(module, self._state)


class ViewWalk(CodeWalk):
    """Also hashes a published method, its value's type, and the versions of the packages that the code uses."""

    def __init__(self, state: type[Any], entity: type[Any], method: Callable[..., Any], value_type: Any) -> None:
        super().__init__(state)
        self._entity: Any = entity
        self._packages: set[str] = set()
        self._secrets: list[Any] = []
        # The entity's class is not hashed, so that a subclass or a new command leaves the view as it is.
        self._members: dict[str, list[Any]] = {}
        for cls in entity.__mro__:
            if self._is_own(cls.__module__):
                for name, member in vars(cls).items():
                    self._members.setdefault(name, []).append(member)
        self._add_namespace(self._members)
        self._visit(method, described(info_of(value_type)))
        self._visit(self._members.get("__init__"), self._members.get("__getattr__"))
        self._walk_view_before_appliers()
        if entity.entity_type.keeps_state:
            record = entity.entity_type.record
            self._feed(record.event_version)
            self._visit(record.event_upcasters)

    def _walk_view_before_appliers(self) -> None:
        """An ``@applies`` method cannot call a command, but often reads a field that has the name of one."""
        appliers = set(map(id, self._state.appliers.values()))
        later = [each for each in self._queue if id(each) in appliers]
        self._queue = deque(each for each in self._queue if id(each) not in appliers)
        super().digest()
        for name in self._entity.entity_type.functions:
            self._members.pop(name, None)
        self._queue += later

    def digest(self) -> bytes:
        super().digest()
        if "get_secret_value" in self._names:
            self._visit(*(secret.get_secret_value() for secret in self._secrets))
            super().digest()
        for package in sorted(self._packages - _IS_NEVER_OWN):
            self._feed(package, _versions_of(package))
        return self._hash.digest()

    @property
    def quoted(self) -> set[str]:
        """The attribute names that the visited code has in strings."""
        return set(self._quoted)

    def is_own(self, module: str) -> bool:
        """Return whether the walk follows the code of this module."""
        return is_own_module(module, self._state) or is_own_module(module, self._entity)

    def _class(self, cls: type[Any]) -> None:
        super()._class(cls)
        if cls is not self._state and cls not in self._state.appliers:
            # A model is encoded with the name of its class, and a generated ``repr`` has it too.
            self._feed(cls.__name__)

    def _global(self, value: Any, after: Sequence[dis.Instruction]) -> None:
        part, is_iterated = part_read(value, after, self._is_own)
        self._visit(part)
        if is_iterated and part.__class__ is dict:
            self._feed(*map(_stable_text, part))

    def _instance(self, obj: Any) -> None:
        # These change with use, or differ between the processes of one release.
        if obj is os.environ or issubclass(obj.__class__, logging.Logger | WeakKeyDictionary):
            return
        if isinstance(obj, Context):
            self._feed(obj.prec, obj.rounding)
            return
        super()._instance(obj)
        if obj.__class__ is Added:
            self._visit(obj.make)
            if isinstance(obj.make, FunctionType):
                self._visit(*_closure_values(obj.make))
        elif _top(obj.__class__.__module__) == "actorkit":
            # A published method may call another one, which its decorator has wrapped.
            self._visit(getattr(obj, "function", None))
        elif _top(obj.__class__.__module__) not in _IS_NEVER_OWN and not self._is_own(obj.__class__.__module__):
            self._feed(_text_of_value(obj))
            # The text of a secret is masked.
            if _top(obj.__class__.__module__) == "pydantic" and hasattr(obj, "get_secret_value"):
                self._secrets.append(obj)

    def _computable_names(self) -> list[str]:
        return [*super()._computable_names(), *sorted(self._members)]

    def _is_own(self, module: str) -> bool:
        if self.is_own(module):
            return True
        self._packages.add(_top(module))
        return False


def _text_of_value(obj: Any) -> str:
    """Describe a third-party object that is an immutable value, such as a URL."""
    cls = obj.__class__
    if cls.__eq__ is object.__eq__ or cls.__hash__ is None:
        return ""
    text = repr(obj)
    # An address, or the order of a set, differs between processes.
    if "0x" in text or "{" in text:
        return ""
    return text


def _text_methods(cls: type[Any]) -> Iterator[FunctionType]:
    """Yield the ``__str__`` and ``__repr__`` that the class's author wrote. Generated ones follow from the fields."""
    for name in ("__str__", "__repr__"):
        method = vars(cls).get(name)
        if isinstance(method, FunctionType) and method.__globals__.get("__name__") == cls.__module__:
            yield method


def _pydantic_hooks(cls: type[Any]) -> Iterator[Any]:
    """Yield the validators and serializers of a model. Pydantic calls them, so no code names them."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is None:
        return
    for kind in _PYDANTIC_HOOKS:
        for decorator in getattr(decorators, kind, {}).values():
            yield decorator.func, getattr(decorator.info, "fields", ())
    for field in getattr(cls, "model_fields", {}).values():
        parts = [*field.metadata, field.annotation]
        while parts:
            part = parts.pop()
            parts += get_args(part)
            if not isinstance(part, type) and hasattr(part, "func"):
                yield part.func


@cache
def _versions_of(package: str) -> tuple[str, ...]:
    """Return the versions of the distributions that provide an installed package."""
    from importlib import metadata  # It is slow to import, and most views use no other package.

    if package not in sys.modules and find_spec(package) is None:
        # Generated code, as that of a named tuple, claims a module that does not exist.
        return ()
    try:
        return (metadata.version(package),)
    except metadata.PackageNotFoundError:
        return tuple(sorted(map(metadata.version, metadata.packages_distributions().get(package, ()))))


@cache
def is_own_module(module: str, state: Any) -> bool:
    """Return whether a module is the user's own: it is in the state's package, or is not an installed package."""
    top = _top(module)
    return top == _top(state.__module__) or (top not in _IS_NEVER_OWN and not _is_installed(top))


def _properties(namespace: Mapping[str, Any], names: Iterable[str]) -> tuple[Any, ...]:
    return tuple(namespace[name] for name in names if isinstance(namespace.get(name), property))


@cache
def _is_installed(package: str) -> bool:
    try:
        found = find_spec(package)
    except ValueError:
        # The module was not loaded from a file.
        return False
    places = [str(found.origin), *(found.submodule_search_locations or ())] if found is not None else [_INSTALLED[0]]
    return any(each in place for place in places for each in _INSTALLED)


def _top(module: str) -> str:
    return module.partition(".")[0]


def _closure_values(function: FunctionType) -> Iterator[Any]:
    """Yield the values of a function's closure variables."""
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:
            # The variable has not been assigned yet.
            yield None


def _is_plain(obj: Any) -> bool:
    cls = obj.__class__
    return cls in _ATOMS or (cls in (tuple, frozenset) and all(map(_is_plain, obj)))


def _sorted(objects: Iterable[Any]) -> list[Any]:
    """Sort objects of any types into an order that is the same in every process."""
    return sorted(objects, key=_stable_text)


def _stable_text(obj: Any) -> str:
    """Return a text for an object that is the same in every process. Only literals are described completely."""
    cls = obj.__class__
    if cls is int:
        # Python limits the number of digits in a conversion to decimal.
        return hex(obj)
    if cls in _ATOMS:
        return repr(obj)
    if issubclass(cls, tuple | set | frozenset):
        parts = [_stable_text(each) for each in obj]
        return f"{cls.__name__}({', '.join(parts if issubclass(cls, tuple) else sorted(parts))})"
    if issubclass(cls, type | FunctionType):
        return str(obj.__qualname__)
    return cls.__qualname__ if cls.__repr__ is object.__repr__ else repr(obj)
