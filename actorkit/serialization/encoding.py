"""Encoding: how values of a declared type are stored and travel. They come back as they were, or are refused.

A type that has no such form is refused when a class declares it. A value that would not come back as it is (see
``meaning``) is refused when it is given, before anything is done with it. Most values are plain: immutable, and surely
themselves in MessagePack. They are recognised by their classes, and cost nothing more.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from typing import Any, Final, get_origin
from uuid import UUID

import msgspec
from msgspec import inspect

from actorkit.errors import DeclarationError, ValueTooLarge
from actorkit.serialization.model_types import Foreign, is_model, storable
from actorkit.serialization.models import dumped, layout_of, loaded, parts_of_type, validated
from actorkit.serialization.values import fields_of, find_alteration, is_deeper_than, named_values_in, values_in

__all__ = [
    "CONTENT_MAX_BYTES",
    "DEPTH_MAX",
    "UNDECODABLE",
    "Encoding",
    "are_plain",
    "check_size",
    "encoder_of",
    "plain_fields",
    "read_json",
]

CONTENT_MAX_BYTES: Final = 1_000_000
"""The most that an event, the arguments of a call, its reply or its refusal take, wherever their entity lives. With
what stands around them they fit into one record of a journal, and into one message between nodes."""
DEPTH_MAX: Final = 200
"""The most levels of records and collections in a new value, so that Python's stack of 1,000 frames suffices for it.
Decoding has no such limit: deeper values that an earlier release stored stay readable."""
UNDECODABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Errors of decoding bytes that are no value of the declared type: text that is no UTF-8 and values that are nested too
deep have exceptions of their own."""
_UNFIT: Final = (*UNDECODABLE, TypeError, ValueError, OverflowError)

_PLAIN: Final[dict[type[inspect.Type], type[Any]]] = {
    inspect.NoneType: type(None),
    inspect.BoolType: bool,
    inspect.IntType: int,
    inspect.FloatType: float,
    inspect.StrType: str,
    inspect.BytesType: bytes,
    inspect.DateTimeType: datetime,
    inspect.DateType: date,
    inspect.TimeType: time,
    inspect.TimeDeltaType: timedelta,
    inspect.DecimalType: Decimal,
    inspect.UUIDType: UUID,
}
_EXACT: Final = (inspect.NoneType, inspect.BoolType, inspect.IntType, inspect.StrType, inspect.BytesType)
"""Types for which an equal value is as good as the original."""
_FIXED: Final = (
    *(inspect.EnumType, inspect.LiteralType, inspect.UnionType, inspect.Metadata),
    *(inspect.TupleType, inspect.VarTupleType, inspect.FrozenSetType),
)
_IMMUTABLE: Final = frozenset(_PLAIN.values())
_SMALL_MAX: Final = 10_000
"""Characters or bytes of a value that is not measured."""
_INT_MIN, _INT_MAX = -(1 << 63), (1 << 63) - 1

_FIELD: Final[type[Any]] = type(msgspec.field(default=0))

_encode: Final = msgspec.msgpack.Encoder(enc_hook=dumped).encode


