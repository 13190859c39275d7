"""Decodes stored values for display, without their classes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec

from actorkit.persistence.encoding import UNDECODABLE
from actorkit.persistence.history import plain

__all__ = ["decoded", "microseconds_of", "time_of"]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_LAST_US: Final = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND


def decoded(data: bytes) -> Any:
    """MessagePack as a plain value. Gives the size instead if only the value's class can decode it."""
    try:
        return plain(msgspec.msgpack.decode(data))
    except (*UNDECODABLE, TypeError):
        return f"{len(data):,} bytes"


def time_of(time_us: int) -> datetime:
    """Converts microseconds since 1970 UTC. A time after the year 9999 becomes the last one in it."""
    return _EPOCH + min(time_us, _LAST_US) * _MICROSECOND


def microseconds_of(time: datetime) -> int:
    """Converts to microseconds since 1970 UTC. A datetime without a UTC offset is taken as UTC."""
    return ((time if time.tzinfo else time.replace(tzinfo=UTC)) - _EPOCH) // _MICROSECOND
