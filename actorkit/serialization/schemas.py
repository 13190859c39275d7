"""Forms: what the fields of events, and of what is sent, are like as bytes, and whether a class still reads that.

A form says which values a declared type can write, in the terms of MessagePack: a date is text there, and an enum
one of some numbers or texts. A class *fits* a stored form if it reads everything that has that form, and if no default
takes the place of what is stored without a word. So a field that is not in the stored form is a misfit even where it
has a default: it may be one that was renamed. ``added`` says that the default is meant. Nor does a class fit that has
dropped a field with a plain default: earlier releases would read that default from what is stored from now on.

What is sent need not fit: what another release cannot read it refuses. It only must not be *misread*, as a number is
that stands for another member of an enum now.

The journal keeps each form that was ever stored, so that a start can tell without reading a single event.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, repeat
from math import inf, nan
from typing import Any, Final, NamedTuple, TypeAlias, get_origin

import msgspec
from msgspec import NODEFAULT, inspect, structs

from actorkit.persistence.events import Added
from actorkit.serialization.model_types import Foreign, is_field_info, is_model
from actorkit.serialization.models import CLASS_KEY, dumped, layout_of
from actorkit.serialization.models import described as described_type

__all__ = ["Incompatibility", "Schema", "described", "encode_schema", "incompatibilities", "left_out", "schema_of"]


class Shape(msgspec.Struct, frozen=True, omit_defaults=True):
    """One kind of value that a type writes. A type is some of them: ``int | None`` has two."""

    kind: str
    """``int``, ``str``, ``list``, ..., as people know it."""
    values: tuple[bool | int | str, ...] = ()
    """The only ones, of an enum or ``Literal``."""
    names: dict[str, int | str] = {}
    """The members of an enum, with what is stored for each: one more may have renumbered the others."""
    limits: dict[str, int | float] = {}
    """The constraints, named as in ``msgspec.Meta``."""
    pattern: str | None = None
    parts: tuple[tuple[Shape, ...], ...] = ()
    """The types of items: one of a list, each of a tuple, key and value of a map."""
    record: int = 0
    """The number of the record in its form."""


Type: TypeAlias = tuple[Shape, ...]


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event, or a record that stands in one."""

    fields: dict[str, Type]
    """The types of the fields, by the names under which they are stored."""
    tag: tuple[str, str | int | None] | None = None
    array: bool = False
    """True if its values are stored without names, in order."""
    omitted: dict[str, str] = {}
    """Fields that are not written where they have this value."""
    assumed: tuple[str, ...] = ()
    """Fields that have a default where they are not written, which nobody has declared to be meant."""
    defaults: dict[str, str] = {}
    """The defaults of fields. Like the attributes below, they concern reading and are not stored."""
    added: tuple[str, ...] = ()
    """Fields that events may lack."""
    closed: bool = False
    """True if unknown fields are refused."""


Schema: TypeAlias = tuple[Record, ...]
"""The event itself, and the records in it, which refer to each other by their place here."""


class Incompatibility(NamedTuple):
    """A part of an event that would be read wrongly, or not at all."""

    field: str
    """The path to it; empty: the event itself."""
    why: str
    lacking: bool = False
    """True if the stored form lacks the field."""
    misread: bool = False
    """True if it would silently be read as something else."""


_KINDS: Final[dict[type[inspect.Type], str]] = {
    inspect.AnyType: "anything",
    inspect.RawType: "anything",
    inspect.NoneType: "None",
    inspect.BoolType: "bool",
    inspect.IntType: "int",
    inspect.FloatType: "float",
    inspect.StrType: "str",
    inspect.BytesType: "bytes",
    inspect.ByteArrayType: "bytes",
    inspect.MemoryViewType: "bytes",
    inspect.DateType: "date",
    inspect.TimeDeltaType: "timedelta",
    inspect.UUIDType: "UUID",
    inspect.DecimalType: "Decimal",
}
_ALSO_READS: Final[dict[str, frozenset[str]]] = {
    "float": frozenset({"int"}),
    "Decimal": frozenset({"int", "float"}),
    "list": frozenset({"tuple"}),
    "str": frozenset(
        {
            *("datetime with a zone", "datetime without a zone", "time with a zone", "time without a zone"),
            *("date", "timedelta", "UUID", "Decimal"),
        }
    ),
}
"""The kinds that are read besides the own one, since all their values are written so."""
_LIMITS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length")
_NO_MULTIPLE = nan


# ---------------------------------------------------------------------------------------------------------- describing


def schema_of(record: type[msgspec.Struct]) -> Schema:
    """Describes a class, as that of an event, with what it makes of fields that are not there."""
    return _Description(record).form


