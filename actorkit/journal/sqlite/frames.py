"""The frames between a journal and its append process: batches one way, what became of them the other.

A frame is its length in four bytes, big-endian, and a MessagePack value. Answers come in the order of the batches.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

import msgspec

from actorkit.errors import AppendUncertain, JournalCorrupt, JournalError, JournalFailed, JournalUnavailable
from actorkit.journal.protocols import Append, Appended, AppendResult, Conflict, Fenced, Gone, Refused
from actorkit.journal.settings import SqliteSettings

__all__ = [
    "ANSWER_MAX_BYTES",
    "FORMAT",
    "HEADER_BYTES",
    "Receipt",
    "Setup",
    "decode_batch",
    "error_of",
    "frame",
    "frame_batch",
    "length_of",
    "receipt_of",
    "results_of",
]

HEADER_BYTES: Final = 4
ANSWER_MAX_BYTES: Final = 64 << 20
"""No answer is longer. Text that somebody printed between the answers seems to be: its first letter stands for more."""


class Setup(msgspec.Struct, frozen=True):
    """The first frame: which file, and how."""

    file: bytes
    """The path as the file system has it, which need not be UTF-8."""
    settings: SqliteSettings
    format: str


class Receipt(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of one batch; to ``Setup``: that the file is open, or why not. After a ``JournalFailed`` there comes
    one more answer that says so, to whoever waits or to nobody, and nothing else.
    """

    results: list[Appended | tuple[int, int | str]] = []
    """The result of each append; for one that is not stored, the kind of result and its detail."""
    error: tuple[str, str] | None = None
    """The error, if the batch as a whole has failed."""


FORMAT: Final = repr([(cls.__name__, *cls.__struct_fields__) for cls in (Append, Appended, Receipt, SqliteSettings)])
"""The form of the frames. Where the program was replaced on disk while it runs, the append process is of the new
one."""

_FENCED, _CONFLICT, _REFUSED, _CORRUPT, _GONE = range(5)
_ERRORS: dict[str, type[JournalError]] = {
    error.__name__: error
    for error in (AppendUncertain, JournalCorrupt, JournalError, JournalFailed, JournalUnavailable)
}
_UNFIT = (UnicodeEncodeError, OverflowError, TypeError, msgspec.ValidationError)
_decoder = msgspec.msgpack.Decoder(list[Append | str])


def frame(value: object) -> bytes:
    """Encodes one frame. Raises ``UnicodeEncodeError`` or ``OverflowError`` for what MessagePack cannot hold."""
    content = msgspec.msgpack.encode(value)
    return struct.pack(">I", len(content)) + content


def length_of(header: bytes | bytearray) -> int:
    (length,) = struct.unpack(">I", header)
    assert isinstance(length, int)
    return length


def frame_batch(batch: Sequence[Append]) -> bytes:
    """Frames a batch. An append that MessagePack cannot hold travels as the reason, so that all keep their order."""
    try:
        return frame(batch)
    except _UNFIT:
        return frame([_as_read(append) for append in batch])


def decode_batch(content: bytes) -> list[Append | str]:
    """Reads a batch. An append with a value of another type than declared becomes the reason to refuse it."""
    try:
        return _decoder.decode(content)
    except msgspec.ValidationError:
        return [_as_read(append) for append in msgspec.msgpack.decode(content, type=list[msgspec.Raw])]


def _as_read(append: Append | msgspec.Raw) -> Append | str:
    try:
        # A key may be of a subclass of str.
        return _decoder.decode(msgspec.msgpack.encode([append], enc_hook=str.__str__))[0]
    except _UNFIT as error:
        return f"it has text that is not UTF-8, a number beyond 64 bits, or a value of a wrong type: {error}"


def receipt_of(results: Sequence[AppendResult]) -> Receipt:
    """Returns the answer that is sent for the results of a batch."""
    return Receipt([result if isinstance(result, Appended) else _described(result) for result in results])


def _described(result: Fenced | Conflict | Gone | Refused | JournalCorrupt) -> tuple[int, int | str]:
    match result:
        case Fenced(epoch=epoch):
            return _FENCED, epoch
        case Conflict(sequence=sequence):
            return _CONFLICT, sequence
        case Gone():
            return _GONE, 0
        case Refused(why=why):
            return _REFUSED, why
        case JournalCorrupt():
            return _CORRUPT, str(result)


def results_of(answer: Receipt) -> list[AppendResult]:
    """The results of a batch. Raises the ``JournalError`` that it failed with."""
    error = error_of(answer)
    if error is not None:
        raise error
    return [each if isinstance(each, Appended) else _result(*each) for each in answer.results]


def error_of(answer: Receipt) -> JournalError | None:
    """Returns the error of the batch as a whole, if it has failed."""
    if answer.error is None:
        return None
    name, text = answer.error
    return _ERRORS.get(name, AppendUncertain)(text)


def _result(kind: int, what: int | str) -> AppendResult:
    if isinstance(what, str):
        return Refused(what) if kind == _REFUSED else JournalCorrupt(what)
    if kind == _GONE:
        return Gone()
    return Fenced(what) if kind == _FENCED else Conflict(what)