class Encoding:
    """The encoding of one declared type.

    Raises ``DeclarationError`` where the type has none, which begins with ``refusal``.
    """

    def __init__(self, declared: Any, refusal: str) -> None:
        try:
            declared = storable(declared)
            self.decode: Callable[[bytes], Any] = msgspec.msgpack.Decoder(declared, dec_hook=loaded).decode
            """Raises one of ``UNDECODABLE`` where the bytes are no value of the type."""
            parts = list(_parts_of_type(declared))
        except (TypeError, NameError, DeclarationError) as error:
            raise DeclarationError(f"{refusal}: {error}") from error
        for part in parts:
            if isinstance(part, inspect.CustomType) and not issubclass(get_origin(part.cls) or part.cls, Foreign):
                raise DeclarationError(f"{refusal}: {_no_form(part.cls)}")
            if isinstance(part, inspect.StructType | inspect.DataclassType):
                _refuse_shared_defaults(part.cls)
        self.encode: Callable[[Any], bytes] = _encoder_for(parts)
        """Raises ``TypeError``, ``ValueError`` or ``OverflowError`` for what has no form; it does not look any closer,
        so it is for what ``keep`` has given."""
        self.has_records = any(isinstance(part, inspect.StructType | inspect.DataclassType) for part in parts[1:])
        """True if there are records within the type."""
        self.depends_on_schema = any(map(_is_coded, parts))
        """True if some of its bytes mean something only by the declaration: another release could take them for
        something else."""
        self._may_be_deep = any(map(_has_no_fixed_depth, parts))
        self._exact = _classes_kept_exactly(parts[0])
        self._atoms = self._exact & _IMMUTABLE
        """The exact classes that are no records: their values need no decoding to be kept."""
        self.is_value = all(map(_is_immutable, parts))
        """True if values are immutable throughout, so that both sides may hold the same object."""
        self.is_plain = _test_for_plain(parts[0], is_value=self.is_value)
        """True only of values that are immutable and surely come back as they are."""

    def keep(self, value: Any, name: str = "") -> tuple[bytes, Any]:
        """The same as ``store``, but without the bytes of a plain value, which is itself.

        It is for replies of queries, which show what is stored already: they may be as deep as the stack allows.
        """
        return (b"", value) if self.is_plain(value) else self.store(value, name, limit_depth=False)

    def store(self, value: Any, name: str = "", *, limit_depth: bool = True) -> tuple[bytes, Any]:
        """Returns a value's bytes, and the value as read from them: equal, sharing nothing that can change.

        Raises ``TypeError`` where that is not possible, which says what is to blame; ``name`` is that of the value.
        If it is beyond a limit, the error is a ``ValueTooLarge``.
        """
        try:
            data = self.encode(value)
            if len(data) > DEPTH_MAX:  # each level takes a byte at least
                check_size(name or "the value", data)
                if self._may_be_deep and limit_depth and is_deeper_than(value, DEPTH_MAX):
                    raise _too_deep(name)
            kept = value if type(value) in self._atoms else self.decode(data)
        except ValueTooLarge:
            raise
        except _UNFIT as error:
            if isinstance(error, RecursionError) or is_deeper_than(value, DEPTH_MAX):
                raise _too_deep(name) from None
            raise TypeError(_blamed(value, name, error)) from error
        # A text may have been given as a date, a number as an enum's member: the codec takes them, and they differ.
        if kept is not value and not (type(value) in self._exact and value == kept) and not self.is_plain(value):
            try:
                why = find_alteration(value, kept, name)
            except RecursionError:
                raise _too_deep(name) from None
            if why is not None:
                raise TypeError(why)
        return data, kept


def check_size(name: str, data: bytes, limit: int = CONTENT_MAX_BYTES) -> None:
    """Raises ``ValueTooLarge`` where a value is too large to be stored, or to be sent to other nodes."""
    if len(data) > limit:
        raise ValueTooLarge(
            f"Cannot store or send {name}, which is too large: {len(data)} bytes as MessagePack, and the limit is "
            f"{limit}. Store large data elsewhere and pass a reference to it."
        )


def read_json(text: str | msgspec.Raw, declared: Any) -> Any:
    """Reads and validates JSON that another program wrote, where numbers may be text and datetimes may be seconds."""
    value = msgspec.json.decode(text, type=declared, strict=False, dec_hook=validated)
    # msgspec leaves an omitted field of a dataclass to the class, and then does not store it. But defaults may change.
    left = [value]
    while left:
        part = left.pop()
        if dataclasses.is_dataclass(part) and not isinstance(part, type):
            for field in dataclasses.fields(part):
                if field.default is not dataclasses.MISSING:
                    object.__setattr__(part, field.name, getattr(part, field.name))
        left += values_in(part) or ()
    return value


