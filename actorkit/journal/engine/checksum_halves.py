"""Computes the two halves of a record's checksum. ``checksums`` describes them, and checks the records that are read.

Every append calls these functions, so they are compiled. A damaged column can hold a value of any class, and a caller
may pass any buffer. So most parameters are declared as ``Any``.
"""

from __future__ import annotations

from typing import Any, Final
from zlib import crc32

HALF: Final = 0xFFFF
_SIGN: Final = 0x8000


def event_checksum(stream: str, sequence: int, type: str, version: Any, payload: Any) -> int:
    """Return the low half of a checksum."""
    return crc32(payload, event_seed(stream, type, version) + sequence) & HALF


def event_seed(stream: str, type: str, version: Any) -> int:
    """Return 31 bits, which leave room for adding a sequence."""
    return crc32(b"%b %b %d" % (stream.encode(), type.encode(), version)) >> 1


def command_checksum(time_us: Any, epoch: Any, metadata: Any, key: Any, outcome: Any) -> int:
    """Return the high half of a checksum. The sum of both halves fits into a signed column of 32 bits."""
    data = b"%d %d %b %b %b" % (time_us, epoch, metadata, (key or "").encode(), outcome or b"")
    return ((crc32(data) & HALF) - _SIGN) << 16
