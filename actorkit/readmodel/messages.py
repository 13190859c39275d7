"""Messages between the read models of a cluster. Each may be lost or late; none of them changes a value.

``generation`` is the store's: what was written before it went back (a restored copy) says nothing any more.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from actorkit.readmodel.documents import Version

__all__ = ["Digest", "DigestRequest", "DocumentVersion", "Message", "Updates", "Want"]


class DigestRequest(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-ask"):
    """The receiver is to say what it has."""

    generation: int
    asked_s: float
    """The time of asking, by the sender's clock: the answer gives it back."""


class DocumentVersion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The newest document of a shard, as far as the sender knows it."""

    shard: int
    epoch: int
    rotation: int
    clock: int
    age_ms: int
    """The age that what it shows may have, at the time of sending; -1: nobody can say."""

    @property
    def version(self) -> Version:
        """The document's version."""
        return Version(self.epoch, self.rotation, self.clock)


class Digest(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-digest"):
    """The versions that the sender has, or some of them."""

    generation: int
    asked_s: float
    states: tuple[DocumentVersion, ...]
    more: bool
    """Another part follows."""


class Updates(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-updates"):
    """A piece of a list of updates that the receiver lacks. The next one comes when this was heard."""

    generation: int
    number: int
    begin: int
    """The number of bytes in earlier pieces."""
    data: bytes
    more: bool
    """Another piece follows."""


class Want(msgspec.Struct, frozen=True, array_like=True, tag="readmodel-want"):
    """The sender lacks something, or is ready for more."""

    generation: int
    heard: int
    """The number of the last ``Updates``; 0: none."""
    known: dict[int, Version]
    """The sender's version of each shard that it wants."""


Message: TypeAlias = DigestRequest | Digest | Updates | Want