def encode_schema(form: Schema) -> str:
    """The part of a form that is about what was written, as text: equal for equal forms."""
    written = [structs.replace(record, defaults={}, added=(), closed=False) for record in form]
    return msgspec.json.encode(written).decode()


class _Description:
    def __init__(self, record: type[msgspec.Struct]) -> None:
        self._numbers: dict[int, int] = {}
        self._records: list[Record] = []
        (info,) = inspect.multi_type_info([record])
        self._type(info)
        self.form: Schema = tuple(self._records)

    def _type(self, info: inspect.Type) -> Type:
        """The shapes of a type, in an order that does not depend on how it is written."""
        shapes = tuple(self._shapes(info))
        return shapes if len(shapes) == 1 else tuple(sorted(shapes, key=_last_none))

    def _shapes(self, info: inspect.Type) -> Iterator[Shape]:
        match info := described_type(info):
            case inspect.CustomType(cls=cls) if issubclass(cls, Foreign):
                yield Shape(cls.__name__)
            case inspect.Metadata():
                yield from self._shapes(info.type)
            case inspect.UnionType():
                yield from chain.from_iterable(map(self._shapes, info.types))
            case inspect.LiteralType():
                yield from _only(info.values)
            case inspect.EnumType():
                names = {name: member.value for name, member in sorted(info.cls.__members__.items())}
                for shape in _only([member.value for member in info.cls]):
                    yield structs.replace(shape, names=names)
            case inspect.DateTimeType() | inspect.TimeType():
                kind = "time" if isinstance(info, inspect.TimeType) else "datetime"
                if info.tz is not False:
                    yield Shape(f"{kind} with a zone")
                if info.tz is not True:
                    yield Shape(f"{kind} without a zone")
            case inspect.CollectionType():
                yield Shape("list", limits=_limits(info), parts=(self._type(info.item_type),))
            case inspect.TupleType():
                yield Shape("tuple", parts=tuple(map(self._type, info.item_types)))
            case inspect.DictType():
                parts = self._type(info.key_type), self._type(info.value_type)
                yield Shape("dict", limits=_limits(info), parts=parts)
            case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType() | inspect.NamedTupleType():
                yield Shape("record", record=self._record(info))
            case _:
                pattern = info.pattern if isinstance(info, inspect.StrType) else None
                yield Shape(_KINDS.get(type(info), type(info).__name__), limits=_limits(info), pattern=pattern)

    def _record(
        self, info: inspect.StructType | inspect.DataclassType | inspect.TypedDictType | inspect.NamedTupleType
    ) -> int:
        number = self._numbers.setdefault(id(info), len(self._records))
        if number < len(self._records):
            return number
        # It may stand in itself: its place is taken first.
        self._records.append(Record({}))
        tuple_like = isinstance(info, inspect.NamedTupleType)
        struct = info if isinstance(info, inspect.StructType) else None
        array = tuple_like or (struct is not None and struct.array_like)
        fields = info.fields if array else sorted(info.fields, key=lambda field: field.encode_name)
        optional = [field for field in fields if not field.required and not is_field_info(field.default)]
        defaults = {field.encode_name: _default(field) for field in optional}
        added = tuple(
            field.encode_name
            for field in fields
            if isinstance(field.default_factory, Added) or defaults.get(field.encode_name) == ""
        )
        # The class itself, where it is one of ``Box[int]``.
        cls: Any = None if struct is None else get_origin(struct.cls) or struct.cls
        left_out = cls is not None and cls.__struct_config__.omit_defaults
        tag = None if struct is None or struct.tag_field is None else (struct.tag_field, struct.tag)
        self._records[number] = Record(
            {field.encode_name: self._type(field.type) for field in fields},
            (CLASS_KEY, layout_of(info.cls).tag) if is_model(info.cls) else tag,
            array,
            {name: default for name, default in defaults.items() if not array and (left_out or not default)},
            tuple(name for name in defaults if name not in added),
            defaults,
            added,
            tuple_like or (struct is not None and struct.forbid_unknown_fields),
        )
        return number


def _last_none(shape: Shape) -> tuple[bool, str]:
    return shape.kind == "None", repr(shape)


def _limits(info: inspect.Type) -> dict[str, int | float]:
    return {name: limit for name in _LIMITS if (limit := getattr(info, name, None)) is not None}


def _only(values: Sequence[bool | int | str | None]) -> Iterator[Shape]:
    """The shapes of some values."""
    for kind in dict.fromkeys(map(type, values)):
        found = [value for value in values if type(value) is kind and value is not None]
        name = "None" if kind is type(None) else "str" if issubclass(kind, str) else kind.__name__
        yield Shape(name, values=tuple(sorted(found, key=repr)))


