"""Meaning: whether a value is still itself once its bytes have been read again, and which values are equal.

Encoding may alter a value in silence: a subclass comes back as its base, a ``defaultdict`` as a ``dict``, midnight in
Berlin as the evening before. ``find_alteration`` finds that out by comparing the value with what has come back. ``canonical``
gives equal values equal bytes: the order of a set, a field more that has its default, or the zeros at the end of a
``Decimal`` make no difference. Pure.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, partial
from itertools import chain, repeat
from operator import attrgetter
from typing import Any, Final, cast
from uuid import UUID

import msgspec
from msgspec import inspect

from actorkit.serialization.model_types import is_model, is_same_model
from actorkit.serialization.models import info_of, layout_of

__all__ = [
    "NO_DEFAULT",
    "canonical",
    "factories_of",
    "fields_of",
    "find_alteration",
    "find_shared_object",
    "is_deeper_than",
    "named_values_in",
    "values_in",
]

NO_DEFAULT: Final = object()
"""Stands for the default of a field that has none."""

_EQUAL_IS_ENOUGH: Final = frozenset({str, int, float, bool, bytes, type(None)})
"""Classes for which an equal value will do: 5 becomes 5.0, a member of an ``IntEnum`` its number."""
_SUBCLASS_IS_ENOUGH: Final = _EQUAL_IS_ENOUGH | {UUID}
"""Database drivers return their own subclass of ``UUID``."""
_OWN_CANONICAL: Final = _EQUAL_IS_ENOUGH - {float}
_ATOMS: Final = _EQUAL_IS_ENOUGH | {date, timedelta, UUID}
_FLAT: Final = inspect.IntType | inspect.FloatType | inspect.BoolType | inspect.StrType | inspect.BytesType
_RECORDS: Final = (inspect.StructType, inspect.DataclassType, inspect.NamedTupleType)
_INT_MAX: Final = 1 << 63
_SHOWN_CHARS: Final = 100

_encode: Final = msgspec.msgpack.Encoder().encode


# ------------------------------------------------------------------------------------------------ what has been altered


def find_alteration(meant: Any, kept: Any, name: str = "") -> str | None:
    """Says what of a value is not as it was in what has come back; ``None``: nothing.

    ``name`` is that of the value, for the text. Many values of one class are compared together, which makes this quick
    for large ones.
    """
    return _altered([meant], [kept], name)


def _altered(meant: Sequence[Any], kept: Sequence[Any], name: str) -> str | None:
    """Compares pairs of values, all of which are found under this name."""
    classes = {*map(type, meant)}
    others = {*map(type, kept)}
    if (classes | others <= _EQUAL_IS_ENOUGH or (classes == others and classes <= _ATOMS)) and meant == kept:
        return None
    for cls in classes:
        these, those = meant, kept
        if len(classes) > 1:
            these = [one for one in meant if type(one) is cls]
            those = [other for one, other in zip(meant, kept, strict=True) if type(one) is cls]
            if cls in _ATOMS and _altered(these, those, name) is None:
                continue
        for one, other in zip(these, those, strict=True) if len(classes) > 1 or others != classes else ():
            is_alike = one == other if type(other) in _SUBCLASS_IS_ENOUGH else is_same_model(cls, type(other))
            if type(other) is not cls and not is_alike:
                return _differs(name, one, other)
        if (why := _altered_of(cls, these, those, name)) is not None:
            return why
    return None


def _altered_of(cls: Any, meant: Sequence[Any], kept: Sequence[Any], name: str) -> str | None:
    """Compares pairs whose first are all of this class, and whose second are too or equal the first."""
    if issubclass(cls, dict):
        return _altered_elements(meant, kept, f"a key of {name}") or _altered_elements(
            [each.values() for each in meant], [each.values() for each in kept], f"{name}[...]"
        )
    if issubclass(cls, set | frozenset):
        ordered = [{each: each for each in some} for some in kept]
        matched = [[known.get(each, each) for each in some] for some, known in zip(meant, ordered, strict=True)]
        return _altered_elements(meant, matched, f"{name}[...]")
    if issubclass(cls, list | tuple):
        return _altered_elements(meant, kept, f"{name}[...]")
    if is_model(cls) and (why := _altered_beside_fields(cls, meant, kept, name)) is not None:
        return why
    if fields := fields_of(cls):
        # Where records are equal, so are their numbers and texts: those need no look of their own.
        names = _deep_fields(cls) if meant == kept else [field for field, _ in fields]
        for field in names:
            get = attrgetter(field)
            why = _altered([*map(get, meant)], [*map(get, kept)], f"{name}.{field}" if name else field)
            if why is not None:
                return why
        return None
    # Of equal decimals one may have more zeros, as prices do.
    seen: Any = _on_the_clock if issubclass(cls, datetime | time) else str if issubclass(cls, Decimal) else _itself
    for one, other in zip(meant, kept, strict=True):
        # What does not even equal itself is no number.
        if seen(one) != seen(other) and one == one:
            return _differs(name, one, other)
    return None


def _altered_beside_fields(cls: Any, meant: Sequence[Any], kept: Sequence[Any], name: str) -> str | None:
    """Compares the private attributes and the extra fields of Pydantic models."""
    for attribute in cls.__private_attributes__:
        for one, other in zip(meant, kept, strict=True):
            if getattr(one, attribute, None) != getattr(other, attribute, None):
                return (
                    f"{name or cls.__name__}.{attribute} is a private attribute, which is not stored. Make it a field, "
                    "or derive it from the fields in model_post_init"
                )
    if cls.model_config.get("extra") != "allow":
        return None
    return _altered([each.model_extra for each in meant], [each.model_extra for each in kept], f"{name}.model_extra")


def _altered_elements(meant: Sequence[Collection[Any]], kept: Sequence[Collection[Any]], name: str) -> str | None:
    if [*map(len, meant)] != [*map(len, kept)]:
        return (
            f"{name.removesuffix('[...]').removeprefix('a key of ')} would be read back with a different number of "
            "elements"
        )
    return _altered([*chain.from_iterable(meant)], [*chain.from_iterable(kept)], name)


def _on_the_clock(moment: datetime | time) -> tuple[object, ...]:
    """The reading of a clock on the wall there, and how far it is from UTC."""
    zone = moment.utcoffset()
    return moment.replace(tzinfo=None, fold=0), zone, moment.fold if zone is None else 0


def _differs(name: str, meant: Any, kept: Any) -> str:
    return (
        f"{name or 'the value'} is {repr(meant)[:_SHOWN_CHARS]}, but would be read back as "
        f"{repr(kept)[:_SHOWN_CHARS]}{_remedy(meant.__class__, kept.__class__)}"
    )


def _remedy(meant: type[Any], kept: type[Any]) -> str:
    if (meant, kept) == (tuple, list):
        return ". Declare it as tuple[...] to keep it"
    if meant is kept:
        return ""
    if issubclass(meant, kept):
        return f". A subclass is not stored, so convert the {meant.__name__} to a plain {kept.__name__}"
    if meant in _EQUAL_IS_ENOUGH or meant in (list, dict):
        return f". Give a value of the declared type, {kept.__name__}, also as a default"
    if kept in (str, int, list, dict):
        return f". Declare the type {meant.__name__} there, or give the value in its JSON form"
    return ""


def find_shared_object(value: Any) -> str | None:
    """Says what is in two places of a value and can be changed, so that it would come back as two; ``None``: nothing.

    Whoever changes it in one place has changed it in the other, and then has not any more.
    """
    known: list[tuple[str, set[int]]] = []
    left: list[tuple[str, Sequence[Any]]] = [("", [value])]
    while left:
        name, some = left.pop()
        classes: set[Any] = {*map(type, some)}
        for cls in classes - _ATOMS:
            these = [each for each in some if type(each) is cls]
            if not _is_fixed(cls):
                ids = {*map(id, these)}
                places = [place for place, others in known if not ids.isdisjoint(others)]
                if len(ids) < len(these) or places:
                    return (
                        f"{name} is the same object as {(*places, name)[0]}, but would be read back as a separate copy"
                    )
                known.append((name, ids))
            if issubclass(cls, dict):
                left.append((f"{name}[...]", [*chain.from_iterable(each.values() for each in these)]))
            elif issubclass(cls, list | tuple):
                left.append((f"{name}[...]", [*chain.from_iterable(these)]))
            else:
                names = _deep_fields(cls)
                left += [(f"{name}.{each}" if name else each, [*map(attrgetter(each), these)]) for each in names]
    return None


@cache
def _is_fixed(cls: Any) -> bool:
    """True if values of this class cannot be changed, though what is in them perhaps can."""
    return cls.__struct_config__.frozen if issubclass(cls, msgspec.Struct) else cls.__hash__ is not None


# ------------------------------------------------------------------------------------------------------ which are equal


def canonical(value: Any, defaults: Mapping[int, Any] | None = None) -> Any:
    """Plain values that are equal, and have equal bytes, for whatever equals ``value``.

    Of a moment its zone counts, since a program can tell. Fields of records that have their default are left out, so
    that a later release, which has more of them, gives the same. ``defaults`` replaces the canonical
    results of default factories, by the ``id`` of each factory.
    """
    cls: Any = value.__class__
    if cls in _OWN_CANONICAL:
        return value
    if cls is float:
        return int(value) if value.is_integer() and abs(value) < _INT_MAX else value
    if cls is Decimal:
        return _canonical_decimal(value)
    if isinstance(value, enum.Enum):
        return canonical(value.value)
    # Loops and ``map`` take one stack frame for each level of a nested value; generators would take several.
    if isinstance(value, dict):
        mapping: dict[Any, Any] = value  # pyright: ignore[reportUnknownVariableType]
        keys = [*map(_encode, map(canonical, mapping, repeat(defaults)))]
        return dict(sorted(zip(keys, [*map(canonical, mapping.values(), repeat(defaults))], strict=True)))
    if isinstance(value, set | frozenset):
        return sorted([*map(_encode, map(canonical, cast("set[Any]", value), repeat(defaults)))])
    if isinstance(value, datetime | time):
        return msgspec.to_builtins(value)
    if is_model(cls):
        return _canonical_model(value, defaults)
    if fields := fields_of(cls):
        meant: dict[str, Any] = {}
        for name, default in sorted(fields):
            each = canonical(getattr(value, name), defaults)
            usual = defaults[id(default)] if defaults and id(default) in defaults else canonical(default())
            if each is not msgspec.UNSET and each != usual:
                meant[name] = each
        # Records of a union may have equal fields, and are told by their tags.
        tag = cls.__struct_config__.tag if issubclass(cls, msgspec.Struct) else None
        return {**({} if tag is None else {"": tag}), **meant}
    if isinstance(value, list | tuple):
        return [canonical(each, defaults) for each in cast("list[Any]", value)]
    return value


def _canonical_model(model: Any, defaults: Mapping[int, Any] | None) -> dict[Any, Any]:
    """The same as for a dataclass with these fields. A discriminator always counts, as the tag of a struct does."""
    layout = layout_of(model.__class__)
    varying = _varying_defaults(model.__class__)
    meant: dict[Any, Any] = {}
    for name, default in sorted(fields_of(model.__class__)):
        value, usual = getattr(model, name), NO_DEFAULT if name in varying else default()
        if name in layout.foreign:
            if value != usual:
                meant[name] = canonical(layout.foreign[name].dump(value))
        elif (each := canonical(value, defaults)) != canonical(usual) or name in layout.constants:
            meant[name] = each
    return {**meant, **canonical(model.model_extra or {})}


@cache
def _varying_defaults(model: Any) -> frozenset[str]:
    """The fields whose default may differ between calls, such as ``date.today``. A digest must not depend on it."""
    generated = layout_of(model).generated
    return frozenset(name for name, default in fields_of(model) if name in generated and _may_vary(default()))


def _may_vary(generated: Any) -> bool:
    """Collections and records have a factory because they are mutable. A single value has one because it varies."""
    if is_model(generated.__class__):
        return bool(_varying_defaults(generated.__class__))
    return values_in(generated) is None


def _canonical_decimal(value: Decimal) -> Any:
    if not value.is_finite():
        return str(value)
    sign, digits, exponent = value.as_tuple()
    assert isinstance(exponent, int)
    shown = "".join(map(str, digits)).lstrip("0")
    kept = shown.rstrip("0")
    return [sign, kept, exponent + len(shown) - len(kept)] if kept else 0


def is_deeper_than(value: Any, levels: int) -> bool:
    """True if records and collections are nested in more than this many levels, or contain themselves."""
    level = [value]
    for _ in range(levels + 1):
        inner = [parts for parts in map(values_in, level) if parts is not None]
        if not inner:
            return False
        # By identity, so that an object in many places is followed once.
        level = [*{id(part): part for part in chain.from_iterable(inner) if type(part) not in _ATOMS}.values()]
    return True


def values_in(value: Any) -> Iterable[Any] | None:
    """The values in a record or a collection; ``None`` for anything else."""
    if isinstance(value, dict):
        mapping: dict[Any, Any] = value  # pyright: ignore[reportUnknownVariableType]
        return chain(mapping, mapping.values())
    if isinstance(value, list | tuple | set | frozenset):
        return cast("Iterable[Any]", value)
    fields = fields_of(value.__class__)
    return [getattr(value, name, None) for name, _ in fields] if fields else None


def named_values_in(value: Any) -> Iterable[tuple[str, Any]]:
    """The values that a value is made of, each under the name that it has in a program's text."""
    if isinstance(value, dict):
        mapping: dict[Any, Any] = value  # pyright: ignore[reportUnknownVariableType]
        return [(f"[{key!r}]", each) for key, each in mapping.items()]
    if isinstance(value, list | tuple | set | frozenset):
        return [(f"[{number}]", each) for number, each in enumerate(cast("Iterable[Any]", value))]
    return [(f".{name}", getattr(value, name, None)) for name, _ in fields_of(value.__class__)]


