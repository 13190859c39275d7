"""Values that one release of a program writes and another reads: arguments, replies and presence entries.

The reader needs no schema of the writer, because records are encoded with the names of their fields:

- A value that lacks a field with a default, and also has an unknown field, is refused. The field may have been renamed
  or moved. Either difference alone is an added or a removed field, and is accepted.
- An event carries its version, and the result of its downcaster, under keys that actorkit 0.4.0 ignores. An event
  without these keys is taken to have the reader's version. As in the journal, only the outermost event is converted.
"""

from __future__ import annotations

from functools import cached_property
from itertools import repeat
from typing import Any, Final

import msgspec
from msgspec import Raw

from actorkit.serialization.codec import converted
from actorkit.serialization.encoding import Encoding, check_size, encoder_of
from actorkit.serialization.model_types import storable
from actorkit.serialization.models import CLASS_KEY, dumped, parts_of_type, type_info
from actorkit.serialization.schemas import Record, SchemaBuilder, Shape, Type, joined
from actorkit.serialization.values import find_alteration

_VERSION: Final = "@v"
_DOWNCAST: Final = "@down"
_MAP_HEADS: Final = frozenset({*range(0x80, 0x90), 0xDE, 0xDF})
_ARRAY_HEADS: Final = frozenset({*range(0x90, 0xA0), 0xDC, 0xDD})

_encode: Final = msgspec.msgpack.Encoder(enc_hook=dumped).encode
_decode: Final = msgspec.msgpack.Decoder().decode
_decode_map: Final = msgspec.msgpack.Decoder(dict[Any, Raw]).decode
_decode_array: Final = msgspec.msgpack.Decoder(list[Raw]).decode


class OtherRelease(msgspec.ValidationError):
    """A value of another release would be misread. The message names fields, and quotes no value."""


def is_event(cls: Any) -> bool:
    return hasattr(cls, "event_upcasters")


def can_carry_version(record: Record) -> bool:
    return not record.array and not record.closed


def has_records(declared: Any) -> bool:
    return any(hasattr(part, "fields") for part in parts_of_type(type_info(storable(declared))))


class Exchange:
    """Converts the encoded values of one type for other releases, and from them."""

    def __init__(self, declared: Any) -> None:
        built = SchemaBuilder(msgspec.defstruct("Value", [("value", storable(declared))]))
        self.schema = built.schema
        self.classes = built.classes
        self.type = self.schema[0].fields["value"]
        self.has_events = any(map(is_event, self.classes))
        self.has_defaults = any(record.assumed for record in self.schema)
        self.nested = [
            {name: type for name, type in record.fields.items() if _holds_records(type)} for record in self.schema
        ]
        """For each record, the fields that may contain further records."""

    def marked(self, data: bytes) -> bytes:
        """Add their versions to the events in a value."""
        if not self.has_events:
            return data
        return _encode(_Marking(self).value(self.type, Raw(data), ""))

    def converted(self, data: bytes) -> bytes:
        """Convert the events in a value to this release's versions. Raises ``OtherRelease``."""
        if not self.has_events:
            return data
        return _encode(_Conversion(self).value(self.type, Raw(data), ""))

    def check_names(self, data: bytes, *, trusts_omissions: bool = True) -> bool:
        """Raise ``OtherRelease`` if a default might replace a renamed field of a converted value.

        With ``trusts_omissions``, a struct that is declared with ``omit_defaults`` may always lack fields.
        Return whether the value has an unknown field.
        """
        names = _Names(self, trusts_omissions)
        names.value(self.type, Raw(data), "")
        if names.lacking and names.unknown:
            raise OtherRelease(
                f"another release wrote the unknown field {names.unknown!r} and no {names.lacking}. If the field was "
                "renamed, keep its stored name, or declare both fields"
            )
        return bool(names.unknown)