def _default(field: inspect.Field) -> str:
    """The value that an absent field gets; empty where programs see that it is absent."""
    factory = field.default_factory
    if factory is NODEFAULT:
        return "" if field.default is NODEFAULT else _written(field.default)
    return _written(factory()) if factory in (list, dict, set) or isinstance(factory, Added) else "made anew"


def _written(value: Any) -> str:
    return msgspec.msgpack.encode(value, order="deterministic", enc_hook=dumped).hex()


# ------------------------------------------------------------------------------------------------------------ comparing


def incompatibilities(form: Schema, stored: str) -> list[Incompatibility]:
    """Lists what a class of this form would read wrongly, or not at all, of events that have the stored one."""
    return list(_Comparison(form, msgspec.json.decode(stored, type=Schema)).all())


class _Comparison:
    """Goes through the form of a class and a stored one, side by side."""

    def __init__(self, own: Schema, stored: Schema) -> None:
        self._own = own
        self._stored = stored
        self._compared: set[tuple[int, int]] = set()

    def all(self) -> Iterator[Incompatibility]:
        event = (Shape("record"),)
        return self._types(event, event, "")

    def _types(self, own: Type, stored: Type, path: str) -> Iterator[Incompatibility]:
        for shape in stored:
            if others := ", ".join(_other_members(own, shape)):
                yield Incompatibility(path, others, misread=True)
            elif (reader := self._reader(own, shape)) is None:
                what = f"{_shown((shape,), self._stored)} is stored"
                yield Incompatibility(path, f"{what}, which cannot be read as {_shown(own, self._own)}")
            elif shape.kind == "record" and reader.kind == "record":
                yield from self._records(reader.record, shape.record, path)
            else:
                parts = repeat(reader.parts[0]) if reader.kind == "list" else reader.parts
                for part, before in zip(parts, shape.parts, strict=False):
                    yield from self._types(part, before, path)

    def _reader(self, own: Type, stored: Shape) -> Shape | None:
        """The shape by which msgspec reads values of the stored one; ``None``: it refuses some or all."""
        same = [shape for shape in own if shape.kind == stored.kind]
        if stored.kind == "record":
            same = [shape for shape in same if self._same_tag(shape, stored, alone=len(same) == 1)]
        others = [shape for shape in own if stored.kind in _ALSO_READS.get(shape.kind, ())]
        anything = [shape for shape in own if shape.kind == "anything"]
        return next((shape for shape in anything or same or others if _admits(shape, stored)), None)

    def _same_tag(self, own: Shape, stored: Shape, *, alone: bool) -> bool:
        record, before = self._own[own.record], self._stored[stored.record]
        # Where there is no choice, msgspec reads records without a tag, too.
        # A Pydantic model's name matters only in a union.
        optional = alone and not record.array and (_has_no_own_tag(record) or before.tag is None)
        return record.array == before.array and (record.tag == before.tag or optional)

    def _records(self, number: int, stored_number: int, path: str) -> Iterator[Incompatibility]:
        if (number, stored_number) in self._compared:
            return
        self._compared.add((number, stored_number))
        own, stored = self._own[number], self._stored[stored_number]
        if own.array:
            for name, before in zip(own.fields, stored.fields, strict=False):
                if name != before:
                    why = f"stored events have {before!r} in this position, and do not store field names"
                    yield Incompatibility(_joined(path, name), why, misread=True)
                    return
        for name, type in own.fields.items():
            here = _joined(path, name)
            if name not in stored.fields:
                if name not in own.added:
                    fields = ", ".join(stored.fields) or "none"
                    why = f"the field is missing from stored events, whose fields are: {fields}"
                    yield Incompatibility(here, why, lacking=True, misread=name in own.defaults)
                continue
            if name in stored.omitted and own.defaults.get(name) != stored.omitted[name]:
                why = "the default has changed, and stored events omit the field where it had the old default"
                yield Incompatibility(here, why, misread=True)
            yield from self._types(type, stored.fields[name], here)
        for name in stored.assumed:
            if name not in own.fields:
                yield Incompatibility(
                    _joined(path, name),
                    "the field was removed, and earlier releases would read its default from new events",
                )
        if own.closed:
            tag = () if own.tag or not stored.tag else stored.tag[:1]
            for name in (*stored.fields, *tag):
                if name not in own.fields:
                    yield Incompatibility(
                        _joined(path, name), "stored events have this field, and the class forbids unknown fields"
                    )


