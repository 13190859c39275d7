"""Applies the constraints and validators that msgspec would ignore, such as that of ``pydantic.PositiveInt``.

Only new values are checked. Decoding never is, so stored values stay readable. A check gets a decoded copy, which
therefore has the declared type.
"""

from __future__ import annotations

import dataclasses
import re
import warnings
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy, deepcopy
from functools import lru_cache, partial
from importlib.util import find_spec
from itertools import cycle
from typing import Annotated, Any, Final, Literal, Union

import msgspec

from actorkit.errors import DeclarationError, InvalidValue
from actorkit.serialization.metadata import BOUNDS, Node, Role, TypeGraph, constant_defaults, has_decorator, role_of
from actorkit.serialization.model_types import is_field_info, is_model
from actorkit.serialization.values import find_alteration

skips_checks: Final = ContextVar("actorkit_skips_checks", default=False)
predates_checks: Final = ContextVar[Callable[[], bool] | None]("actorkit_predates_checks", default=None)
"""While a message is handled: finds out whether it is older than its checks. Its handler may then break checks too."""

_MODULES_OF_SCALARS: Final = ("builtins", "datetime", "decimal", "uuid")


@contextmanager
def already_checked() -> Generator[None]:
    """Make calls from arguments that were accepted before, so that no validator converts them twice."""
    token = skips_checks.set(True)
    try:
        yield
    finally:
        skips_checks.reset(token)


def are_checks_in_force() -> bool:
    """Return whether a value that is made here must pass its checks."""
    is_excused = predates_checks.get()
    return not skips_checks.get() and (is_excused is None or not is_excused())


class Checks:
    """The checks of one type. Raises ``DeclarationError`` for a check that cannot be applied.

    A Pydantic dataclass checks itself in its constructor, which msgspec bypasses. With ``constructors``, only that
    validation is made up for, as JSON from outside needs.
    """

    def __init__(self, declared: Any, where: str, *, constructors: bool = False, is_parameter: bool = False) -> None:
        graph = TypeGraph(declared, where)
        self._root = graph.root
        self._validators: dict[Node, Callable[[Any], Any]] = {}
        for node in graph.nodes:
            if constructors:
                if _is_pydantic_dataclass(node.origin):
                    self._validators[node] = _constructor(node)
                continue
            validate = _validator(node)
            if validate is None:
                continue
            if not is_parameter or node.owner is not None or node.fields:
                validate = partial(_repeatably, validate, node.where)
            self._validators[node] = validate
        self._needed = set(self._validators)
        """The nodes that have a validator, or lead to one."""
        count = 0
        while count < len(self._needed):
            count = len(self._needed)
            self._needed |= {each for each in graph.nodes if self._needed & {*each.arguments, *each.fields.values()}}
        self.is_empty = not self._needed
        items = [item for node in self._validators for item in node.items if role_of(item) is Role.CHECK]
        self.may_convert = any(type(item).__module__ != "annotated_types" for item in items)
        """False if the metadata has only bounds, lengths and predicates."""

    def apply(self, value: Any, name: str) -> Any:
        """Return the value as its validators convert it. Raises ``InvalidValue``, which calls it ``name``."""
        if skips_checks.get():
            return value
        try:
            return self._checked(self._root, value, name)
        except InvalidValue:
            if are_checks_in_force():
                raise
            return value

    def accepts(self, value: Any) -> bool:
        """Return whether the value passes, and leave it unchanged."""
        try:
            self._checked(self._root, deepcopy(value), "")
        except InvalidValue:
            return False
        return True

    def _checked(self, node: Node, value: Any, path: str) -> Any:
        if node not in self._needed or value is msgspec.UNSET or is_field_info(value):
            return value
        if node.origin is Annotated:
            value = self._checked(node.arguments[0], value, path)
        elif node.origin is Union:
            value = self._member(node, value, path)
        elif node.fields and value is not None:
            value = self._record(node, value, path)
        elif node.arguments and value is not None:
            value = self._collection(node, value, path)
        if node in self._validators:
            return _run(self._validators[node], value, path.lstrip(".") or "the value")
        return value

    def _member(self, union: Node, value: Any, path: str) -> Any:
        errors: list[InvalidValue] = []
        members = [each for each in union.arguments if _has_type(value, each, exactly=True)]
        for member in members or [each for each in union.arguments if _has_type(value, each, exactly=False)]:
            try:
                return self._checked(member, value, path)
            except InvalidValue as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return value

    def _collection(self, node: Node, value: Any, path: str) -> Any:
        if issubclass(node.origin, Mapping):
            pairs: dict[Any, Any] = {}
            for key, each in value.items():
                checked = self._checked(node.arguments[0], key, f"a key of {path.lstrip('.')}")
                if checked in pairs:
                    raise InvalidValue(f"{path.lstrip('.')}: two keys are equal after their validation")
                pairs[checked] = self._checked(node.arguments[-1], each, f"{path}[{key!r:.40}]")
            return pairs
        elements: list[Any] = []
        for part, each in zip(cycle(node.arguments), value):
            elements.append(self._checked(part, each, f"{path}[{len(elements)}]"))
        return value.__class__(elements)

    def _record(self, node: Node, record: Any, path: str) -> Any:
        changes: dict[str, Any] = {}
        for name, value in _values_of(node, record).items():
            try:
                checked = self._checked(node.fields[name], value, f"{path}.{name}")
            except InvalidValue:
                # Pydantic does not check defaults, so ``limit: PositiveInt = 0`` works.
                if constant_defaults(node.origin).get(name, msgspec.UNSET) != value:
                    raise
            else:
                if checked is not value:
                    changes[name] = checked
        if not changes or is_model(node.origin):
            return record
        return _replaced(record, changes)