class ExchangedEncoding(Encoding):
    """An ``Encoding`` whose ``decode`` returns the value that another release meant, or raises."""

    def __init__(self, declared: Any, plain: Encoding) -> None:
        self._declared = declared
        self._plain = plain
        self.has_records = plain.has_records
        self.depends_on_schema = plain.depends_on_schema
        self.is_value = plain.is_value
        self.is_plain = plain.is_plain
        self.encode = self._write
        self.decode = self.read

    @cached_property
    def _exchange(self) -> Exchange:
        return Exchange(self._declared)

    def store(self, value: Any, name: str = "", limit_depth: bool = True) -> tuple[bytes, Any]:
        data, copy = self._plain.store(value, name, limit_depth)
        if self._exchange.has_events:
            data = self._exchange.marked(data)
            if limit_depth:  # Otherwise it is a query's reply, which the journal need not hold.
                check_size(name or "the value", data)
        return data, copy

    def _write(self, value: Any) -> bytes:
        return self._exchange.marked(self._plain.encode(value))

    def read(self, data: bytes, *, trusts_omissions: bool = True) -> Any:
        exchange = self._exchange
        data = exchange.converted(bytes(data))
        value = self._plain.decode(data)
        # Equal bytes prove that no field was dropped, and encoding is much faster than the check.
        if exchange.has_defaults and self._plain.encode(value) != data:
            exchange.check_names(data, trusts_omissions=trusts_omissions)
        return value


def exchanged(declared: Any, plain: Encoding) -> Encoding:
    """Return the encoding for values of this type that other releases read. Only records need more than ``plain``."""
    if has_records(declared):
        return ExchangedEncoding(declared, plain)
    return plain


def without_versions(value: Any) -> Any:
    """Remove the versions of events from a value that was decoded without its type."""
    if value.__class__ is list:
        return list(map(without_versions, value))
    if value.__class__ is dict:
        return {key: without_versions(each) for key, each in value.items() if key not in (_VERSION, _DOWNCAST)}
    return value


def _holds_records(type: Type) -> bool:
    return any(shape.kind == "record" or any(map(_holds_records, shape.parts)) for shape in type)