def _has_no_own_tag(record: Record) -> bool:
    return record.tag is None or record.tag[0] == CLASS_KEY


def _other_members(own: Type, stored: Shape) -> Iterator[str]:
    """Says which members of an enum would be read as others. A text says itself what it means, whatever the name."""
    names = {name: value for shape in own if shape.kind == stored.kind for name, value in shape.names.items()}
    for name, value in stored.names.items():
        now = [other for other, same in names.items() if same == value]
        if now and name not in now and (name in names or not isinstance(value, str)):
            yield f"{value!r} is stored for {name}, and now means {now[0]}"


def _joined(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _admits(own: Shape, stored: Shape) -> bool:
    """True if a shape reads all values of a stored one of its kind, apart from their parts."""
    if own.kind == "tuple":
        return len(own.parts) == len(stored.parts)
    if own.values and not (stored.values and set(stored.values) <= set(own.values)):
        return False
    lower, upper = _range(own)
    stored_lower, stored_upper = _range(stored)
    return lower <= stored_lower and upper <= stored_upper and _has_steps(own, stored) and _matches(own, stored)


def _has_steps(own: Shape, stored: Shape) -> bool:
    step = own.limits.get("multiple_of")
    steps = stored.values or [stored.limits.get("multiple_of", _NO_MULTIPLE)]
    return step is None or all(not isinstance(value, str) and value % step == 0 for value in steps)


def _matches(own: Shape, stored: Shape) -> bool:
    pattern = own.pattern
    if pattern is None or pattern == stored.pattern:
        return True
    return bool(stored.values) and all(re.search(pattern, str(value)) for value in stored.values)


def _range(shape: Shape) -> tuple[tuple[float, bool], tuple[float, bool]]:
    """The least value or length, and the greatest with its sign turned; each with whether it is excluded itself."""
    if shape.kind == "tuple" or shape.values:
        sizes = [float(value if not isinstance(value, str) else len(value)) for value in shape.values]
        sizes = sizes or [float(len(shape.parts))]
        return (min(sizes), False), (-max(sizes), False)
    lower = upper = (-inf, False)
    for name, limit in shape.limits.items():
        if name in ("ge", "gt", "min_length"):
            lower = max(lower, (limit, name == "gt"))
        elif name in ("le", "lt", "max_length"):
            upper = max(upper, (-limit, name == "lt"))
    return lower, upper


def left_out(form: str, event: bytes) -> Iterator[str]:
    """Lists the fields that readers of a stored form would take from a default, since the event lacks them."""
    return _left_out(msgspec.json.decode(form, type=Schema), (Shape("record"),), msgspec.msgpack.decode(event), "")


def _left_out(form: Schema, type: Type, value: Any, path: str) -> Iterator[str]:
    kind = value.__class__
    for shape in type:
        parts: Iterable[tuple[Type, Any, str]] = ()
        if shape.kind == "record" and kind is dict:
            record = form[shape.record]
            if record.tag is None or value.get(record.tag[0]) == record.tag[1]:
                lacking = [name for name in record.assumed if name not in value and name not in record.omitted]
                yield from (_joined(path, name) for name in lacking)
                parts = [
                    (each, value[name], _joined(path, name)) for name, each in record.fields.items() if name in value
                ]
        elif shape.kind == "dict" and kind is dict:
            parts = [(shape.parts[1], each, path) for each in value.values()]
        elif shape.kind in ("list", "tuple") and kind is list:
            types = repeat(shape.parts[0]) if shape.kind == "list" else shape.parts
            parts = [(each, part, path) for each, part in zip(types, value, strict=False)]
        for part in parts:
            yield from _left_out(form, *part)


# -------------------------------------------------------------------------------------------------------------- showing


def described(stored: str) -> str:
    """The fields of a stored form as people write them, as in ``cents: int, note: str``."""
    form = msgspec.json.decode(stored, type=Schema)
    return ", ".join(f"{name}: {_shown(type, form)}" for name, type in form[0].fields.items())


def _shown(type: Type, form: Schema) -> str:
    return " | ".join(_shown_shape(shape, form) for shape in type)


def _shown_shape(shape: Shape, form: Schema) -> str:
    if shape.values:
        return " | ".join(map(repr, shape.values))
    if shape.kind == "record":
        return f"{{{', '.join(form[shape.record].fields)}}}"
    parts = f"[{', '.join(_shown(part, form) for part in shape.parts)}]" if shape.parts else ""
    limits = f" ({', '.join(f'{name} {limit}' for name, limit in shape.limits.items())})" if shape.limits else ""
    return f"{shape.kind}{parts}{limits}"
