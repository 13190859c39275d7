"""Records that are stored beside events: who caused them, how their command ended, and the calls that it sent.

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
    """The origin of an event: who caused it. Its time, epoch and idempotency key are columns of their own."""

    command_id: str
    handler: str
    correlation: str = ""
    causation: str = ""
    trace_parent: str = ""
    stamp: int = 0
    """The node's hybrid logical clock: greater than the stamp of every cause. 0 in records of earlier releases."""
    origin: Origin | None = None
    """Must stay the last field, because the stores index its last bytes. Add new fields to ``Origin``."""

    @property
    def context(self) -> dict[str, str]:
        return {} if self.origin is None else self.origin.context


class CommandOutcome(msgspec.Struct, frozen=True, array_like=True):
    """The end of a command: a reply, or a refusal (then ``code`` is set)."""

    digest: bytes
    """The digest of the handler and its arguments, where the command had an idempotency key."""
    reply: msgspec.Raw = msgspec.Raw(b"\xc0")
    code: str = ""
    args: tuple[Any, ...] = ()
    attributes: dict[str, Any] = {}

    def rejection(self) -> Rejected | None:
        return Rejected.rebuild(self.code, self.attributes, self.args) if self.code else None


class StoredCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call that was sent, or that an entity wants to be reminded of."""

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
    """The digest of the call's meaning: a release that knows only some of its parts checks that they mean the same."""
    origin: Origin | None = None


class _CommandId(msgspec.Struct, array_like=True, gc=False):
    """The first field of ``Metadata``. Decoding skips the others."""

    command_id: str


_decode_command_ids = msgspec.msgpack.Decoder(list[_CommandId]).decode
_encoder = msgspec.msgpack.Encoder()
_KEYLESS_HEAD, _, _KEYLESS_TAIL = _encoder.encode(CommandOutcome(b"", msgspec.Raw(b"\xc1"))).partition(b"\xc1")
"""An outcome without a digest around its reply: most are of that form. (MessagePack itself never uses 0xc1.)"""

encode_metadata: Callable[[Metadata], bytes] = _encoder.encode
encode_stored_call: Callable[[StoredCall], bytes] = _encoder.encode
decode_stored_call: Callable[[bytes], StoredCall] = msgspec.msgpack.Decoder(StoredCall).decode
decode_metadata: Callable[[bytes], Metadata] = msgspec.msgpack.Decoder(Metadata).decode
decode_outcome: Callable[[bytes], CommandOutcome] = msgspec.msgpack.Decoder(CommandOutcome, ext_hook=restored).decode


def metadata_of(command_id: str, handler: str, trace: Trace, stamp: int) -> bytes:
    """Encodes the ``Metadata`` of a command. A command without an origin takes no byte for it."""
    fields = command_id, handler, trace.correlation or command_id, trace.causation, trace.trace_parent, stamp
    return _encoder.encode(fields if trace.origin is None else (*fields, trace.origin))


def stamp_of(metadata: bytes) -> int:
    """Returns a record's stamp, or 0 if it has none. Damaged metadata is left for the record's readers to report."""
    try:
        return decode_metadata(metadata).stamp
    except (msgspec.MsgspecError, ValueError):
        return 0


def command_ids_of(metadata: bytes, count: int) -> list[str] | None:
    """Returns the command ids in the concatenated metadata of ``count`` records, or ``None`` if it is anything else."""
    array_header = b"\xdd" + count.to_bytes(4)
    try:
        return list(map(attrgetter("command_id"), _decode_command_ids(array_header + metadata)))
    except (msgspec.MsgspecError, ValueError):
        return None


def encode_outcome(digest: bytes, reply: bytes) -> bytes:
    """Encodes the outcome of a command that has replied; ``reply`` is MessagePack already, made by the handler's
    signature."""
    if not digest:
        return _KEYLESS_HEAD + reply + _KEYLESS_TAIL
    return _encoder.encode(CommandOutcome(digest, msgspec.Raw(reply)))


def encode_rejection(digest: bytes, rejected: Rejected) -> bytes:
    """Encodes the outcome of a refused command. Raises ``TypeError``, ``ValueError`` or ``OverflowError`` where a part
    of the refusal has no stored form."""
    attributes = {name: tagged(value, name) for name, value in vars(rejected).items()}
    args = tuple(tagged(value, "an argument") for value in rejected.args)
    return _encoder.encode(CommandOutcome(digest, code=rejected.code, args=args, attributes=attributes))