class _Walk:
    """Visits the records in an encoded value. Other parts stay encoded, and the decoder reports their errors."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange

    def value(self, type: Type, data: Raw, path: str) -> Any:
        if not data:
            return data
        head = memoryview(data)[0]
        if head in _ARRAY_HEADS:
            return self._array(type, _decode_array(data), path)
        if head not in _MAP_HEADS:
            return data
        try:
            members = _decode_map(data)
        except (TypeError, msgspec.DecodeError):  # Its keys are records.
            return self._pairs(type, bytes(data), path)
        shape = self._shape_of(type, members)
        if shape is None:
            return data
        if shape.kind == "record":
            return self._record(shape.record, members, path)
        return {key: self.value(shape.parts[1], each, path) for key, each in members.items()}

    def _pairs(self, type: Type, data: bytes, path: str) -> Raw:
        """Visit a map as an array of keys and values in turn, because a dict cannot have encoded keys."""
        header = data[: {0xDE: 3, 0xDF: 5}.get(data[0], 1)]
        count = int.from_bytes(header[1:]) or data[0] & 0x0F
        items = _decode_array(b"\xdd" + (2 * count).to_bytes(4) + data[len(header) :])
        for shape in type:
            if shape.kind == "dict":
                items = list(map(self.value, shape.parts * count, items, repeat(path)))
        return Raw(header + b"".join(map(_encode, items)))

    def _shape_of(self, type: Type, members: dict[Any, Raw]) -> Shape | None:
        schema = self._exchange.schema
        maps = [
            each for each in type if each.kind == "dict" or (each.kind == "record" and not schema[each.record].array)
        ]
        if len(maps) == 1:
            return maps[0]
        untagged = None
        for shape in maps:
            tag = schema[shape.record].tag
            if shape.kind == "dict" or tag is None:
                untagged = shape
            elif tag[0] in members and _decode(members[tag[0]]) == tag[1]:
                return shape
        return untagged

    def _array(self, type: Type, items: list[Any], path: str) -> list[Any]:
        for shape in type:
            record = self._exchange.schema[shape.record]
            if shape.kind == "list":
                types = list(repeat(shape.parts[0], len(items)))
            elif shape.kind == "tuple":
                types = list(shape.parts)
            elif shape.kind != "record" or not record.array:
                continue
            elif record.tag is None:
                types = list(record.fields.values())
            elif items and _decode(items[0]) == record.tag[1]:
                types = [(), *record.fields.values()]
            else:
                continue
            return [*map(self.value, types, items, repeat(path)), *items[len(types) :]]
        return items

    def _record(self, number: int, members: dict[Any, Any], path: str) -> Any:
        for name, type in self._exchange.nested[number].items():
            if name in members:
                members[name] = self.value(type, members[name], joined(path, name))
        return members


class _Marking(_Walk):
    def _record(self, number: int, members: dict[Any, Any], path: str) -> Any:
        cls = self._exchange.classes[number]
        if not is_event(cls):
            return super()._record(number, members, path)
        if can_carry_version(self._exchange.schema[number]):
            if cls.event_downcaster is not None:
                members[_DOWNCAST] = _downcast(cls, _encode(members))
            members[_VERSION] = cls.event_version
        return members


class _Conversion(_Walk):
    def _record(self, number: int, members: dict[Any, Any], path: str) -> Any:
        cls = self._exchange.classes[number]
        if not is_event(cls):
            return super()._record(number, members, path)
        if _VERSION not in members:
            return members
        version = _decode(members.pop(_VERSION))
        downcast = members.pop(_DOWNCAST, b"\xc0")
        if version == cls.event_version:
            return members
        fields = _decode(_encode(members))
        if version > cls.event_version:
            version, fields = _decode(downcast) or (version, fields)
        if version > cls.event_version:
            raise OtherRelease(
                f"another release wrote the event {cls.event_name!r} in version {version}, and this one knows versions "
                f"up to {cls.event_version}. Keep a @downcasts function there until this release has gone"
            )
        record = self._exchange.schema[number]
        if version == cls.event_version:
            for name in record.assumed:
                if name not in fields and name not in record.omitted:
                    raise OtherRelease(f"another release's @downcasts function must return {cls.__name__}.{name} too")
        # Build the event as a replay would. An upcaster may leave old fields, rely on defaults, or return objects.
        return Raw(encoder_of(cls)(converted(_upcast(cls, version, fields), cls)))


class _Names(_Walk):
    """Finds a field that would get its default, and a field that would be dropped."""

    def __init__(self, exchange: Exchange, trusts_omissions: bool) -> None:
        super().__init__(exchange)
        self._trusts_omissions = trusts_omissions
        self.lacking = ""
        self.unknown = ""

    def _record(self, number: int, members: dict[Any, Any], path: str) -> Any:
        record = self._exchange.schema[number]
        for name in record.assumed:
            if name not in members and not (self._trusts_omissions and name in record.omitted):
                self.lacking = f"{self._exchange.classes[number].__name__}.{name}"
        for name in members:
            is_tag = record.tag is not None and name == record.tag[0]
            is_models_own = CLASS_KEY in members and str(name).startswith("__")
            if name not in record.fields and not is_tag and not is_models_own:
                self.unknown = joined(path, str(name))
        return super()._record(number, members, path)


def _downcast(event: Any, data: bytes) -> tuple[int, Raw] | None:
    """Return an event's older version and its fields there, or ``None`` if that version cannot express the event."""
    version, downcaster = event.event_downcaster
    try:
        older = _encode(downcaster(_decode(data)))
        restored = converted(_upcast(event, version, _decode(older)), event)
        if find_alteration(converted(_decode(data), event), restored) is None:
            return version, Raw(older)
    except Exception:  # noqa: BLE001 - only a reader that needs the older version must fail
        return None
    return None


def _upcast(event: Any, version: int, fields: dict[str, Any]) -> dict[str, Any]:
    for step in range(version, event.event_version):
        what = f"another release wrote the event {event.event_name!r} in version {version}"
        if step not in event.event_upcasters:
            raise OtherRelease(f"{what}. Declare @upcasts({event.__name__}, version={step})")
        try:
            fields = dict(event.event_upcasters[step](fields))
        except Exception as error:
            raise OtherRelease(f"{what}, and its upcaster failed with {type(error).__name__}") from error
    return fields
