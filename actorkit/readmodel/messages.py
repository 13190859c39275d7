"""The messages of the anti-entropy protocol. Any of them may be lost or late without making a view wrong.

Each message carries the journal's ``generation``, which changes when the journal may have lost commits, as after a
restore. A message from another generation is discarded.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from actorkit.readmodel.documents import Version

__all__ = ["Digest", "DigestRequest", "DocumentVersion", "Message", "Updates", "Want"]


class DigestRequest(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-ask"):
    """A request for the receiver's ``Digest``."""

    generation: int
    asked_s: float
    """The time of the request on the sender's clock. The ``Digest`` echoes it."""


class DocumentVersion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of a digest: the version and the staleness of the sender's document of one shard."""

    shard: int
    epoch: int
    rotation: int
    clock: int
    age_ms: int
    """The maximum age of a commit that the document may lack, at the time of sending; -1 if there is no bound."""

    @property
    def version(self) -> Version:
        """The document's version."""
        return Version(self.epoch, self.rotation, self.clock)


class Digest(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-digest"):
    """The answer to a ``DigestRequest``: the versions of the sender's documents. A large digest has several parts."""

    generation: int
    asked_s: float
    states: tuple[DocumentVersion, ...]
    more: bool
    """True if another part of the digest follows."""


class Updates(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-updates"):
    """One piece of an encoded list of ``Update``. The next piece is sent when a ``Want`` has acknowledged this one."""

    generation: int
    number: int
    begin: int
    """The offset of this piece in the encoded list, in bytes."""
    data: bytes
    more: bool
    """True if another piece of the same list follows."""


class Want(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-want"):
    """A request for updates of some shards, an acknowledgement of an ``Updates`` message, or both."""

    generation: int
    heard: int
    """The number of the ``Updates`` message that this message acknowledges; 0 for none."""
    known: dict[int, Version]
    """The shards that the sender requests, each with the version that it already has."""


Message: TypeAlias = DigestRequest | Digest | Updates | Want
