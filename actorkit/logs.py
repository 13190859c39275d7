"""Structured logs: one line is one event with fields, and every line of a handler says whose it is.

An entity handles one call at a time, without waiting: ``here`` says which, on each thread. A plain actor may wait, so
its fields are a context variable, ``current``, which follows it through its awaits and never reaches another actor's
lines. ``configure`` installs the processor that reads both; applications with a structlog set-up of their own add
``add_context`` to their processors.
"""

from __future__ import annotations

import io
import logging
import sys
import textwrap
import threading
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, Protocol, TextIO, cast

import structlog

from actorkit._util.log_writer import LogWriter
from actorkit._util.terminal import printable

__all__ = ["InProgress", "add_context", "configure", "current", "drain", "here", "logger"]


class InProgress(Protocol):
    """An entity's decision, as those know it who find it by their thread."""

    made: list[Any]
    """The calls that its handler has made."""
    nested_context: dict[str, str] | None
    """The context inside an ``actorkit.context`` block of the handler."""

    def context_values(self) -> dict[str, str]:
        """Returns the context that applies to the handler now."""
        ...

    def log_fields(self) -> Mapping[str, str]:
        """``entity``, ``command`` and ``trace``, asked for when a line is written; empty ones are left out."""
        ...


_writers: Final[dict[int, LogWriter]] = {}
"""One for each stream."""


class _Here(threading.local):
    decision: InProgress | None = None


here: Final = _Here()
"""``here.decision``: the entity's decision that is in progress on this thread, if there is one."""

current: Final[ContextVar[Mapping[str, str] | None]] = ContextVar("actorkit_log_fields", default=None)
"""The fields of the plain actor that runs here, if there is one."""


def add_context(_logger: Any, _method: str, line: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """A structlog processor: adds the fields of the entity or actor that runs; what the line says itself is kept."""
    decision = here.decision
    fields = current.get() if decision is None else decision.log_fields()
    for name, value in (fields or {}).items():
        if value:
            line.setdefault(name, value)
    return line


def configure(*, json: bool = False, level: int | str = logging.INFO, stream: TextIO | None = None) -> None:
    """Sets structlog up for the process: one JSON object a line, or columns for people.

    ``level`` is a number of ``logging`` or its name; lines below it cost next to nothing. ``stream`` defaults to
    stderr. Nothing waits for whoever reads it: up to 10,000 lines wait for a thread that writes them, and what finds no
    room is lost. Raises ``ValueError`` on an unknown level.
    """
    threshold = logging.getLevelNamesMapping().get(level.upper()) if isinstance(level, str) else level
    if threshold is None:
        raise ValueError(f"{level!r} is not a log level. Use one of {', '.join(logging.getLevelNamesMapping())}.")
    out = stream if stream is not None else sys.stderr
    processors: list[Any] = [
        add_context,
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.StackInfoRenderer(),
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if json:
        # Local variables stay out of tracebacks: they may hold anything, secrets included.
        tracebacks = structlog.processors.ExceptionRenderer(
            structlog.tracebacks.ExceptionDictTransformer(show_locals=False)
        )
        processors += [tracebacks, structlog.processors.JSONRenderer(default=repr)]
    else:
        renderer = structlog.dev.ConsoleRenderer(colors=_is_terminal(out), exception_formatter=_write_traceback)
        processors += [_escape_controls, renderer]
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.WriteLoggerFactory(_writer(out)),
        cache_logger_on_first_use=False,
    )


class _Escaped(NamedTuple):
    """Stands for a value whose own text has control characters."""

    text: str

    def __repr__(self) -> str:
        return self.text


def _escape_controls(_logger: Any, _method: str, line: MutableMapping[str, Any]) -> dict[str, Any]:
    """A structlog processor for the console: users' text can neither control the terminal nor fake a log line."""
    escaped: dict[str, Any] = {}
    for name, value in line.items():
        if name == "event":
            value = printable(str(value))
        elif name in ("stack", "exception"):
            value = value and _indented(str(value))
        elif name != "exc_info":
            text = value if isinstance(value, str) else repr(value)
            if printable(text) != text:
                value = _Escaped(printable(repr(value)))
        escaped[printable(name)] = value
    return escaped


def _write_traceback(out: TextIO, exc_info: structlog.typing.ExcInfo) -> None:
    text = io.StringIO()
    structlog.dev.plain_traceback(text, exc_info)
    out.write(_indented(text.getvalue()))


def _indented(text: str) -> str:
    return textwrap.indent(printable(text, keep_newlines=True), "    ")


# Celery, mod_wsgi and others replace sys.stderr with an object that has little more than `write`. Without a console
# it is None.


def _is_terminal(stream: TextIO) -> bool:
    try:
        return stream.isatty()
    except (AttributeError, OSError, ValueError):
        return False


def _has_descriptor(stream: TextIO) -> bool:
    try:
        return stream.fileno() >= 0
    except (AttributeError, NotImplementedError, OSError, TypeError, ValueError):
        return False


class _DirectWriter:
    """Writes to a stream that has no file descriptor. A line that the stream does not take is lost."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> None:
        with suppress(AttributeError, OSError, ValueError):
            self._stream.write(text)
            self._stream.flush()

    def flush(self) -> None:
        """Does nothing: ``write`` has flushed."""


def _writer(stream: TextIO) -> TextIO:
    """Returns the writer for a stream. A stream without a file descriptor is written at once."""
    if not _has_descriptor(stream):
        return cast("TextIO", _DirectWriter(stream))
    writer = _writers.get(id(stream))
    if writer is None:
        writer = _writers[id(stream)] = LogWriter(stream)
    return cast("TextIO", writer)


def drain() -> None:
    """Waits for a second at most until all lines are written: for a process that ends without cleaning up."""
    for writer in _writers.values():
        writer.drain()


def logger(**fields: str) -> Any:
    """A structlog logger bound to fields; it follows whatever ``configure`` says when a line is written."""
    return structlog.get_logger(**fields)
