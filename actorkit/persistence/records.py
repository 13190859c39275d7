"""The stored formats that accompany events: their metadata, their command's outcome, and the calls that it sent.

All are MessagePack arrays, kept small because every event carries them.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

import msgspec

from actorkit.errors import Rejected
from actorkit.ids import Origin, Trace
from actorkit.serialization.untyped import restored, tagged

__all__ = [
    "CommandOutcome",
    "Metadata",
    "StoredCall",
    "command_ids_of",
    "decode_metadata",
    "decode_outcome",
    "decode_stored_call",
    "encode_metadata",
    "encode_outcome",
    "encode_rejection",
    "encode_stored_call",
    "metadata_of",
    "stamp_of",
]


class Metadata(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The command that emitted an event, and its causes. The time, epoch and idempotency key are separate columns."""

    command_id: str
    handler: str
    correlation: str = ""
    causation: str = ""
    trace_parent: str = ""
    stamp: int = 0
    """The node's hybrid logical clock: greater than the stamp of every cause. 0 in records of earlier releases."""
    origin: Origin | None = None
    """The call's context and cause. It must stay the last field, because the stores index its last bytes.

    Add new fields to ``Origin`` instead.
    """

    @property
    def context(self) -> dict[str, str]:
        return {} if self.origin is None else self.origin.context


class CommandOutcome(msgspec.Struct, frozen=True, array_like=True):
    """The stored result of a command: a reply, or a rejection if ``code`` is set."""

    digest: bytes
    """The digest of the handler and its arguments, where the command had an idempotency key."""
    reply: msgspec.Raw = msgspec.Raw(b"\xc0")
    code: str = ""
    args: tuple[Any, ...] = ()
    attributes: dict[str, Any] = {}

    def rejection(self) -> Rejected | None:
        return Rejected.rebuild(self.code, self.attributes, self.args) if self.code else None


class StoredCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored form of a message or a reminder: a call to be made later."""

    target: str
    """The stream of the entity that is called."""
    handler: str
    arguments: bytes
    """A MessagePack map by the names of the parameters, with every value."""
    correlation: str = ""
    causation: str = ""
    trace_parent: str = ""
    tries: int = 0
    """The number of times that a reminder's command has failed."""
    digest: bytes = b""
    """The digest of the arguments. A release that drops unknown ones uses it to check that they had their defaults."""
    origin: Origin | None = None


class _CommandId(msgspec.Struct, array_like=True, gc=False):
    """The first field of ``Metadata``. Decoding skips the others."""

    command_id: str


_decode_command_ids = msgspec.msgpack.Decoder(list[_CommandId]).decode
_encoder = msgspec.msgpack.Encoder()
_KEYLESS_HEAD, _, _KEYLESS_TAIL = _encoder.encode(CommandOutcome(b"", msgspec.Raw(b"\xc1"))).partition(b"\xc1")
"""The bytes before and after the reply in an outcome without a digest. MessagePack never uses the byte 0xc1."""

encode_metadata: Callable[[Metadata], bytes] = _encoder.encode
encode_stored_call: Callable[[StoredCall], bytes] = _encoder.encode
decode_stored_call: Callable[[bytes], StoredCall] = msgspec.msgpack.Decoder(StoredCall).decode
decode_metadata: Callable[[bytes], Metadata] = msgspec.msgpack.Decoder(Metadata).decode
decode_outcome: Callable[[bytes], CommandOutcome] = msgspec.msgpack.Decoder(CommandOutcome, ext_hook=restored).decode


def metadata_of(command_id: str, handler: str, trace: Trace, stamp: int) -> bytes:
    """Encode the ``Metadata`` of a command. A command without an origin takes no byte for it."""
    fields = command_id, handler, trace.correlation or command_id, trace.causation, trace.trace_parent, stamp
    return _encoder.encode(fields if trace.origin is None else (*fields, trace.origin))


def stamp_of(metadata: bytes) -> int:
    """Return a record's stamp, or 0 if it has none. Damaged metadata is left for the record's readers to report."""
    try:
        return decode_metadata(metadata).stamp
    except (msgspec.MsgspecError, ValueError):
        return 0


def command_ids_of(metadata: bytes, count: int) -> list[str] | None:
    """Return the command ids in the concatenated metadata of ``count`` records, or ``None`` if it is anything else."""
    array_header = b"\xdd" + count.to_bytes(4)
    try:
        return list(map(attrgetter("command_id"), _decode_command_ids(array_header + metadata)))
    except (msgspec.MsgspecError, ValueError):
        return None


def encode_outcome(digest: bytes, reply: bytes) -> bytes:
    """Encode the outcome of a command that has replied. ``reply`` is already serialized."""
    if not digest:
        return _KEYLESS_HEAD + reply + _KEYLESS_TAIL
    return _encoder.encode(CommandOutcome(digest, msgspec.Raw(reply)))


def encode_rejection(digest: bytes, rejected: Rejected) -> bytes:
    """Encode the outcome of a rejected command.

    Raises ``TypeError``, ``ValueError`` or ``OverflowError`` if a part of the rejection cannot be serialized.
    """
    attributes = {name: tagged(value, name) for name, value in vars(rejected).items()}
    args = tuple(tagged(value, "an argument") for value in rejected.args)
    return _encoder.encode(CommandOutcome(digest, code=rejected.code, args=args, attributes=attributes))
