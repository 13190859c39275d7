"""The published values of one tenure of a shard, as a Yjs document that other nodes copy.

A document belongs to one tenure, identified by its epoch, so it only ever has one writer. That makes pycrdt safe to use
as a map. It would resolve concurrent writes of a key by client id, ignoring the value versions, but there are no
concurrent writes. (See Shapiro et al., "Conflict-free Replicated Data Types", 2011.)

An update contains all changes since a given clock, and is applied as a whole. So a copy is always a past state of the
writer's document, and any node can pass it on. A copy that may be damaged is discarded and fetched again.

pycrdt keeps a tombstone for each replaced value forever. When there are too many of them for the number of keys, the
writer starts the document again under the next ``rotation``, and peers receive it in full.

The empty key holds the position in the shard's log up to which the document is complete. It also holds a digest of the
writer's views, because another release of the program may publish different ones. Outside the home partition, it
also holds the generation of the shard's partition, and whether the writer is still reading the shard after a fail-over.

pycrdt is slow to import, so the modules that ``import actorkit`` loads must not import this one.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from struct import Struct as Packing
from typing import Any, Final, NamedTuple

import msgspec
from pycrdt import Doc, Map, write_var_uint

from actorkit.errors import UpdateRefused

__all__ = ["NOTHING", "Copy", "Document", "Update", "Version"]

_ROOT: Final = "m"
_WRITER: Final = 1
"""The Yjs client id with which all nodes write CRDT documents. One id is enough, as a document has one writer."""
_READER: Final = 2
"""The Yjs client id of read-only copies of a CRDT document. A random id would make simulations non-deterministic."""
_MARKER: Final = ""
_MARKING: Final = Packing(">QQ")
_PARTITION_MARKING: Final = Packing(">Q?")
_REPLACED_MIN: Final = 32
_REPLACED_PER_KEY: Final = 2


class Version(NamedTuple):
    """The version of a shard's CRDT document. Versions compare as tuples, and the greater one is newer."""

    epoch: int
    rotation: int
    clock: int
    """The number of values written since the document was last rebuilt. ``rotation`` counts the rebuilds."""


NOTHING: Final = Version(0, 0, 0)


class Update(msgspec.Struct, frozen=True, array_like=True):
    """A set of changes to a shard's CRDT document, in the form that is sent to a peer.

    It advances the document's write count (``Version.clock``) from ``first`` to ``last``.
    """

    shard: int
    epoch: int
    rotation: int
    first: int
    """The document's write count before these changes. A copy with a lower count cannot apply them."""
    last: int
    data: bytes
    """The changes, in the update format of the CRDT library Yjs."""


class Copy:
    """A read-only copy of another node's CRDT document, which holds the published values of one shard."""

    def __init__(self, shard: int, epoch: int, client: int = _READER) -> None:
        self.shard = shard
        self.epoch = epoch
        self.rotation: int = 0
        self.clock: int = 0
        self.position = 0
        """The document reflects the shard's log up to this position. That holds only for the writer's views."""
        self.views = 0
        self.generation = 0
        """The generation of the shard's partition from which the values come, or 0 in the home partition."""
        self.is_partial = False
        """True while the writer reads the shard again, because that generation has changed."""
        self._client = client
        self._latest: Update | None = None
        """The last update that was computed. It is cached because many peers need the same one."""
        self._changes: dict[str, Any] = {}

    def _renew(self) -> None:
        self._doc: Doc[Any] = Doc(client_id=self._client)
        self._map: Map[Any] = self._doc.get(_ROOT, type=Map)

    @property
    def version(self) -> Version:
        """The version of this copy. A peer that has received all of its changes has the same version."""
        return Version(self.epoch, self.rotation, self.clock)

    def missing(self, known: Version) -> Update | None:
        """Return the update that brings a peer at the version ``known`` up to date, or ``None`` if it needs none.

        Raises ``UpdateRefused`` if pycrdt fails.
        """
        if known >= self.version:
            return None
        first = known.clock if known[:2] == (self.epoch, self.rotation) else 0
        update = self._latest
        if update is None or (update.rotation, update.first, update.last) != (self.rotation, first, self.clock):
            with _converting_failures(self.shard):
                data = self._doc.get_update(_state(first))
            update = self._latest = Update(self.shard, self.epoch, self.rotation, first, self.clock, data)
        return update

    def apply(self, update: Update) -> dict[str, bytes]:
        """Apply an update that builds on this copy's version, and return the values that it changed.

        Raises ``UpdateRefused`` if the update is damaged or incomplete. The copy must then be discarded.
        """
        if update.rotation != self.rotation or not self.clock:
            self._renew()
            changes = self._changes = {}

            def note(event: Any) -> None:
                # The callback must not refer to ``self``, so that a discarded copy is freed at once.
                changes.update(event.keys)

            self._map.observe(note)
        with _converting_failures(self.shard):
            self._doc.apply_update(update.data)
            if self._doc.get_state() != _state(update.last):
                raise UpdateRefused(f"an update of shard {self.shard}", "the update is incomplete")
            # Sort the keys: pycrdt's order varies, which would make simulations non-deterministic.
            values = {key: bytes(self._changes[key]["newValue"]) for key in sorted(self._changes)}
        self._changes.clear()
        self.rotation, self.clock = update.rotation, update.last
        marker = values.pop(_MARKER, None)
        if marker is not None:
            self.position, self.views = _MARKING.unpack_from(marker)
            if len(marker) > _MARKING.size:
                self.generation, self.is_partial = _PARTITION_MARKING.unpack_from(marker, _MARKING.size)
        return values


