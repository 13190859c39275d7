"""The two large arrays of a batch, ``batch_head[]`` and ``batch_record[]``, in PostgreSQL's binary format.

``actorkit._postgres.packed`` describes the format, and sends the arrays.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final

from actorkit.journal.records import Append, NewEvent

__all__ = ["PackedHeads", "PackedRecords"]

_BYTEA, _INT8, _INT4 = 17, 20, 23
"""The fixed OIDs of these built-in types."""
_PAIR: Final = struct.Struct(">ii")
_BIGINT: Final = _PAIR.pack(_INT8, 8)
_NULL_BYTEA: Final = _PAIR.pack(_BYTEA, -1)

_HEAD: Final = struct.Struct(">16si8sq8sq8sq")
_HEAD_START: Final = _PAIR.pack(_HEAD.size - 4, 4) + _PAIR.pack(_INT4, 4)

_RECORD_START: Final = struct.pack(">i", 11) + _BIGINT
_NUMBERS: Final = struct.Struct(">i12sq8sq8sq8sq8sq8sq")
"""The start of a record's row: its size, then the columns from ``log`` to ``epoch``."""
_NUMBERS_WITHOUT_SEQUENCE: Final = struct.Struct(">i12sq8sq16sq8sq8sq")
_NULL_SEQUENCE: Final = _PAIR.pack(_INT8, -1) + _BIGINT
_FIXED_BYTES: Final = _NUMBERS.size - 4 + 2 * _PAIR.size
"""The size of an event's row without its type, key and outcome columns, and without its payload and metadata."""
_PIECES: Final = 8
"""The number of byte strings that ``PackedRecords`` keeps for each row."""
_NO_EVENT: Final = (NewEvent("", 0, b""),)
_pack_numbers: Final = _NUMBERS.pack


class _ByteaHeaders(dict[int, bytes]):
    """The bytes that precede a ``bytea`` value of each size. The rows of a batch have few different sizes."""

    def __missing__(self, size_bytes: int) -> bytes:
        header = self[size_bytes] = _PAIR.pack(_BYTEA, size_bytes)
        return header


class _TypeColumns(dict[str, bytes]):
    """The packed column ``type`` for each event type."""

    def __missing__(self, type: str) -> bytes:
        name = type.encode()
        column = self[type] = _PAIR.pack(_BYTEA, len(name)) + name
        return column


class PackedHeads(list[tuple[int, int, int, int]]):
    """The ``PackedArray`` of a batch's shards: each one's number, epoch, and head before and after the batch."""

    def packed(self) -> bytes:
        pack, start, bigint = _HEAD.pack, _HEAD_START, _BIGINT
        return b"".join(
            [pack(start, shard, bigint, epoch, bigint, old, bigint, new) for shard, epoch, old, new in self]
        )

    def rows(self) -> Sequence[tuple[Any, ...]]:
        return self


class PackedRecords:
    """The ``PackedArray`` of a batch's records. Each row is packed as it is added, without copying its payload."""

    __slots__ = ("_headers", "_pieces", "_types")

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._headers = _ByteaHeaders()
        self._types = _TypeColumns()

    def __len__(self) -> int:
        return len(self._pieces) // _PIECES

    def add(self, append: Append, log: int, stream_id: int, sequence: int) -> None:
        """Add one row for each event of an append, or one row without a sequence if it has no event.

        The rows follow the given values of the columns ``log`` and ``sequence``. The last has the key and the outcome.

        Raises:
            UnicodeEncodeError: A text is not valid Unicode.
            struct.error: A number does not fit in 64 bits.
        """
        headers, metadata, events, bigint = self._headers, append.metadata, append.events, _BIGINT
        last = log + (len(events) or 1)
        key = outcome = _NULL_BYTEA
        for event in events or _NO_EVENT:
            log += 1
            sequence += 1
            if log == last:
                if append.key is not None:
                    key = append.key.encode()
                    key = headers[len(key)] + key
                if append.outcome is not None:
                    outcome = headers[len(append.outcome)] + append.outcome
            type, payload = self._types[event.type], event.payload
            payload_bytes, metadata_bytes = len(payload), len(metadata)
            size_bytes = _FIXED_BYTES + len(type) + payload_bytes + metadata_bytes + len(key) + len(outcome)
            if events:
                numbers = _pack_numbers(
                    size_bytes, _RECORD_START, log, bigint, stream_id, bigint, sequence,
                    bigint, event.version, bigint, append.time_us, bigint, append.epoch,
                )  # fmt: skip
            else:
                numbers = _NUMBERS_WITHOUT_SEQUENCE.pack(
                    size_bytes - 8, _RECORD_START, log, bigint, stream_id, _NULL_SEQUENCE,
                    event.version, bigint, append.time_us, bigint, append.epoch,
                )  # fmt: skip
            self._pieces += (
                numbers,
                type,
                headers[payload_bytes],
                payload,
                headers[metadata_bytes],
                metadata,
                key,
                outcome,
            )

    def packed(self) -> bytes:
        return b"".join(self._pieces)

    def rows(self) -> Sequence[tuple[Any, ...]]:
        return [_unpacked(self._pieces[start : start + _PIECES]) for start in range(0, len(self._pieces), _PIECES)]


def _unpacked(pieces: Sequence[bytes]) -> tuple[Any, ...]:
    """Return the columns of the row that ``PackedRecords.add`` made these pieces of."""
    numbers, type, _, payload, _, metadata, key, outcome = pieces
    if len(numbers) == _NUMBERS.size:
        columns = _NUMBERS.unpack(numbers)[2::2]
    else:
        log, stream_id, *rest = _NUMBERS_WITHOUT_SEQUENCE.unpack(numbers)[2::2]
        columns = log, stream_id, None, *rest
    return *columns, _value(type), payload, metadata, _value(key), _value(outcome)


def _value(column: bytes) -> bytes | None:
    return None if column == _NULL_BYTEA else column[_PAIR.size :]
