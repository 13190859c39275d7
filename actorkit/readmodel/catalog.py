"""Catalog: what this node has of each shard: all values, the newest document, and how old they may be.

A document belongs to one tenure of a shard, and its writer begins it with all that the shard's log has shown up to
then. Hence the document of a higher epoch holds all that lower ones did, and these are dropped. Values have stamps, of
which the greatest counts, so it does not matter in which order and how often they come, and from whom.

Pure: it is told the time, and whether a shard is owned.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from actorkit.errors import UpdateRefused
from actorkit.readmodel.documents import NOTHING, Copy, Document, Update, Version
from actorkit.readmodel.messages import DocumentVersion
from actorkit.readmodel.stamp import STAMP_BYTES

__all__ = ["Catalog"]


class _Claim(NamedTuple):
    """Another node's version of a shard that is not here yet."""

    version: Version
    fresh_s: float
    """The shard's ``fresh_s`` once this version is here."""
    heard_s: float


class _Replica:
    __slots__ = ("claim", "document", "entries", "fresh_s")

    def __init__(self) -> None:
        self.entries: dict[str, bytes] = {}
        """The newest stamped value of each key, whoever has told it; deletions included."""
        self.document: Copy | None = None
        self.fresh_s = float("-inf")
        """Everything that was committed before this time surely is here."""
        self.claim: _Claim | None = None

    @property
    def version(self) -> Version:
        return NOTHING if self.document is None else self.document.version


class Catalog:
    """All shards, as one node knows them."""

    def __init__(self, shards: int, *, owned_since: Callable[[int], int], views: int = 0) -> None:
        """``owned_since(shard)``: the epoch under which this node has taken it over, if it surely owns it; else 0.
        ``views``: the digest of what this node publishes."""
        self._shards = [_Replica() for _ in range(shards)]
        self.owned_since = owned_since
        self._views = views
        self.size_bytes = 0
        """Keys and values."""

    @property
    def shards(self) -> int:
        """The number of shards."""
        return len(self._shards)

    @property
    def documents(self) -> int:
        """The number of shards with a document."""
        return sum(shard.document is not None for shard in self._shards)

    @property
    def uncovered(self) -> int:
        """The number of shards without a document."""
        return self.shards - self.documents

    @property
    def keys(self) -> int:
        """The number of keys in all shards, deleted ones included."""
        return sum(len(shard.entries) for shard in self._shards)

    def version(self, shard: int) -> Version:
        """The version of the shard's newest document; ``NOTHING`` where there is none."""
        return self._shards[shard].version

    def written_here(self, shard: int) -> Document | None:
        """The newest document, if this node writes it."""
        document = self._shards[shard].document
        return document if isinstance(document, Document) else None

    def position(self, shard: int) -> int | None:
        """Up to where in the shard's log all is here that this node publishes; ``None``: nobody has said."""
        document = self._shards[shard].document
        return None if document is None or document.views != self._views else document.position

    # -------------------------------------------------------------------------------------------------------- changing

    def begin(self, shard: int, epoch: int, position: int) -> bool:
        """Begins this node's document of a shard whose log is known up to the position. False: a document of this or a
        later epoch is known already."""
        known = self._shards[shard]
        if known.version.epoch >= epoch:
            return False
        known.document = Document(shard, epoch, known.entries, position=position, views=self._views)
        return True

    def forget(self) -> None:
        """Drops all values and documents."""
        self._shards = [_Replica() for _ in self._shards]
        self.size_bytes = 0

    def put(self, shard: int, key: str, data: bytes) -> bool:
        """Takes a value that this node has found out by itself. Returns whether others are to be told of it."""
        document = self.written_here(shard)
        if not self._keep(self._shards[shard], key, data) or document is None:
            return False
        document.changed(key)
        return True

    def _keep(self, shard: _Replica, key: str, data: bytes) -> bool:
        known = shard.entries.get(key)
        if known is None:
            self.size_bytes += len(key) + len(data)
        elif data[:STAMP_BYTES] > known[:STAMP_BYTES]:
            self.size_bytes += len(data) - len(known)
        else:
            return False
        shard.entries[key] = data
        return True

    def missing(self, shard: int, known: Version) -> Update | None:
        """Returns what somebody needs who knows so much of a shard; ``None``: nothing."""
        document = self._shards[shard].document
        try:
            return None if document is None else document.missing(known)
        except UpdateRefused:
            if self.written_here(shard) is None:
                self._drop(self._shards[shard])
            return None

    def take(self, update: Update) -> Mapping[str, bytes] | None:
        """Takes what another node has sent. Returns the values that are new; ``None``: it builds on what is not here.

        Raises ``UpdateRefused`` where it cannot be used; what was known of the document is thrown away.
        """
        shard = self._shards[update.shard]
        here = shard.version
        if Version(update.epoch, update.rotation, update.last) <= here:
            return {}
        if update.first > (here.clock if here[:2] == (update.epoch, update.rotation) else 0):
            return None
        document = shard.document
        if document is None or document.epoch != update.epoch:
            document = Copy(update.shard, update.epoch)
        try:
            values = document.apply(update)
        except UpdateRefused:
            self._drop(shard)
            raise
        shard.document = document
        if shard.claim is not None and shard.claim.version <= document.version:
            shard.fresh_s = max(shard.fresh_s, shard.claim.fresh_s)
            shard.claim = None
        return {key: data for key, data in values.items() if self._keep(shard, key, data)}

    def _drop(self, shard: _Replica) -> None:
        shard.document = shard.claim = None
        # What comes instead may show less than this one did.
        shard.fresh_s = float("-inf")

    # ------------------------------------------------------------------------------------------------------- freshness

    def heard(self, state: DocumentVersion, asked_s: float, now_s: float, patience_s: float) -> bool:
        """Takes what somebody has, who knew when it was asked how old that was.

        Returns whether it has been missing here for so long that it has to be asked for.
        """
        shard = self._shards[state.shard]
        fresh_s = asked_s - state.age_ms / 1000 if state.age_ms >= 0 else float("-inf")
        if state.version <= shard.version:
            shard.fresh_s = max(shard.fresh_s, fresh_s)
            return False
        if shard.claim is None:
            # The oldest one: a newer one that is never reached would be of no use.
            shard.claim = _Claim(state.version, fresh_s, now_s)
        return shard.document is None or shard.claim.heard_s <= now_s - patience_s

    def age_s(self, shard: int, now_s: float) -> float:
        """The time since something may have been committed that is not shown here; infinite: nobody can say."""
        known = self._shards[shard]
        if isinstance(known.document, Document) and self.owned_since(shard) == known.document.epoch:
            known.fresh_s = now_s
        return now_s - known.fresh_s

    def oldest_s(self, now_s: float) -> float:
        """The greatest age of all shards."""
        return max(self.age_s(shard, now_s) for shard in range(self.shards))

    def states(self, now_s: float, first: int, end: int) -> tuple[DocumentVersion, ...]:
        """The versions here of a range of shards, in their order."""
        states: list[DocumentVersion] = []
        for shard in range(first, end):
            version = self.version(shard)
            if version != NOTHING:
                age_s = self.age_s(shard, now_s)
                # Rounded up: nothing is said to be newer than it is.
                age_ms = 0 if age_s == 0.0 else -1 if age_s == float("inf") else int(age_s * 1000) + 1
                states.append(DocumentVersion(shard, *version, age_ms))
        return tuple(states)
