"""Untyped values as MessagePack: for what no type is declared of, as the facts of a refusal.

Beyond what MessagePack has itself, tuples, sets, moments, durations, decimals and UUIDs come back as they were.
Whatever else would come back as something poorer, and is refused. So are members of enums that are numbers: these may
stand for others in another release, and nothing is declared that would tell.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, cast
from uuid import UUID

import msgspec

__all__ = ["restored", "tagged"]

_PLAIN: Final = (str, int, float, bool, bytes, type(None))
_CODES: Final[tuple[type[Any], ...]] = (
    *(tuple, set, frozenset),
    *(datetime, date, time, timedelta, Decimal, UUID),
)
"""MessagePack's own extensions: the code of each is its place here, so new ones go to the end."""
_COLLECTIONS: Final = 3

_encode: Final = msgspec.msgpack.Encoder().encode


def tagged(value: Any, name: str) -> Any:
    """The value in a form that an encoder of MessagePack takes.

    Raises ``TypeError`` for what has none; ``name`` is that of the value, for the text.
    """
    cls = type(value)  # pyright: ignore[reportUnknownVariableType]
    if cls in _PLAIN:
        return value
    if cls is list:
        return [tagged(each, f"{name}[...]") for each in value]
    if cls is dict:
        for key in value:
            if not isinstance(key, _PLAIN):
                raise TypeError(
                    f"A key of {name} is {repr(key)[:100]}, which cannot be stored. Use text, bytes or numbers as keys."
                )
        return {tagged(key, f"a key of {name}"): tagged(each, f"{name}[{key!r}]") for key, each in value.items()}
    if cls in _CODES:
        code = _CODES.index(cls)
        if code < _COLLECTIONS:
            parts = [tagged(each, f"{name}[...]") for each in cast("Iterable[Any]", value)]
        else:
            parts = msgspec.to_builtins(value)
        return msgspec.msgpack.Ext(code, _encode(parts))
    if isinstance(value, enum.StrEnum):
        return value.value
    raise TypeError(
        f"{name} is {repr(value)[:100]}, which would be read back as a different value. Use numbers, text, bytes, "
        "dates, or lists, tuples, sets or dicts of these. For an enum member, use its name."
    )


def restored(code: int, data: memoryview) -> Any:
    """Reads an extension; for a decoder's ``ext_hook``. Raises ``ValueError`` for one that is not known."""
    if not 0 <= code < len(_CODES):
        raise ValueError(f"The MessagePack extension type {code} is unknown.")
    return cast("object", msgspec.msgpack.decode(data, type=_CODES[code], ext_hook=restored))
