"""Snapshots: an entity's state as bytes, to make recovery short. Always expendable, never trusted blindly.

A snapshot gives what the events give, or there is none. When it is made it is read again and compared with the state.
It names the event that it was taken after (by a digest of the whole record, so that a journal which has gone another
way is noticed) and the code that has made the state (``fingerprint``), and carries a checksum. Whatever does not fit is
ignored, and recovery takes an older one or none.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final

import msgspec

from actorkit.journal.protocols import Append, NewEvent, Recorded, StoredSnapshot
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.state import State
from actorkit.serialization.encoding import UNDECODABLE, encoder_of
from actorkit.serialization.fingerprint import fingerprint
from actorkit.serialization.models import dumped, loaded
from actorkit.serialization.values import find_alteration, find_shared_object

__all__ = [
    "OTHER_CODE",
    "OTHER_HISTORY",
    "UNFIT",
    "append_digest",
    "encode_snapshot",
    "encode_state",
    "event_digest",
    "next_snapshot",
    "not_given_again",
    "restore_state",
]

_CHECKSUM_BYTES = 16
_BYTES_PER_EVENT = 100
_NEVER = 1 << 62
OTHER_CODE: Final = "made by other code: the @applies methods, or code that they use, have changed"
"""The reason for ignoring a snapshot that was right under an earlier release."""
OTHER_HISTORY: Final = "from another history: its last event differs from the journal's"
UNFIT: Final = "undecodable"


class SnapshotBody(msgspec.Struct, frozen=True, array_like=True):
    """The content of the stored bytes after their checksum."""

    format: int
    event: bytes
    code: bytes
    state: bytes


_encoder = msgspec.msgpack.Encoder(enc_hook=dumped)
_decoder = msgspec.msgpack.Decoder(SnapshotBody)
_FORMAT = 1


def event_digest(event: Recorded) -> bytes:
    """The identity of one event: equal only for the same event with the same cause, time and epoch."""
    return _digest(event, event.sequence, event)


def append_digest(append: Append) -> bytes:
    """The digest of the last event of an append, as ``event_digest`` gives it once it is stored."""
    return _digest(append, append.expected + len(append.events), append.events[-1])


def _digest(of: Recorded | Append, sequence: int, event: Recorded | NewEvent) -> bytes:
    parts = of.stream, sequence, event.type, event.version, of.time_us, of.epoch, event.payload, of.metadata
    return blake2b(_encoder.encode(parts), digest_size=16).digest()


def encode_state(state: Any) -> bytes:
    """Encodes a state. Raises ``ValueError``, with the name of the field, where it cannot."""
    try:
        return encoder_of(state.__class__)(state)
    except Exception as error:
        raise ValueError(f"{_unencodable_field(state)} cannot be encoded: {error}") from error


def _unencodable_field(state: Any) -> str:
    for name in state.__struct_fields__:
        try:
            _encoder.encode(getattr(state, name))
        except Exception:  # noqa: BLE001 - that is the question
            return str(name)
    return "it"


def not_given_again(state: Any, encoded: bytes) -> str | None:
    """Says which part of the state its bytes do not give again; ``None``: they give all of it."""
    return find_alteration(
        state, msgspec.msgpack.decode(encoded, type=state.__class__, dec_hook=loaded)
    ) or find_shared_object(state)


def encode_snapshot(
    entity_type: EntityType, stream: str, sequence: int, time_us: int, event: bytes, state: Any
) -> StoredSnapshot:
    """Encodes a snapshot; ``event`` is the digest of the event with this sequence.

    Raises ``ValueError`` where the state cannot be encoded or would come back as another one, and whatever comparing it
    raises.
    """
    encoded = encode_state(state)
    why = not_given_again(state, encoded)
    if why is not None:
        raise ValueError(why)
    body = _encoder.encode(SnapshotBody(_FORMAT, event, fingerprint(entity_type.state), encoded))
    checksum = blake2b(body, digest_size=_CHECKSUM_BYTES).digest()
    return StoredSnapshot(stream, sequence, time_us, checksum + body)


def restore_state(entity_type: EntityType, stored: StoredSnapshot, event: Recorded | None) -> State | str:
    """The state in a snapshot, or why it is not usable. ``event`` is the one that the journal has in its place."""
    checksum, body = stored.payload[:_CHECKSUM_BYTES], stored.payload[_CHECKSUM_BYTES:]
    if blake2b(body, digest_size=_CHECKSUM_BYTES).digest() != checksum:
        return "corrupt"
    try:
        opened = _decoder.decode(body)
        if opened.format != _FORMAT:
            return "in another format"
        if opened.code != fingerprint(entity_type.state):
            return OTHER_CODE
        if event is None or event.sequence != stored.sequence or event_digest(event) != opened.event:
            return OTHER_HISTORY
        return msgspec.msgpack.decode(opened.state, type=entity_type.state, dec_hook=loaded)
    except UNDECODABLE:
        return UNFIT


def next_snapshot(sequence: int, size_bytes: int, every_events: int) -> int:
    """The sequence at which the next snapshot is due, after one of this size at this sequence.

    A snapshot costs time in proportion to its size. Waiting for ``size / 100`` events at least keeps that cost per
    event bounded, however large the state grows. ``every_events`` of 0: never.
    """
    return sequence + max(every_events, size_bytes // _BYTES_PER_EVENT) if every_events else _NEVER
