"""Sends the large arrays of a batch in PostgreSQL's binary format, which is faster than asyncpg's general encoder.

A statement marks a parameter as in ``$4{packed_records}``. The name is that of a domain over the array's type, because
asyncpg accepts ready-made bytes for a domain but not for an array. If the journal lacks the revision that creates the
domains, the mark is dropped and asyncpg encodes the same rows.

The format is that of the server's ``array_recv`` and ``record_recv``. An array has a header, then each row after its
size. A row has its number of columns, then each column after its type and its size; a null has the size -1.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from actorkit._postgres.driver import Connection, asyncpg

__all__ = ["DOMAINS", "pack_heads", "pack_records", "prepare"]

DOMAINS: Final = """
CREATE DOMAIN packed_heads AS batch_head[];
CREATE DOMAIN packed_records AS batch_record[];
"""
"""The revision that creates the domains."""

_MARK: Final = re.compile(r"\$(\d+)\{(packed_\w+)\}")
_FIND_DOMAIN: Final = """
    SELECT nspname, base.typelem FROM pg_type AS domain
    JOIN pg_type AS base ON base.oid = domain.typbasetype JOIN pg_namespace ON pg_namespace.oid = domain.typnamespace
    WHERE domain.oid = to_regtype($1)"""

_BYTEA, _INT8, _INT4 = 17, 20, 23
"""The fixed OIDs of these built-in types."""
_pair: Final = struct.Struct(">ii").pack
_BIGINT: Final = _pair(_INT8, 8)
_NULL_BIGINT: Final = _pair(_INT8, -1)
_NULL_BYTEA: Final = _pair(_BYTEA, -1)

_HEAD: Final = struct.Struct(">16si8sq8sq8sq")
_HEAD_START: Final = _pair(_HEAD.size - 4, 4) + _pair(_INT4, 4)
_NUMBERS: Final = struct.Struct(">i12sq8sq8sq8sq8sq8sq")
"""The size of a record's row and its six numbers."""
_NUMBERS_WITHOUT_SEQUENCE: Final = struct.Struct(">i12sq8sq8s8sq8sq8sq")
_RECORD_START: Final = struct.pack(">i", 11) + _BIGINT


class _ByteaHeaders(dict[int, bytes]):
    """The bytes before a ``bytea`` column of each size. The rows of a batch have few different sizes."""

    def __missing__(self, size_bytes: int) -> bytes:
        header = self[size_bytes] = _pair(_BYTEA, size_bytes)
        return header


def _array_header(rows: int, row_type: int) -> bytes:
    return struct.pack(">iiIii", 1, 0, row_type, rows, 1) if rows else struct.pack(">iiI", 0, 0, row_type)


def pack_heads(rows: Sequence[tuple[int, int, int, int]], row_type: int) -> bytes:
    """Packs an array of ``batch_head``, whose OID is ``row_type``."""
    pack = _HEAD.pack
    packed = [pack(_HEAD_START, shard, _BIGINT, epoch, _BIGINT, was, _BIGINT, now) for shard, epoch, was, now in rows]
    return _array_header(len(rows), row_type) + b"".join(packed)


def pack_records(rows: Sequence[tuple[Any, ...]], row_type: int) -> bytes:
    """Packs an array of ``batch_record``, whose OID is ``row_type``."""
    parts = [_array_header(len(rows), row_type)]
    join, pack, numbers_bytes, bigint = b"".join, _NUMBERS.pack, _NUMBERS.size - 4, _BIGINT
    sized = _ByteaHeaders()
    for log, stream, sequence, version, time_us, epoch, name, payload, metadata, key, outcome in rows:
        rest = join((
            sized[len(name)], name,
            sized[len(payload)], payload,
            sized[len(metadata)], metadata,
            _NULL_BYTEA if key is None else sized[len(key)] + key,
            _NULL_BYTEA if outcome is None else sized[len(outcome)] + outcome,
        ))  # fmt: skip
        if sequence is None:
            numbers = _NUMBERS_WITHOUT_SEQUENCE.pack(
                numbers_bytes - 8 + len(rest), _RECORD_START, log, bigint, stream, _NULL_BIGINT,
                bigint, version, bigint, time_us, bigint, epoch,
            )  # fmt: skip
        else:
            numbers = pack(
                numbers_bytes + len(rest), _RECORD_START, log, bigint, stream, bigint, sequence,
                bigint, version, bigint, time_us, bigint, epoch,
            )  # fmt: skip
        parts += numbers, rest
    return join(parts)


_PACKERS: Final[dict[str, Callable[[Any, int], bytes]]] = {"packed_heads": pack_heads, "packed_records": pack_records}


class _PackingStatement:
    """A prepared statement that packs some of its arguments."""

    def __init__(self, prepared: Any, packed: list[tuple[int, str, int]]) -> None:
        """``packed`` has the index, the domain and the OID of the row type of each such argument."""
        self._prepared = prepared
        self._packed = packed

    async def fetch(self, *arguments: object) -> Any:
        values = list(arguments)
        try:
            for index, domain, row_type in self._packed:
                values[index] = _PACKERS[domain](values[index], row_type)
        except (struct.error, TypeError) as error:
            # As asyncpg reports a value that it cannot encode.
            raise asyncpg.DataError(f"a value does not fit its column: {error}") from error
        return await self._prepared.fetch(*values)


async def prepare(
    connection: Connection, statement: str, schema: str, prepare_unmarked: Callable[[str], Awaitable[Any]]
) -> Any:
    """Prepares a statement that may have marked parameters, for ``fetch``. ``schema`` is quoted."""
    packed: list[tuple[int, str, int]] = []
    casts: dict[str, str] = {}
    for number, domain in _MARK.findall(statement):
        if (found := await connection.fetchrow(_FIND_DOMAIN, f"{schema}.{domain}")) is not None:
            await connection.set_builtin_type_codec(domain, schema=found[0], codec_name="bytea", format="binary")
            packed.append((int(number) - 1, domain, found[1]))
            casts[domain] = "::{schema}." + domain
    prepared = await prepare_unmarked(_MARK.sub(lambda mark: f"${mark[1]}{casts.get(mark[2], '')}", statement))
    return _PackingStatement(prepared, packed) if packed else prepared