@cache
def fields_of(cls: Any) -> tuple[tuple[str, Callable[[], Any]], ...]:
    """The fields of a record (struct, dataclass, attrs, ``NamedTuple``), each with what gives its default; of anything
    else none."""
    try:
        info = info_of(cls)
    except (TypeError, NameError):
        return ()
    if not isinstance(info, _RECORDS):
        return ()
    return tuple((field.name, _default_of(field)) for field in info.fields)


@cache
def factories_of(cls: Any) -> tuple[tuple[str, Callable[[], Any]], ...]:
    """The fields of a record that have a ``default_factory``, each with it. Pydantic models are left out."""
    fields = () if is_model(cls) else fields_of(cls)
    return tuple((name, default) for name, default in fields if getattr(default, "func", None) is not _itself)


@cache
def _deep_fields(cls: Any) -> tuple[str, ...]:
    """The fields of a record that are declared as more than numbers and texts."""
    known = {name for name, _ in fields_of(cls)}
    info: Any = info_of(cls) if known else None
    return tuple(field.name for field in info.fields if not _is_flat(field.type)) if known else ()


def _is_flat(declared: inspect.Type) -> bool:
    if isinstance(declared, inspect.UnionType):
        return all(map(_is_flat, declared.types))
    return isinstance(declared, _FLAT | inspect.NoneType)


def _default_of(field: inspect.Field) -> Callable[[], Any]:
    if field.default_factory is not msgspec.NODEFAULT:
        return cast("Callable[[], Any]", field.default_factory)
    return partial(_itself, NO_DEFAULT if field.default is msgspec.NODEFAULT else field.default)


def _itself(value: Any) -> Any:
    return value
