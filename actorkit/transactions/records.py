"""The stored description of a transaction. This module does no I/O.

Each entity of a transaction stores one append, in its own stream. All of these have the transaction's id as their
command id, and the same idempotency key: the caller's, or else that id. The outcome of each append contains the same
``TransactionRecord``. An append without events is a record of its own, with the sequence 0.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from actorkit.errors import Rejected
from actorkit.persistence.records import decode_outcome

ID_PREFIX: Final = "tx:"


class Share(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The events that one entity has in a transaction: the versions ``after + 1`` to ``after + events``."""

    stream: str
    after: int
    events: int
    """0 if the transaction was rejected, or if this entity's calls changed nothing."""


class CallRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One call of a transaction."""

    share: int
    """The index of the call's entity in ``TransactionRecord.shares``."""
    handler: str
    reply: bytes
    """The serialized reply. It is empty if the transaction was rejected."""
    digest: bytes
    """A hash of the handler and the arguments, to detect a reused idempotency key. It may be empty without a key."""


class TransactionRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The entities, calls and result of one transaction."""

    id: str
    shares: tuple[Share, ...]
    """One item for each entity, in the order in which they ran. The last one's append committed the transaction."""
    calls: tuple[CallRecord, ...]
    """The calls, in the caller's order."""
    rejected: int | None = None
    """The index of the call that was rejected, or ``None`` if the transaction took effect."""
    rejection: bytes = b""
    """That call's rejection, as ``encode_rejection`` returns it."""

    def error(self) -> Rejected | None:
        """Return the rejection, or ``None`` if the transaction took effect."""
        return None if self.rejected is None else decode_outcome(self.rejection).rejection()


encode_record: Final[Callable[[TransactionRecord], bytes]] = msgspec.msgpack.Encoder().encode
decode_record: Final[Callable[[bytes], TransactionRecord]] = msgspec.msgpack.Decoder(TransactionRecord).decode


def is_transaction_id(command_id: str) -> bool:
    """Return whether a record with this command id belongs to a transaction."""
    # The id of a message begins with its sender, whose name has a slash.
    return command_id.startswith(ID_PREFIX) and "/" not in command_id


def record_in(outcome: bytes | None) -> TransactionRecord | None:
    """Return the transaction that a stored outcome describes, or ``None`` for the outcome of another command.

    Only the last record of an append has an outcome. Raises one of ``UNDECODABLE`` if the outcome is damaged.
    """
    stored = b"" if outcome is None else decode_outcome(outcome).transaction
    return decode_record(stored) if stored else None
