"""Encodes, checks and decodes a large value in slices, between which the event loop runs other work.

The bytes are ordinary MessagePack, so either side may also handle them in one piece. Mutable containers, structs,
dataclasses and attrs classes are sliced, at any depth. Any other value, such as a Pydantic model, is one slice.
"""

# These are values of the user's types.
# pyright: reportUnknownArgumentType=false, reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import date, datetime
from enum import EnumMeta
from functools import cache
from itertools import islice
from types import GenericAlias, NoneType, UnionType
from typing import Annotated, Any, Final, Literal, TypeVar, Union, cast, get_args, get_origin, get_type_hints

import msgspec
from msgspec import UnsetType

from actorkit._util.strain import end_slice
from actorkit.serialization import plain, zones
from actorkit.serialization.codec import decoder_for
from actorkit.serialization.comparison import Comparison, Difference, not_a_field
from actorkit.serialization.containers import CONTAINERS, class_of, elements_type, empty, fill
from actorkit.serialization.encoding import encoder_of
from actorkit.serialization.model_types import is_model
from actorkit.serialization.values import NO_DEFAULT, fields_of, has_more_parts

_SLICE_PARTS: Final = 2_000
_SLICE_BYTES: Final = 200_000
_SLICES_IN_A_TURN: Final = 3
_PYTHON_TIMES: Final = 10
"""Decoding takes about this many times as long if it runs Python code for each value."""
_SKIPPED_TIMES: Final = 16
"""Finding the end of encoded values is about this many times as fast as decoding them."""
_PLAIN_TYPES: Final = (str, int, float, bool, bytes, None, NoneType, datetime, date, UnsetType, Any, ...)
_ARRAY_32: Final = b"\xdd"
_MAP_32: Final = b"\xdf"
_PAIR: Final = b"\x92"
_SLICED: Final[tuple[Any, ...]] = (dict, list, set, *CONTAINERS)
_NIL: Final = b"\xc0"

T = TypeVar("T")