def _too_deep(name: str) -> ValueTooLarge:
    return ValueTooLarge(
        f"{name or 'The value'} is nested too deeply, or contains itself. The limit is {DEPTH_MAX} levels of records "
        "and collections. Flatten it, for example into a dict of nodes that refer to each other by id."
    )


@cache
def encoder_of(declared: Any) -> Callable[[Any], bytes]:
    """The same as ``Encoding.encode``, for a type that is known to have an encoding."""
    return _encoder_for(_parts_of_type(declared))


def _encoder_for(parts: Iterable[inspect.Type]) -> Callable[[Any], bytes]:
    """Returns the encoder for a type. Moments are written as text, since MessagePack drops their zone."""
    return _encode_with_zones if any(isinstance(part, inspect.DateTimeType) for part in parts) else _encode


def _encode_with_zones(value: Any) -> bytes:
    try:
        value = msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=dumped)
    except TypeError:
        # There is a map whose keys are records. It can have moments in UTC.
        pass
    return _encode(value)


# -------------------------------------------------------------------------------------------------- what cannot be kept


def _parts_of_type(declared: Any) -> Iterator[inspect.Type]:
    """Yields the type, then every type within it. Raises ``TypeError`` or ``NameError`` where it is not usable."""
    return parts_of_type(inspect.type_info(declared))


def _has_no_fixed_depth(part: inspect.Type) -> bool:
    """True of ``Any``, and of a record that may contain records of its own type."""
    return isinstance(part, inspect.AnyType) or any(each is part for each in parts_of_type(getattr(part, "fields", ())))


def _is_coded(part: inspect.Type) -> bool:
    """True of members of enums, of fields without names, and of defaults that are left out."""
    if isinstance(part, inspect.StructType):
        cls: Any = get_origin(part.cls) or part.cls
        return part.array_like or bool(cls.__struct_config__.omit_defaults)
    return isinstance(part, inspect.EnumType | inspect.NamedTupleType)


def _refuse_shared_defaults(record: Any) -> None:
    """Raises ``DeclarationError`` where all instances would begin with one and the same changeable thing."""
    for name, default in fields_of(record):
        one, other = default(), default()
        if isinstance(one, _FIELD):
            raise DeclarationError(
                f"{record.__qualname__}.{name} uses actorkit's field() or added(), which work only in events, states "
                f"and other msgspec.Struct classes. Use dataclasses.field, or make {record.__qualname__} a "
                "msgspec.Struct."
            )
        shared = {*map(id, _changeable_parts(one))} & {*map(id, _changeable_parts(other))}
        if shared:
            raise DeclarationError(
                f"All instances of {record.__qualname__} would share one default of {name!r}, the mutable "
                f"{repr(one)[:100]}. Use field(default_factory=...)."
            )


def _changeable_parts(value: Any) -> Iterator[Any]:
    """The value, if it can be changed, and whatever in it can."""
    cls: Any = value.__class__
    if cls in _IMMUTABLE or isinstance(value, enum.Enum):
        return
    is_record = bool(fields_of(cls))
    if cls.__hash__ is None or (is_record and (cls.__hash__ is object.__hash__ or not _is_frozen(cls))):
        yield value
    for _, part in named_values_in(value):
        yield from _changeable_parts(part)


def _is_frozen(record: Any) -> bool:
    return not issubclass(record, msgspec.Struct) or record.__struct_config__.frozen


def _no_form(cls: Any) -> str:
    name = getattr(cls, "__qualname__", str(cls))
    if hasattr(cls, "__fields_set__"):
        return f"{name} is a Pydantic 1 model. Derive it from the BaseModel of Pydantic 2, or make it a dataclass"
    return (
        f"{name} cannot be serialized as MessagePack. Use numbers, text, bytes, dates, enums, records (dataclasses, "
        "msgspec.Struct or Pydantic models), or lists, sets or dicts of these"
    )