def checks_of(declared: Any, *, constructors: bool = False) -> Checks | None:
    """Return the checks of a type, or ``None`` if it has none."""
    if isinstance(declared, type):
        return _remembered_checks(declared, constructors)
    return _checks(declared, constructors)


def _checks(declared: Any, constructors: bool) -> Checks | None:
    checks = Checks(declared, f"{declared!r:.200}", constructors=constructors)
    if checks.is_empty:
        return None
    return checks


_remembered_checks = lru_cache(maxsize=1024)(_checks)


def broken_check(error: BaseException) -> InvalidValue | None:
    """Return the error of ``Checks.apply`` that ``error`` is or wraps. That of a ``msgspec.Meta`` has a cause."""
    for each in (error, error.__cause__):
        if isinstance(each, InvalidValue) and each.__cause__ is None:
            return each
    return None


def has_strict_part(declared: Any) -> bool:
    """Return whether the type asks for Pydantic's strict mode outside a model."""
    for node in TypeGraph(declared, "").nodes:
        if is_model(node.owner):
            continue
        if getattr(node.origin, "__pydantic_config__", {}).get("strict"):
            return True
        if any(getattr(item, "strict", None) is True for item in node.items):
            return True
    return False


def unknown_metadata(declared: Any) -> str:
    """Name metadata outside a model that has no effect, although it may be meant as a check or mask, or return ""."""
    for node in TypeGraph(declared, "its type").nodes:
        if node.origin is Annotated and not is_model(node.owner):
            for item in node.items:
                # A discriminator only selects among the declared classes.
                if role_of(item) in (Role.UNKNOWN, Role.UNSUPPORTED_CHECK) and not hasattr(item, "discriminator"):
                    return f"{item!r:.100} of {node.where}"
    return ""


def ignored_mask(declared: Any) -> str:
    """Name a part of the type whose serializer or exclusion only a Pydantic model would apply, or return ""."""
    for node in TypeGraph(declared, "its type").nodes:
        if is_model(node.owner):
            continue
        config = getattr(node.origin, "__pydantic_config__", {})
        if has_decorator(node.origin, "serializer") or config.get("json_encoders"):
            return f"the dataclass {node.origin.__name__}"
        if node.origin is Annotated and any(_is_mask(node, item) for item in node.items):
            return node.where
    return ""


def _is_mask(node: Node, item: Any) -> bool:
    role = role_of(item)
    if role is Role.CHECK and getattr(item, "__module__", "") != "pydantic.functional_validators":
        # A custom schema can have a serializer beside its validator.
        return "'serialization':" in repr(_adapter(node, [item]).core_schema)
    return role is Role.MASK


# ----------------------------------------------------------------------------------------------------------- validators


def _is_pydantic_dataclass(cls: Any) -> bool:
    return hasattr(cls, "__dataclass_fields__") and "__pydantic_validator__" in vars(cls)


def _is_validated_whole(cls: Any) -> bool:
    return hasattr(cls, "__pydantic_config__") or has_decorator(cls, "validator")


def _validator(node: Node) -> Callable[[Any], Any] | None:
    """Return the function for the checks of this node that neither msgspec nor a constructor applies."""
    if node.fields and _is_validated_whole(node.origin) and not _is_pydantic_dataclass(node.origin):
        return _constructor(node)
    if node.origin is not Annotated:
        return None
    if is_model(node.owner):
        items = [check for item in node.items if isinstance(item, msgspec.Meta) for check in _translated(item)]
    else:
        items = [item for item in node.items if _is_check(item, node.where)]
    if not items or _is_validated_whole(node.owner):
        return None
    validate: Callable[[Any], Any] = _adapter(node, items).validate_python
    return validate


def _is_check(item: Any, where: str) -> bool:
    role = role_of(item)
    remedy = "Declare a check with msgspec.Meta or pydantic.AfterValidator, and a description as a string."
    if role is Role.UNSUPPORTED_CHECK:
        raise DeclarationError(f"actorkit cannot apply the metadata {item!r:.100} of {where}. {remedy}")
    if role is Role.UNKNOWN:
        warnings.warn(f"The metadata {item!r:.100} of {where} is unknown, and has no effect. {remedy}", stacklevel=1)
    return role is Role.CHECK


