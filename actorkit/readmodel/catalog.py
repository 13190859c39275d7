"""This node's replica of each shard's published values, with a bound on how far it may lag behind the journal.

A replica holds the encoded values, and the newest CRDT document (see ``documents``) that carries them between nodes. A
document belongs to one tenure of a shard, and its writer starts it with all values that the shard's log has produced
until then. So a document of a higher epoch contains everything that earlier ones did, and replaces them. Each value
carries its version and the highest version wins, so the order, number and source of updates do not matter.

The exception is a fail-over of a partition other than home, which may lose published events. The next document then has
another generation. It replaces the replica's values, whatever their versions. So only a shard's owner has to reach the
partition, and the other partitions' replicas are not disturbed.

This module does no I/O. The caller supplies the time and the ownership of shards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from actorkit.errors import UpdateRefused
from actorkit.readmodel.documents import NOTHING, Copy, Document, Update, Version
from actorkit.readmodel.messages import DocumentVersion
from actorkit.readmodel.value_versions import VALUE_VERSION_BYTES

__all__ = ["Catalog"]


class _Claim(NamedTuple):
    """A version of a shard's CRDT document that a peer has reported, and that has not reached this node yet."""

    version: Version
    fresh_s: float
    """The reported version includes every value that was committed before this time."""
    reported_s: float


class _Replica:
    __slots__ = ("claim", "document", "doubted", "entries", "epoch", "fresh_s", "generation")

    def __init__(self) -> None:
        self.entries: dict[str, bytes] = {}
        """The newest encoded value or deletion of each key, from any node. Each one starts with its version."""
        self.document: Copy | None = None
        self.fresh_s = float("-inf")
        """Every value that was committed before this time is known to be in this replica."""
        self.claim: _Claim | None = None
        self.generation = 0
        """The ``Copy.generation`` of the entries."""
        self.epoch = 0
        """The epoch at which that generation was first seen."""
        self.doubted: dict[str, None] = {}
        """The keys of an earlier generation, which the views show until the shard has been read again."""

    @property
    def version(self) -> Version:
        return NOTHING if self.document is None else self.document.version