class Document(Copy):
    """The CRDT document in which this node writes the published values of a shard that it owns.

    Changes are written to pycrdt only when a peer needs an update, and then only the newest value of each key.
    """

    def __init__(self, shard: int, epoch: int, entries: Mapping[str, bytes], *, position: int, views: int = 0) -> None:
        """Start a CRDT document from ``entries``, a live mapping of the shard's encoded values.

        The entries reflect the shard's log up to ``position``. ``views`` is a hash of this program's set of views.
        """
        super().__init__(shard, epoch, _WRITER)
        self.position = position
        self.views = views
        self._entries = entries
        self._begin()

    def _begin(self) -> None:
        self._renew()
        self.rotation += 1
        self.clock = 0
        self._unwritten: dict[str, None] = {_MARKER: None, **dict.fromkeys(self._entries)}

    @property
    def version(self) -> Version:
        """The document's version, counting the changes that have not been written to pycrdt yet."""
        return Version(self.epoch, self.rotation, self.clock + len(self._unwritten))

    def changed(self, key: str) -> None:
        """Record that the value of ``key`` has changed, so that the next update for a peer includes it."""
        self._unwritten[key] = None

    def reached(self, position: int) -> None:
        """Record that the document's values reflect the shard's log up to ``position``."""
        if position > self.position:
            self.position = position
            self._unwritten[_MARKER] = None

    def completed(self, position: int) -> None:
        """Record that a partial document now has all values up to ``position``."""
        self.position, self.is_partial = position, False
        self._unwritten[_MARKER] = None

    def _marker(self) -> bytes:
        marker = _MARKING.pack(self.position, self.views)
        return marker + _PARTITION_MARKING.pack(self.generation, self.is_partial) if self.generation else marker

    def missing(self, known: Version) -> Update | None:
        """Write the pending changes, and return the update for a peer at the version ``known``, if it needs one."""
        try:
            self._write()
            return super().missing(known)
        except UpdateRefused:
            # The pycrdt document may be damaged. Rebuild it from the entries.
            self._begin()
            self._write()
            return super().missing(known)

    def _write(self) -> None:
        live = len(self._entries) + 1
        if self.clock + len(self._unwritten) - live > max(_REPLACED_MIN, _REPLACED_PER_KEY * live):
            self._begin()
        if not self._unwritten:
            return
        with _converting_failures(self.shard), self._doc.transaction():
            for key in self._unwritten:
                self._map[key] = self._entries[key] if key else self._marker()
        self.clock += len(self._unwritten)
        self._unwritten.clear()


def _state(clock: int) -> bytes:
    """Return the Yjs state vector of a document that has all changes before ``clock``."""
    return b"\1" + write_var_uint(_WRITER) + write_var_uint(clock) if clock else b"\0"


@contextmanager
def _converting_failures(shard: int) -> Generator[None]:
    """Convert any failure inside pycrdt to ``UpdateRefused``. Exceptions such as ``KeyboardInterrupt`` pass through.

    A Rust panic is not an ``Exception``. It is recognized by name, because each extension module has its own class.
    """
    try:
        yield
    except UpdateRefused:
        raise
    except BaseException as error:
        if isinstance(error, Exception) or any(kind.__name__ == "PanicException" for kind in type(error).__mro__):
            raise UpdateRefused(f"an update of shard {shard}", f"pycrdt failed: {error!r}") from error
        raise
