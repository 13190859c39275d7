"""Describes errors in text that every journal can store."""

from __future__ import annotations

from pathlib import Path
from traceback import extract_tb
from typing import Final

_TEXT_MAX_CHARS: Final = 1_000
_OWN_CODE: Final = str(Path(__file__).parents[2] / "_")[:-1]


def storable(text: str) -> str:
    """Shorten a text, and escape NUL (PostgreSQL rejects it) and lone surrogates (UTF-8 has none)."""
    if len(text) <= _TEXT_MAX_CHARS and text.isascii() and "\0" not in text:
        return text
    escaped = text[:_TEXT_MAX_CHARS].encode(errors="backslashreplace").decode().replace("\0", "\\x00")
    return escaped[:_TEXT_MAX_CHARS]


def error_text(error: BaseException) -> str:
    """Return the class name and the message of an error, as storable text."""
    try:
        message = str(error)
    except Exception:  # noqa: BLE001 - the error's own __str__ may raise anything
        message = ""
    return storable(": ".join(filter(None, (type(error).__name__, message))))


def located_error_text(error: BaseException) -> str:
    """Return ``error_text(error)``, followed by the file and line of its innermost frame outside of actorkit."""
    frames = [frame for frame in extract_tb(error.__traceback__) if not frame.filename.startswith(_OWN_CODE)]
    where = f", at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
    return storable(error_text(error) + where)