class Catalog:
    """This node's replica of the published values of every shard, in encoded form."""

    def __init__(
        self,
        shards: int,
        *,
        owned_since: Callable[[int], int],
        views: int = 0,
        reloading: Callable[[int, Iterable[str]], None] = lambda shard, keys: None,
        reloaded: Callable[[Iterable[str]], None] = lambda keys: None,
    ) -> None:
        """Create empty replicas. ``views`` is a hash of the names and versions of this program's views.

        ``owned_since(shard)`` returns the epoch at which this node acquired the shard. It returns 0 unless this node is
        certain that it still owns the shard.

        ``reloading(shard, keys)`` is called when the shard's partition may have lost the values of these keys.
        ``reloaded(keys)`` follows once the shard has been read again, with the keys that it no longer has.
        """
        self._reloading = reloading
        self._reloaded = reloaded
        self._shards = [_Replica() for _ in range(shards)]
        self.owned_since = owned_since
        self._views = views
        self.size_bytes = 0
        """The total size of the keys and values in all replicas."""

    @property
    def shards(self) -> int:
        """The number of shards."""
        return len(self._shards)

    @property
    def documents(self) -> int:
        """The number of shards for which this node has a CRDT document."""
        return sum(shard.document is not None for shard in self._shards)

    @property
    def uncovered(self) -> int:
        """The number of shards for which this node has no CRDT document yet."""
        return self.shards - self.documents

    @property
    def keys(self) -> int:
        """The number of keys in all shards, deleted ones included."""
        return sum(len(shard.entries) for shard in self._shards)

    def version(self, shard: int) -> Version:
        """Return the version of the shard's CRDT document on this node, or ``NOTHING`` if there is none."""
        return self._shards[shard].version

    def written_here(self, shard: int) -> Document | None:
        """Return the shard's CRDT document if this node is its writer, and otherwise ``None``."""
        document = self._shards[shard].document
        return document if isinstance(document, Document) else None

    def position(self, shard: int) -> int | None:
        """Return the position in the shard's log up to which this node has all published values, or ``None``.

        The position is unknown without a CRDT document, or if the document's writer has other views than this program.
        """
        document = self._shards[shard].document
        return None if document is None or document.is_partial or document.views != self._views else document.position

    # -------------------------------------------------------------------------------------------------------- changing

    def taken_over(self, shard: int, epoch: int, generation: int) -> bool:
        """Record the generation of a newly acquired shard. Return True if that has begun a partial document.

        That document lets new values reach the other nodes while the old ones are read again.
        """
        known = self._shards[shard]
        if generation != known.generation:
            self._change_generation(shard, epoch, generation)
        return bool(known.doubted) and self.begin(shard, epoch, 0, is_partial=True)

    def _change_generation(self, shard: int, epoch: int, generation: int) -> None:
        known = self._shards[shard]
        if known.generation:
            self._reloading(shard, known.entries)
            self.size_bytes -= sum(len(key) + len(data) for key, data in known.entries.items())
            known.doubted |= dict.fromkeys(known.entries)
            known.entries, known.document, known.claim = {}, None, None
        known.generation, known.epoch = generation, epoch

    def _end_doubt(self, shard: _Replica) -> None:
        if shard.doubted and shard.document is not None and not shard.document.is_partial:
            doubted, shard.doubted = shard.doubted, {}
            self._reloaded(key for key in doubted if key not in shard.entries)

    def begin(self, shard: int, epoch: int, position: int, *, is_partial: bool = False) -> bool:
        """Start writing a CRDT document for a shard that this node has acquired under ``epoch``.

        The local values must reflect the shard's log up to ``position``. Return ``False``, and do nothing, if there
        already is a complete document of this epoch, or one of a later epoch.
        """
        known, document = self._shards[shard], self.written_here(shard)
        if document is not None and document.epoch == epoch and document.is_partial:
            document.completed(position)
        elif known.version.epoch >= epoch:
            return False
        else:
            known.document = Document(shard, epoch, known.entries, position=position, views=self._views)
            known.document.generation, known.document.is_partial = known.generation, is_partial
        self._end_doubt(known)
        return True

    def forget(self) -> None:
        """Drop the published values and CRDT documents of all shards."""
        self._shards = [_Replica() for _ in self._shards]
        self.size_bytes = 0

    def put(self, shard: int, key: str, data: bytes) -> bool:
        """Store a locally computed value. Return True if it is new and this node must send it to its peers."""
        document = self.written_here(shard)
        if not self._keep(self._shards[shard], key, data) or document is None:
            return False
        document.changed(key)
        return True

    def _keep(self, shard: _Replica, key: str, data: bytes) -> bool:
        known = shard.entries.get(key)
        if known is None:
            self.size_bytes += len(key) + len(data)
        elif data[:VALUE_VERSION_BYTES] > known[:VALUE_VERSION_BYTES]:
            self.size_bytes += len(data) - len(known)
        else:
            return False
        shard.entries[key] = data
        return True

    def missing(self, shard: int, known: Version) -> Update | None:
        """Return the update that brings a peer from the version ``known`` up to date, or ``None`` if there is none."""
        document = self._shards[shard].document
        try:
            return None if document is None else document.missing(known)
        except UpdateRefused:
            if self.written_here(shard) is None:
                self._drop(self._shards[shard])
            return None

    def take(self, update: Update) -> Mapping[str, bytes] | None:
        """Apply an update from a peer and return the new values, or ``None`` if an earlier update is missing.

        If the update is invalid, discard the shard's CRDT document and raise ``UpdateRefused``.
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
        if document.generation != shard.generation:
            if document.epoch < shard.epoch:
                return {}
            self._change_generation(update.shard, document.epoch, document.generation)
        shard.document = document
        if shard.claim is not None and shard.claim.version <= document.version:
            shard.fresh_s = max(shard.fresh_s, shard.claim.fresh_s)
            shard.claim = None
        kept = {key: data for key, data in values.items() if self._keep(shard, key, data)}
        self._end_doubt(shard)
        return kept

    def _drop(self, shard: _Replica) -> None:
        shard.document = shard.claim = None
        # The replacement may be older than the discarded document, so the bound on staleness is void.
        shard.fresh_s = float("-inf")

    # ------------------------------------------------------------------------------------------------------- freshness

    def note_peer_version(self, state: DocumentVersion, asked_s: float, now_s: float, patience_s: float) -> bool:
        """Compare a peer's version of a shard with the local one, and return whether to request an update.

        An update is needed only if the peer is ahead. It is requested at once if this node has no CRDT document of the
        shard, and otherwise after this node has been behind for ``patience_s``.

        The comparison also updates the bound on the local replica's lag. ``asked_s`` is when the peer was asked.
        """
        shard = self._shards[state.shard]
        fresh_s = asked_s - state.age_ms / 1000 if state.age_ms >= 0 else float("-inf")
        if state.version <= shard.version:
            shard.fresh_s = max(shard.fresh_s, fresh_s)
            return False
        if shard.claim is None:
            # Keep the oldest claim. Under constant writes the replica might never reach the newest one.
            shard.claim = _Claim(state.version, fresh_s, now_s)
        return shard.document is None or shard.claim.reported_s <= now_s - patience_s

    def age_s(self, shard: int, now_s: float) -> float:
        """Return an upper bound on how far the shard's replica lags behind the journal; infinity if unknown."""
        known = self._shards[shard]
        document = known.document
        if isinstance(document, Document) and not document.is_partial and self.owned_since(shard) == document.epoch:
            known.fresh_s = now_s
        return now_s - known.fresh_s

    def oldest_s(self, now_s: float) -> float:
        """Return an upper bound on how far any shard's replica lags behind the journal; infinity if unknown."""
        return max(self.age_s(shard, now_s) for shard in range(self.shards))

    def states(self, now_s: float, first: int, end: int) -> tuple[DocumentVersion, ...]:
        """Return the version and the lag of each shard in ``range(first, end)`` that has a CRDT document here."""
        states: list[DocumentVersion] = []
        for shard in range(first, end):
            version = self.version(shard)
            if version != NOTHING:
                age_s = self.age_s(shard, now_s)
                # Round up, so that a document is never reported as fresher than it is.
                age_ms = 0 if age_s == 0.0 else -1 if age_s == float("inf") else int(age_s * 1000) + 1
                states.append(DocumentVersion(shard, *version, age_ms))
        return tuple(states)