def _cached_by_type(function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Like ``functools.cache``, but also for an ``Annotated`` type whose metadata is not hashable."""
    cached = cache(function)

    def result(declared: Any) -> T:
        try:
            hash(declared)
        except TypeError:
            return function(declared)
        return cached(declared)

    return result


class _First(msgspec.Struct, array_like=True):
    """Decodes the first element of an array, and skips the others."""

    element: msgspec.Raw


async def encode_in_slices(value: Any, *, checks: bool) -> list[bytes]:
    """Return the pieces of a struct's encoding. The struct must not change meanwhile, nor be used afterwards.

    With ``checks``, raises ``ValueError`` if it would be decoded as a different value.
    """
    return await _Encoder(encoder_of(value.__class__), checks).encode(value, value.__class__, "")


class _Encoder:
    def __init__(self, encode: Callable[[Any], bytes], checks: bool) -> None:
        self._encode = encode
        self._checks = checks
        self._comparison = Comparison()

    async def encode(self, value: Any, declared: Any, name: str) -> list[bytes]:
        inner = _without_none(declared)
        cls = value.__class__
        is_container = cls in _SLICED and get_origin(inner) is cls
        if not (is_container or (cls is inner and _fields(cls))) or not has_more_parts([value], _SLICE_PARTS):
            return [await self._encode_slice(value, declared, name)]
        self._comparison.add(name, value)
        if is_container:
            return await self._encode_container(value, inner, name)
        pieces = await self.encode_record(value, name)
        if self._checks:
            await self._check_record(value, name, pieces)
        return pieces

    async def _check_record(self, value: Any, name: str, pieces: list[bytes]) -> None:
        """Check that building a record from its fields gives the same fields, and the same other attributes."""
        cls = value.__class__
        again = _built(cls, {field: getattr(value, field) for field, _, _ in _fields(cls)})
        if _post_init(cls) and await _Encoder(self._encode, False).encode_record(again, name) != pieces:
            raise ValueError(
                f"{name or 'the value'} is changed by its __post_init__ when it is read back. Set its fields where it "
                "is created"
            )
        for attribute, (original, copy) in plain.other_attributes(cls, [value, again]).items():
            path = plain.path_of(f"{{}}.{attribute}", name)
            try:
                self._comparison.check(path, original, copy)
            except Difference:
                raise not_a_field(path) from None

    async def encode_record(self, value: Any, name: str) -> list[bytes]:
        config = getattr(value, "__struct_config__", None)
        is_array = config is not None and config.array_like
        fields = [each for each in _fields(value.__class__) if is_array or getattr(value, each[0]) is not msgspec.UNSET]
        count = len(fields)
        pieces: list[bytes] = []
        if config is not None and config.tag is not None:
            count += 1
            pieces += [b"" if is_array else self._encode(config.tag_field), self._encode(config.tag)]
        for field, stored_name, declared in fields:
            pieces.append(b"" if is_array else self._encode(stored_name))
            pieces += await self.encode(getattr(value, field), declared, f"{name}.{field}" if name else field)
        return [_header(_ARRAY_32 if is_array else _MAP_32, count), *pieces]

    async def _encode_container(self, value: Any, declared: Any, name: str) -> list[bytes]:
        cls = value.__class__
        is_dict = cls in plain.MAPPINGS
        pieces = [_header(_MAP_32 if is_dict else _ARRAY_32, len(value))]
        if cls is deque:
            pieces.insert(0, _PAIR + self._encode(value.maxlen))
        if cls is defaultdict:
            self._comparison.check(name, cls(value.default_factory), empty(declared))
        if cls in CONTAINERS:
            declared = elements_type(declared)
        types = get_args(declared)
        keys = iter(value)
        values = iter(value.values() if is_dict else value)
        for elements in _runs(values):
            if len(elements) == 1 and has_more_parts(elements, _SLICE_PARTS):
                if is_dict:
                    pieces += await self.encode(next(keys), types[0], f"a key of {name}")
                pieces += await self.encode(elements[0], types[-1], f"{name}[...]")
            else:
                part: Any
                if is_dict:
                    part = dict(zip(islice(keys, len(elements)), elements, strict=True))
                elif isinstance(value, set):
                    part = set(elements)
                else:
                    part = elements
                data = await self._encode_slice(part, declared, name)
                pieces.append(bytes(_open(memoryview(data))[1]))
        return pieces

    async def _encode_slice(self, value: Any, declared: Any, name: str) -> bytes:
        """Encode and check a value."""
        try:
            data = self._encode(value)
        except Exception as error:
            raise unencodable(value, name, self._encode, error) from error
        if self._checks:
            self._comparison.check(name, value, decoder_of(declared)(data))
        await end_slice()
        return data


def unencodable(value: Any, name: str, encode: Callable[[Any], bytes], error: Exception) -> ValueError:
    """Return the error for a part of a state that cannot be encoded. The whole state has no ``name``."""
    if name:
        return ValueError(f"{name} cannot be encoded: {error}")
    why = plain.Walk(value, _SLICE_PARTS).find_unknown() or error
    for field in value.__struct_fields__:
        try:
            encode(getattr(value, field))
        except Exception:  # noqa: BLE001 - any failure identifies the field
            return ValueError(f"{field} cannot be encoded: {why}")
    return ValueError(f"it cannot be encoded: {why}")


def _runs(elements: Iterator[Any]) -> Iterator[list[Any]]:
    """Yield the elements in runs that are small enough for one slice, or have only one element."""
    while run := list(islice(elements, _SLICE_PARTS // 2)):
        pending = [run]
        while pending:
            run = pending.pop()
            if len(run) > 1 and has_more_parts(run, _SLICE_PARTS):
                pending += [run[len(run) // 2 :], run[: len(run) // 2]]
            else:
                yield run


async def decode_in_slices(data: bytes | memoryview, declared: Any) -> Any:
    """Decode a value, with the result and the exceptions of ``msgspec.msgpack.decode``."""
    return await _Decoder().decode(data, declared)


class _Decoder:
    """Decodes one value. A turn of a busy loop is long and the entity's calls wait, so cheap steps share a turn."""

    def __init__(self) -> None:
        self._spent_bytes = 0
        """The work in this turn of the loop, as the number of bytes that msgspec decodes in the same time."""

    async def decode(self, data: bytes | memoryview, declared: Any) -> Any:
        inner = _without_none(declared)
        cls: Any = get_origin(inner) or inner
        if len(data) <= _SLICE_BYTES or not ((cls in _SLICED and get_args(inner)) or _fields(inner)):
            return await self._decode_slice(data, declared)
        if cls not in _SLICED:
            return await self._decode_record(data, cls)
        maxlen = None
        if cls is deque:
            maxlen, data = decoder_of(tuple[int | None, msgspec.Raw])(data)
        result = empty(inner, maxlen)
        if cls in CONTAINERS:
            inner = elements_type(inner)
            cls = class_of(inner)
        types = get_args(inner)
        count, body = _open(memoryview(data))
        if cls is dict:
            kind = _MAP_32
            width = 2
        else:
            kind = _ARRAY_32
            width = 1
        async for length, run in self._runs(count, body, width):
            if length > 1 or len(run) <= _SLICE_BYTES or cls is set:
                fill(result, await self._decode_slice(_header(kind, length) + run, inner))
            elif cls is dict:
                end = _end_of(1, 2, run)
                # Only as a key is an array of no declared type decoded as a tuple.
                [key] = decoder_of(GenericAlias(dict, (types[0], None)))(_header(_MAP_32, 1) + run[:end] + _NIL)
                result[key] = await self.decode(run[end:], types[1])
            else:
                fill(result, [await self.decode(run, types[0])])
        return result

    async def _decode_slice(self, data: bytes | memoryview, declared: Any) -> Any:
        if _is_decoded_in_c(declared) and zones.MARK_BYTES not in bytes(data):
            await self._spend(len(data))
        else:
            await self._spend(len(data) * _PYTHON_TIMES)
        return decoder_of(declared)(data)

    async def _decode_record(self, data: bytes | memoryview, cls: Any) -> Any:
        await self._spend(len(data) // _SKIPPED_TIMES)
        config = getattr(cls, "__struct_config__", None)
        fields = _fields(cls)
        if config is not None and config.array_like:
            values = decoder_of(list[msgspec.Raw])(data)[config.tag is not None :]
            stored = {name: each for (_, name, _), each in zip(fields, values, strict=False)}
        else:
            stored = decoder_of(dict[str, msgspec.Raw])(data)
        given = {
            field: await self.decode(memoryview(stored[name]), declared)
            for field, name, declared in fields
            if name in stored
        }
        try:
            return _built(cls, given)
        except (TypeError, ValueError) as error:
            raise msgspec.ValidationError(str(error)) from error

    async def _runs(self, count: int, body: memoryview, width: int) -> AsyncIterator[tuple[int, memoryview]]:
        """Halve ``count`` encoded elements of ``width`` values each, and yield the length and the bytes of each run."""
        pending = [(count, body)]
        while pending:
            count, body = pending.pop()
            if count == 1 or len(body) <= _SLICE_BYTES:
                yield count, body
            else:
                await self._spend(len(body) // _SKIPPED_TIMES)
                half = count // 2
                end = _end_of(half * width, count * width, body)
                pending += [(count - half, body[end:]), (half, body[:end])]

    async def _spend(self, cost_bytes: int) -> None:
        """Call this before a step. It lets other work run first, if the step does not fit into the present turn."""
        if self._spent_bytes and self._spent_bytes + cost_bytes > _SLICES_IN_A_TURN * _SLICE_BYTES:
            await end_slice()
            self._spent_bytes = 0
        self._spent_bytes += cost_bytes


@_cached_by_type
def _is_decoded_in_c(declared: Any) -> bool:
    """Return False if decoding this type may run Python code, as for a Pydantic model or a ``__post_init__``."""
    pending = [declared]
    seen: set[int] = set()
    while pending:
        each = pending.pop()
        origin = get_origin(each)
        if origin is Annotated:
            pending.append(get_args(each)[0])
        elif origin in (dict, list, set, frozenset, tuple, Union, UnionType):
            pending += get_args(each)
        elif origin is Literal or each in _PLAIN_TYPES or id(each) in seen or isinstance(each, EnumMeta):
            continue
        elif _fields(each) and not _post_init(each):
            seen.add(id(each))
            pending += [field_type for _, _, field_type in _fields(each)]
        else:
            return False
    return True


def _end_of(first: int, count: int, body: memoryview) -> int:
    """Return the size of the ``first`` of ``count`` encoded values. Read as a nested array, they create no objects."""
    header = _header(_ARRAY_32, first)
    nested = _header(_ARRAY_32, 1 + count - first) + header + body
    return len(decoder_of(_First)(nested).element) - len(header)


def _header(kind: bytes, count: int) -> bytes:
    return kind + count.to_bytes(4)


def _open(data: memoryview) -> tuple[int, memoryview]:
    """Return the number of elements of an encoded array or map, and their bytes."""
    if 0x80 <= data[0] <= 0x9F:
        return data[0] & 0x0F, data[1:]
    end = 3 if data[0] in (0xDC, 0xDE) else 5
    return int.from_bytes(data[1:end]), data[end:]


@_cached_by_type
def decoder_of(declared: Any) -> Callable[[Any], Any]:
    """Return the function that decodes a value of this type in one piece."""
    return decoder_for(declared)


def _without_none(declared: Any) -> Any:
    if get_origin(declared) is Annotated:
        return _without_none(get_args(declared)[0])
    members = get_args(declared) if get_origin(declared) in (Union, UnionType) else ()
    others = [each for each in members if each is not NoneType]
    return _without_none(others[0]) if len(others) == 1 else declared


@_cached_by_type
def _fields(cls: Any) -> tuple[tuple[str, str, Any], ...]:
    """Return the name, the stored name and the type of each field, if the class can be built from exactly these."""
    if not isinstance(cls, type) or getattr(cls, "__parameters__", None):
        return ()
    if issubclass(cls, msgspec.Struct):
        return tuple((each.name, each.encode_name, each.type) for each in msgspec.structs.fields(cls))
    names = plain.field_names(cast("Any", cls))
    if names is None or is_model(cls) or issubclass(cls, tuple):
        return ()
    if any(getattr(base, "__parameters__", None) for base in cls.__mro__):
        # The hints of inherited fields would still have their type variables.
        return ()
    hints = get_type_hints(cls, include_extras=True)
    return tuple((name, name, hints.get(name, Any)) for name in names)


def _post_init(cls: Any) -> Any:
    return getattr(cls, "__post_init__", None) or getattr(cls, "__attrs_post_init__", None)


def _built(cls: Any, fields: dict[str, Any]) -> Any:
    """Create a record as msgspec does, which does not call the ``__init__`` of a dataclass or an attrs class."""
    if hasattr(cls, "__struct_fields__"):
        return cls(**fields)
    record = cls.__new__(cls)
    for name, default in fields_of(cls):
        if name not in fields:
            fields[name] = default()
        if fields[name] is NO_DEFAULT:
            raise TypeError(f"Object missing required field `{name}`")
        object.__setattr__(record, name, fields[name])
    if _post_init(cls):
        _post_init(cls)(record)
    return record
