"""Finds what code uses without naming it in bytecode, and which part of a global it reads. See ``fingerprint``."""

from __future__ import annotations

import dis
import inspect
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from types import FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, Final

from actorkit.serialization.model_types import is_model

_BY_TEXT: Final = frozenset({"getattr", "hasattr", "attrgetter", "methodcaller", "format", "format_map"})
_ATTRIBUTE: Final = ("LOAD_ATTR", "LOAD_METHOD")
_CONVERTING_OPTIONS: Final = ("str_", "ser_", "serialize_", "use_enum_values", "alias_generator", "json_encoders")
_MAY_ITERATE: Final = ("GET_ITER", "PRECALL", "CALL", "LOAD_FAST_AND_CLEAR")
"""The last one begins a comprehension in Python 3.15."""
_OF_THE_DEFINITION: Final = ("__init_subclass__", "__annotate_func__")
_ABSENT: Final = object()


def words_in(text: str) -> list[str]:
    return re.findall(r"[^\W\d]\w*", text)


def _texts(code: Sequence[dis.Instruction], namespace: Mapping[str, Any]) -> Iterator[str]:
    """Yield the strings that code loads, alone or in a sequence."""
    for instruction in code:
        loaded: Any = None
        if instruction.opcode in dis.hasconst:
            loaded = instruction.argval
        elif instruction.opname == "LOAD_GLOBAL":
            loaded = namespace.get(instruction.argval)
        if type(loaded) not in (tuple, list):
            loaded = (loaded,)
        yield from (each for each in loaded if type(each) is str)


def _names(code: Sequence[dis.Instruction]) -> set[str]:
    return {each.argval for each in code if each.opcode in dis.hasname}


def quoted_names(code: Sequence[dis.Instruction], namespace: Mapping[str, Any]) -> Iterator[str]:
    """Yield the attribute names that code may have in strings, as ``"{0.total}".format`` and ``match`` do."""
    if _names(code) & _BY_TEXT or any(each.opname == "MATCH_CLASS" for each in code):
        for text in _texts(code, namespace):
            yield from words_in(text)


def looked_up(code: Sequence[dis.Instruction], namespace: Mapping[str, Any]) -> Iterator[Any]:
    """Yield what code may find at run time in the environment, in ``globals()`` or with ``getattr``."""
    names = _names(code)
    if not names & {"getenv", "environ", "globals", "getattr", "vars"}:
        return
    texts = tuple(filter(None, _texts(code, namespace)))
    if names & {"getenv", "environ"}:
        yield from ((text, os.environ[text]) for text in texts if text.isidentifier() and text in os.environ)
    if "globals" in names:
        yield from (member for member in _public(namespace) if member[0].startswith(texts))
    for function, argument in pairwise(code):
        if function.opname == argument.opname == "LOAD_GLOBAL" and function.argval in ("getattr", "vars"):
            members = getattr(namespace.get(argument.argval), "__dict__", {})
            after = code[code.index(argument) + 1 :]
            # A constant name is followed by a default or the call. An f-string goes on with a variable.
            is_constant = after[0].opname == "LOAD_CONST" and not after[1].opname.startswith("LOAD_FAST")
            if not is_constant and after[0].opname not in _ATTRIBUTE:
                yield from _public(members)


def _public(members: Mapping[str, Any]) -> list[tuple[str, Any]]:
    return [(name, members[name]) for name in sorted(members) if not name.startswith("_")]


def used_by_bases(cls: type[Any], is_own: Callable[[str], bool]) -> Iterator[Any]:
    """Yield the parts of a user's class that Python or a library uses: overrides such as ``_missing_``, and options."""
    if is_own(type(cls).__module__):
        yield type(cls)
    bases = [base for base in cls.__mro__ if not is_own(base.__module__)]
    for name, member in sorted(vars(cls).items()):
        function: Any = member
        if isinstance(member, staticmethod | classmethod):
            function = function.__func__
        is_written = isinstance(function, FunctionType) and function.__globals__.get("__name__") == cls.__module__
        if is_written and name not in _OF_THE_DEFINITION and any(name in vars(base) for base in bases):
            yield function
    if is_model(cls):
        yield from (option for option in sorted(cls.model_config.items()) if option[0].startswith(_CONVERTING_OPTIONS))
        for name, field in cls.model_fields.items():
            if field.serialization_alias:
                yield name, field.serialization_alias
            for each in field.metadata:
                if hasattr(each, "to_upper"):
                    yield name, each.to_upper, each.to_lower, each.strip_whitespace


def part_read(value: Any, after: Sequence[dis.Instruction], is_own: Callable[[str], bool]) -> tuple[Any, bool]:
    """Return the part of a global that the next instructions read, as in ``settings.vat``, and whether they iterate it.

    The other parts of a settings object often differ between nodes.
    """
    while len(after) > 1:
        first, second = after[:2]
        part = _ABSENT
        length = 1
        if first.opname in _ATTRIBUTE:
            part = _stored_attribute(value, first.argval, is_own)
        elif value.__class__ is dict and first.opname == "LOAD_CONST" and _is_subscript(second):
            part = value.get(first.argval, _ABSENT)
            length = 2
        if part is _ABSENT:
            is_view = first.opname in _ATTRIBUTE and first.argval in ("items", "keys", "values")
            return value, is_view or first.opname in _MAY_ITERATE
        value = part
        after = after[length:]
    return value, False


def _is_subscript(instruction: dis.Instruction) -> bool:
    return instruction.opname == "BINARY_SUBSCR" or (instruction.opname, instruction.argrepr) == ("BINARY_OP", "[]")


def _stored_attribute(value: Any, name: str, is_own: Callable[[str], bool]) -> Any:
    """Return an attribute whose value no code of the user's computes."""
    cls: Any = value.__class__
    if cls is ModuleType:
        if is_own(value.__name__):
            return value.__dict__.get(name, _ABSENT)
        return _ABSENT
    if cls.__module__ == "django.conf":
        return getattr(value, name, _ABSENT)
    if issubclass(cls, type) or not (cls is SimpleNamespace or is_own(cls.__module__)):
        return _ABSENT
    if isinstance(cls.__getattribute__, FunctionType):
        return _ABSENT
    declared = inspect.getattr_static(cls, name, None)
    if isinstance(declared, MemberDescriptorType):
        return getattr(value, name, _ABSENT)
    if hasattr(declared, "__get__"):
        return _ABSENT
    return getattr(value, "__dict__", {}).get(name, _ABSENT)