def _blamed(value: Any, name: str, error: Exception) -> str:
    """Returns a codec's complaint about a value, with the part that is to blame."""
    text = str(error)
    if isinstance(error, msgspec.ValidationError):
        if "`$" not in text:
            return f"{name}: {text}" if name else text
        return text.replace("`$.", f"`{name}." if name else "`").replace("`$", f"`{name}")
    part = value
    while (found := next(_unfit_parts(part), None)) is not None:
        name, part = name + found[0], found[1]
    return f"{name.lstrip('.') or 'the value'} is {repr(part)[:100]}: {text}"


def _unfit_parts(value: Any) -> Iterator[tuple[str, Any]]:
    for name, part in named_values_in(value):
        try:
            _encode(part)
        except _UNFIT:
            yield name, part


# ------------------------------------------------------------------------------------------------------- what is plain


def _is_immutable(part: inspect.Type) -> bool:
    """True if values of this type cannot be changed, though what is in them perhaps can."""
    if isinstance(part, inspect.StructType):
        return _is_frozen(get_origin(part.cls) or part.cls)
    return type(part) in _PLAIN or isinstance(part, _FIXED)


def _test_for_plain(info: inspect.Type, *, is_value: bool) -> Callable[[Any], bool]:
    if isinstance(info, inspect.StructType) and is_value:
        cls, fields = info.cls, plain_fields(info)
        return lambda value: type(value) is cls and are_plain(msgspec.structs.astuple(value), fields)
    classes = (_plain_classes(info),)
    return lambda value: are_plain((value,), classes)


def _classes_kept_exactly(info: inspect.Type) -> frozenset[type[Any]]:
    """The classes whose direct instances are as they were if they equal what has come back."""
    if isinstance(info, inspect.StructType):
        return frozenset((info.cls,) if all(_is_exact(field.type, models=True) for field in info.fields) else ())
    return _plain_classes(info) if _is_exact(info) else frozenset()


def _is_exact(info: inspect.Type, *, models: bool = False) -> bool:
    parts = info.types if isinstance(info, inspect.UnionType) else (info,)
    return all(isinstance(part, _EXACT) or (models and _is_exact_model(part)) for part in parts)


def _is_exact_model(info: inspect.Type) -> bool:
    """True of a Pydantic model whose ``==`` compares its class and all that it holds, which is only exact values."""
    if not isinstance(info, inspect.CustomType) or not is_model(info.cls):
        return False
    layout = layout_of(info.cls)
    return layout.has_plain_equality and all(_is_exact(field.type) for field in layout.info.fields)


def plain_fields(record: Any) -> tuple[frozenset[type[Any]], ...]:
    """The classes that each field of a plain record may have."""
    return tuple(_plain_classes(field.type) for field in record.fields)


def _plain_classes(info: inspect.Type) -> frozenset[type[Any]]:
    """The classes whose direct instances surely fit the type; none where that is not for the class alone to say."""
    if isinstance(info, inspect.UnionType):
        return frozenset[type[Any]]().union(*map(_plain_classes, info.types))
    if isinstance(info, inspect.EnumType):
        return frozenset((info.cls,))
    known = _PLAIN.get(type(info))
    return frozenset() if known is None or info != type(info)() else frozenset((known,))


def are_plain(values: tuple[Any, ...], classes: Sequence[frozenset[type[Any]]]) -> bool:
    """True if each value has one of its classes, numbers fit in 64 bits, text is UTF-8, moments are UTC or without a
    zone and nothing is large; where that is not plain, encoding will tell."""
    place = 0
    for value in values:
        cls = type(value)  # pyright: ignore[reportUnknownVariableType]
        if cls not in classes[place]:
            return False
        place += 1  # noqa: SIM113 - every call passes here, and enumerate takes as long as the rest
        if cls is int:
            if not _INT_MIN <= value <= _INT_MAX:
                return False
        elif cls is str:
            if len(value) > _SMALL_MAX or not value.isascii():
                return False
        elif cls is bytes:
            if len(value) > _SMALL_MAX:
                return False
        elif (cls is datetime or cls is time) and (
            value.fold or (value.tzinfo is not None and value.tzinfo is not UTC)
        ):
            return False
    return True
