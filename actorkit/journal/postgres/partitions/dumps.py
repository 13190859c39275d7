"""Splits the SQL that ``pg_dump`` writes into steps that do not depend on its version, on ``psql`` or on any role."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

_BATCH_BYTES: Final = 4 << 20
_NAME: Final = r'"(?:[^"]|"")+"|[^\s".,()]+'
_HEADING: Final = re.compile(rb"-- (?:Data for )?Name: .*; Type: ([A-Z ]+); Schema: ")
_ENDING: Final = re.compile(
    rb"(--)?$|-- PostgreSQL database dump|\\unrestrict |SET default_table\w+ = .*;$|ALTER .* OWNER TO .*;$"
)
"""The lines that follow an object's definition. The same text inside a definition belongs to a function's body."""


class Statement(NamedTuple):
    sql: bytes
    encoding: str
    kind: Literal["definition", "optional", "owner", "privilege"]


class Rows(NamedTuple):
    """A batch of a table's rows, in the text format of ``COPY``."""

    table: bytes
    """The table and its columns, as the ``COPY`` statement names them."""
    encoding: str
    data: bytes


def names_in(sql: str) -> list[str]:
    """Return the names in SQL such as ``schema.table (column, "other column")``, without their quotes."""
    return [name[1:-1].replace('""', '"') if name[0] == '"' else name for name in re.findall(_NAME, sql)]


def steps_of(dump: Iterator[bytes]) -> Iterator[Statement | Rows]:
    """Yield the steps for the lines of a dump. The caller creates the schema, and applies the session's settings."""
    encoding, kind = "UTF8", b""
    entry: list[bytes] = []
    for line in dump:
        if heading := _HEADING.match(line):
            yield from _statements(kind, entry, encoding)
            kind, entry = heading[1], []
        elif not kind:
            if line.startswith(b"SET client_encoding = "):
                encoding = line.split(b"'")[1].decode()
        elif kind == b"TABLE DATA" and line.startswith(b"COPY "):
            yield from _batches(line.removeprefix(b"COPY ").rpartition(b" FROM stdin;")[0], dump, encoding)
        else:
            entry.append(line)
    yield from _statements(kind, entry, encoding)


def _statements(kind: bytes, entry: list[bytes], encoding: str) -> Iterator[Statement]:
    is_privilege = kind.endswith(b"ACL")
    ending: list[bytes] = []
    while entry and (is_privilege or _ENDING.match(entry[-1])):
        ending.insert(0, entry.pop())
    if entry and kind != b"SCHEMA":
        # Only an object's owner may comment on it, and the schema may be another role's.
        yield Statement(b"".join(entry), encoding, "optional" if kind == b"COMMENT" else "definition")
    for line in ending:
        if line.startswith(b"SET default_table"):
            yield Statement(b"SET LOCAL" + line.removeprefix(b"SET"), encoding, "optional")
        elif line.rstrip().endswith(b";"):
            yield Statement(line, encoding, "privilege" if is_privilege else "owner")


def _batches(table: bytes, dump: Iterator[bytes], encoding: str) -> Iterator[Rows]:
    data = bytearray()
    for line in dump:
        if line == b"\\.\n":
            break
        data += line
        if len(data) >= _BATCH_BYTES:
            yield Rows(table, encoding, bytes(data))
            data.clear()
    if data:
        yield Rows(table, encoding, bytes(data))