def _translated(meta: msgspec.Meta) -> list[Any]:
    """Return msgspec's constraints in Pydantic's terms, because a model ignores them."""
    import pydantic

    def check_zone(value: Any) -> Any:
        if value is not None and (value.tzinfo is not None) != meta.tz:
            raise ValueError(f"the time zone does not match tz={meta.tz}")
        return value

    bounds = {name: getattr(meta, name) for name in BOUNDS if getattr(meta, name) is not None}
    if meta.pattern is not None:
        bounds["pattern"] = re.compile(meta.pattern)
    items: list[Any] = list(pydantic.Field(**bounds).metadata)
    if meta.tz is not None:
        items.append(pydantic.AfterValidator(check_zone))
    return items


def _adapter(node: Node, items: list[Any]) -> Any:
    annotated: Any = Annotated
    return _adapter_of(annotated[_outline(node), *items], node.where)


def _adapter_of(declared: Any, where: str) -> Any:
    if find_spec("pydantic") is None:
        raise DeclarationError(f"The checks of {where} need Pydantic. Install it, or declare them with msgspec.Meta.")
    import pydantic

    try:
        return pydantic.TypeAdapter[Any](declared)
    except Exception as error:
        raise DeclarationError(
            f"The checks of {where} cannot be applied. Declare them in a BaseModel. Pydantic reports: {error}"
        ) from error


def _outline(node: Node) -> Any:
    """Return as much of a type as a constraint needs. Pydantic must not enter its parts, which have their own nodes."""
    union: Any = Union
    if node.origin is Annotated:
        return _outline(node.arguments[0])
    if node.origin is Union:
        return union[tuple(_outline(each) for each in node.arguments if each.origin is not msgspec.UnsetType)]
    if isinstance(node.origin, type) and node.origin.__module__ in _MODULES_OF_SCALARS and node.origin is not bytearray:
        return node.origin
    return Any


def _constructor(node: Node) -> Callable[[Any], Any]:
    adapter = _adapter_of(node.origin, node.origin.__qualname__)
    defaults = constant_defaults(node.origin)
    fields: dict[str, dataclasses.Field[Any]] = getattr(node.origin, "__dataclass_fields__", {})
    derived = {name for name, field in fields.items() if not field.init}

    def construct(record: Any) -> Any:
        values = _values_of(node, record)
        given = {name: each for name, each in values.items() if name not in derived and not is_field_info(each)}
        # The record does not show which fields were omitted, and a validator need not expect the default.
        given = {name: each for name, each in given.items() if each is not defaults.get(name, msgspec.UNSET)}
        return adapter.validate_python(given, strict=False, by_alias=False, by_name=True)

    return construct


def _repeatably(validate: Callable[[Any], Any], where: str, value: Any) -> Any:
    """Validate a value that may be passed on, as from an argument to an event, and then be validated again."""
    once = validate(deepcopy(value))
    if once != value and find_alteration(once, validate(deepcopy(once))) is not None:
        raise DeclarationError(
            f"A validator of {where} changes its own result, and would run each time that the value is passed on. "
            "Declare it on a parameter or in a BaseModel, where it runs once."
        )
    return once


def _run(validate: Callable[[Any], Any], value: Any, path: str) -> Any:
    import pydantic

    try:
        return validate(value)
    except pydantic.ValidationError as error:
        # The error's own text quotes the value, which may be a secret.
        first = error.errors()[0]
        raise InvalidValue(f"{'.'.join([path, *map(str, first['loc'])])}: {first['msg']}") from None
    except DeclarationError:
        raise
    except TypeError as error:  # Callers would take it for invalid input.
        raise DeclarationError(f"A check of {path} has failed: {error}") from error


# --------------------------------------------------------------------------------------------------------------- values


def _has_type(value: Any, node: Node, *, exactly: bool) -> bool:
    cls = node.origin
    if cls is Annotated or cls is Union:
        return any(_has_type(value, each, exactly=exactly) for each in node.arguments)
    if cls is Literal:
        return value in node.items
    if cls is Any or not isinstance(cls, type):
        return True
    if issubclass(cls, dict):  # A TypedDict has no instances.
        return isinstance(value, dict)
    return type(value) is cls or (not exactly and isinstance(value, cls))


def _values_of(node: Node, record: Any) -> dict[str, Any]:
    if issubclass(node.origin, dict):
        return {name: record[name] for name in node.fields if name in record}
    return {name: getattr(record, name) for name in node.fields if hasattr(record, name)}


def _replaced(record: Any, changes: dict[str, Any]) -> Any:
    cls = record.__class__
    if issubclass(cls, dict):
        return record | changes
    if issubclass(cls, tuple):
        return record._replace(**changes)
    changed = copy(record)
    for name, value in changes.items():
        if issubclass(cls, msgspec.Struct):
            msgspec.structs.force_setattr(changed, name, value)
        else:
            object.__setattr__(changed, name, value)
    return changed
