"""Reads the TOML file of ``--config``, and finds the line of each key.

No message quotes a value, because any value may be a secret that was put in the wrong place.
"""

from __future__ import annotations

import codecs
import re
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from enum import IntEnum
from pathlib import Path
from typing import Any, Final, TypeAlias, cast

import click

from actorkit._util.redaction import shown

Key: TypeAlias = tuple[str, ...]
"""The tables that hold a value, and its name, such as ``("sharding", "passivate_after_s")``."""

UNDECODED: Final = "\ufffd"

FILE_MAX_BYTES: Final = 64 << 10
_MARKS: Final = (
    # The mark of UTF-32 begins with that of UTF-16, so it comes first.
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)
_POSITION: Final = re.compile(r"\(at line (\d+), column \d+\)")
_QUOTED: Final = re.compile(r""" (?:'.*'|".*"|\(.*\))""")


class ConfigError(click.ClickException):
    """A mistake in the configuration file or in an environment variable. Like a wrong option, it gives status 2."""

    exit_code = 2


class Layer(IntEnum):
    """Where a value comes from. A higher layer overrides a lower one."""

    FILE = 0
    ENVIRONMENT = 1
    COMMAND_LINE = 2


@dataclass(frozen=True)
class Given:
    """A value that the user has set, and where."""

    value: object = field(repr=False)
    place: str
    """The file, the line and the key; or the name of the variable."""
    layer: Layer = Layer.FILE


def read_text(file: Path, max_bytes: int = FILE_MAX_BYTES) -> str:
    """Read a small text file in any Unicode encoding, with any line ends. Raise ``OSError`` or ``ValueError``.

    Bytes of another encoding become ``UNDECODED``. They do no harm in a comment, so the caller decides.
    """
    with file.open("rb") as opened:
        data = opened.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise ValueError(f"it is larger than {max_bytes >> 10} KiB")
    text = data.decode(_encoding(data), errors="replace")
    # Old Windows tools end a file with Ctrl-Z.
    return re.sub(r"\r+\n|\r", "\n", text).lstrip("\ufeff").removesuffix("\x1a")


def _encoding(data: bytes) -> str:
    for marks, encoding in _MARKS:
        if data.startswith(marks):
            return encoding
    # Without a mark, UTF-16 shows in the zero byte of the first character, which in TOML is ASCII.
    if data[1:2] == b"\0":
        return "utf-16-le"
    if data[:1] == b"\0":
        return "utf-16-be"
    return "utf-8"


def why_unreadable(error: OSError | ValueError) -> str:
    """Return the cause of an error of ``read_text``, without the name of the file."""
    if isinstance(error, OSError):
        return error.strerror or type(error).__name__
    return str(error)


def read_entries(file: Path, max_bytes: int = FILE_MAX_BYTES) -> dict[Key, Given]:
    """Return the values of a TOML file. In keys, a hyphen counts as an underscore."""
    try:
        text = read_text(file, max_bytes)
    except (OSError, ValueError) as error:
        why = why_unreadable(error)
        name = "of --config or ACTORKIT_CONFIG"
        if shown(str(file)) == str(file):
            name = str(file.absolute())
        raise ConfigError(f"The configuration file {name} cannot be read: {why}.") from None
    try:
        # A Decimal keeps its zeros, so that 10.000 need not pass for the whole number 10.
        values = dict(_flattened(tomllib.loads(text, parse_float=Decimal)))
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise ConfigError(_syntax_error(file, text, error)) from None
    lines = _lines(text)
    entries: dict[Key, Given] = {}
    for written, value in values.items():
        key = tuple(name.replace("-", "_") for name in written)
        place = f"{file}, line {lines[written]}: {'.'.join(written)}"
        if UNDECODED in str(value):
            raise ConfigError(f"{place} has a character in an unknown encoding. Save the file as UTF-8.")
        if key in entries:
            raise ConfigError(f"{place} is set twice. Remove it, or {entries[key].place}.")
        entries[key] = Given(value, place)
    return entries


def _syntax_error(file: Path, text: str, error: Exception) -> str:
    if not isinstance(error, tomllib.TOMLDecodeError):
        return f"{file} has a number that is too long, or a value that is nested too deeply. Correct it."
    position = _POSITION.search(str(error))
    if position is None:
        line = _unfinished_line(text)
    else:
        line = int(position[1])
    # The parser quotes the character at which it has stopped.
    cause = _QUOTED.sub("", str(error).rpartition(" (at ")[0])
    advice = 'Write key = "text", key = 5 or key = true, and set each key once.'
    if re.search("[\u00a0\u2018\u2019\u201c\u201d]", text.split("\n")[line - 1]):
        advice = "Replace the line's typographic quotes or non-breaking spaces with plain ones."
    return f"{file}, line {line} is not valid TOML ({cause}). {advice}"


def _flattened(table: Mapping[str, Any], within: Key = ()) -> Iterator[tuple[Key, object]]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flattened(cast("dict[str, Any]", value), (*within, name))
        else:
            yield (*within, name), value


def _statements(text: str) -> Iterator[tuple[int, int, str]]:
    """Yield the first line, the last line and the text of each statement. It ends where it first is valid by itself."""
    lines = text.split("\n")
    start = 0
    for end in range(1, len(lines) + 1):
        # A statement of several lines can only end with a bracket or a quote. Skipping the others keeps this quick.
        if end > start + 1 and not re.search("""[]}"']""", lines[end - 1]):
            continue
        statement = "\n".join(lines[start:end])
        try:
            tomllib.loads(statement)
        except tomllib.TOMLDecodeError:
            continue
        yield start + 1, end, statement
        start = end


def _unfinished_line(text: str) -> int:
    """Return the first line of the statement that the end of the file has cut off."""
    last = max((end for _, end, _ in _statements(text)), default=0)
    return min(last + 1, text.count("\n") + 1)


def _lines(text: str) -> dict[Key, int]:
    """Return the line of each key in a valid file. ``tomllib`` reports none."""
    lines: dict[Key, int] = {}
    header = ""
    for line, _, statement in _statements(text):
        if statement.lstrip().startswith("["):
            header = statement
            parsed = tomllib.loads(header)
        else:
            parsed = tomllib.loads(f"{header}\n{statement}")
        for key, _ in _flattened(parsed):
            lines.setdefault(key, line)
    return lines
