"""The published values of one tenure of a shard, as a Yjs document that other nodes copy.

A document belongs to one tenure, identified by its epoch, so it only ever has one writer. That makes pycrdt safe to use
as a map. It would resolve concurrent writes of a key by client id, ignoring the value versions, but there are no
concurrent writes. (See Shapiro et al., "Conflict-free Replicated Data Types", 2011.)

An update contains all changes since a given clock, and is applied as a whole. So a copy is always a past state of the
writer's document, and any node can pass it on. A copy that may be damaged is discarded and fetched again.

A new owner continues its own copy of the previous document, which becomes the new document's ``base``. A peer whose
copy is no newer than that base therefore needs only the changes. Any other peer receives the document in full.

pycrdt keeps a tombstone for each replaced value forever. When there are too many of them for the number of keys, the
writer starts the document again under the next ``rotation``, and peers receive it in full.

The empty key holds the position in the shard's log up to which the document is complete. It also holds a digest of the
writer's views, because another release of the program may publish different ones. While the writer is still catching
up, the document is *partial*, and has a digest that matches no program. Outside the home partition, the empty key also
holds the generation of the shard's partition.

pycrdt is slow to import, so the modules that ``import actorkit`` loads must not import this one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from struct import Struct as Packing
from typing import Any, Final, NamedTuple

import msgspec
from pycrdt import Doc, Map, merge_updates, write_var_uint

from actorkit.errors import UpdateRefused

_ROOT: Final = "m"
_WRITER: Final = 1
"""The Yjs client id of all CRDT documents. One id is enough, as a document has one writer at a time."""
_MARKER: Final = ""
_MARKING: Final = Packing(">QQ")
_PARTITION_MARKING: Final = Packing(">Q?")
_PARTIAL_VIEWS: Final = (1 << 64) - 1
_REPLACED_MIN: Final = 32
_REPLACED_PER_KEY: Final = 2
_SMALL_CLOCK: Final = 64
"""Up to this clock, a computed difference is nearly as short as a transaction's own update, and takes half the time."""
_KEYS_MAX: Final = 16
_RECENT_WRITES: Final = 16
_RECENT_MAX_BYTES: Final = 1 << 16

REMOVED: Final = b""
"""The value that ``Copy.apply`` reports for a key that the writer has removed."""


class Version(NamedTuple):
    """The version of a shard's CRDT document. Versions compare as tuples, and the greater one is newer."""

    epoch: int
    rotation: int
    clock: int
    """The number of values written since the document was last rebuilt. ``rotation`` counts the rebuilds."""

    def leads_to(self, other: Version) -> bool:
        """Return whether the document at ``other`` is this one, or a later state of it."""
        return self[:2] == other[:2] and self.clock <= other.clock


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
    base: Version | None = None
    """The version of an earlier tenure's document that this one continues, if the update is meant for such a copy."""
    keys: tuple[str, ...] | None = None
    """The keys that the update sets, if it is one small transaction that removes none.

    The receiver reads them from its copy. An observer, which finds the keys of any update, would double its work.
    """

    def fits(self, known: Version) -> bool:
        """Return whether a copy at the version ``known`` can apply this update by adding it to its own content."""
        is_same = known[:2] == (self.epoch, self.rotation)
        is_continued = self.base is not None and known.leads_to(self.base)
        return (is_same or is_continued) and self.first <= known.clock


class Copy:
    """A read-only copy of another node's CRDT document, which holds the published values of one shard."""

    def __init__(self, shard: int, epoch: int, before: Copy | None = None) -> None:
        """Create an empty copy, or one that takes over the content of ``before``. That object is then unusable."""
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
        """True while the writer is catching up with the shard's log."""
        self._latest: Update | None = None
        """The last update that was computed. It is cached because many peers need the same one."""
        self._doc: Doc[Any]
        self._map: Map[Any]
        if before is not None and before.clock:
            self._doc, self._map = before.surrender()
            self.rotation = before.rotation
            self.clock = before.clock

    def surrender(self) -> tuple[Doc[Any], Map[Any]]:
        """Give up the pycrdt objects, to the copy or document that continues this one."""
        return self._doc, self._map

    @property
    def unwritten(self) -> Iterable[str]:
        """The keys whose changes are not in the pycrdt document yet."""
        return ()

    def _renew(self) -> None:
        self._doc = Doc(client_id=_WRITER)
        self._map = self._doc.get(_ROOT, type=Map)
        self.clock = 0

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
        if known.leads_to(self.version):
            return self._update(known.clock)
        return self._update(0)

    def _update(self, first: int) -> Update:
        update = self._latest
        if update is None or (update.rotation, update.first, update.last) != (self.rotation, first, self.clock):
            with _ConvertingFailures(self.shard):
                data = self._changes_since(first)
            update = Update(self.shard, self.epoch, self.rotation, first, self.clock, data)
            self._latest = update
        return update

    def _changes_since(self, first: int) -> bytes:
        return self._doc.get_update(_state(first))

    def apply(self, update: Update) -> dict[str, bytes]:
        """Apply an update that builds on this copy's content, and return the values that it changed.

        Raises ``UpdateRefused`` if the update is damaged or incomplete. The copy must then be discarded.
        """
        if update.rotation != self.rotation or not self.clock:
            self._renew()
        with _ConvertingFailures(self.shard):
            if update.keys is not None and update.first == self.clock:
                with self._doc.transaction():
                    self._integrate(update)
                    values = {key: bytes(self._map[key]) for key in update.keys}
            else:
                values = self._apply_observed(update)
        self._latest = None
        self.rotation = update.rotation
        self.clock = update.last
        marker = values.pop(_MARKER, None)
        if marker is not None:
            self.position, self.views = _MARKING.unpack_from(marker)
            self.is_partial = self.views == _PARTIAL_VIEWS
            if len(marker) > _MARKING.size:
                self.generation, self.is_partial = _PARTITION_MARKING.unpack_from(marker, _MARKING.size)
        return values

    def _apply_observed(self, update: Update) -> dict[str, bytes]:
        changes: dict[str, Any] = {}

        def note(event: Any) -> None:
            changes.update(event.keys)

        observer = self._map.observe(note)
        try:
            self._integrate(update)
        finally:
            self._map.unobserve(observer)
        # Sort the keys: pycrdt's order varies, which would make simulations non-deterministic.
        return {key: bytes(changes[key].get("newValue", REMOVED)) for key in sorted(changes)}

    def _integrate(self, update: Update) -> None:
        self._doc.apply_update(update.data)
        if self._doc.get_state() != _state(update.last):
            raise UpdateRefused(f"an update of shard {self.shard}", "the update is incomplete")


class Document(Copy):
    """The CRDT document in which this node writes the published values of a shard that it owns.

    Changes are written to pycrdt only when a peer needs an update, and then only the newest value of each key.
    """

    def __init__(
        self,
        shard: int,
        epoch: int,
        entries: Mapping[str, bytes],
        *,
        position: int,
        views: int = 0,
        before: Copy | None = None,
        differing: Iterable[str] = (),
    ) -> None:
        """Start a CRDT document from ``entries``, a live mapping of the shard's encoded values.

        The entries reflect the shard's log up to ``position``. ``views`` is a hash of this program's set of views.
        ``before`` is the document to continue. It equals the entries, except in the keys ``differing``.
        """
        super().__init__(shard, epoch, before)
        self.position = position
        self.views = views
        self._entries = entries
        self.base = NOTHING
        """The version of the earlier tenure's document that this one continues, until it is started again."""
        self._recent: deque[Update] = deque(maxlen=_RECENT_WRITES)
        """The updates of the latest writes. Unlike a computed difference, they do not list every replaced value."""
        if before is not None and before.clock:
            self.base = Version(before.epoch, before.rotation, before.clock)
            self._unwritten: dict[str, None] = dict.fromkeys([_MARKER, *before.unwritten, *differing])
        else:
            self._begin()

    def _begin(self) -> None:
        self._renew()
        self.rotation += 1
        self.base = NOTHING
        self._recent.clear()
        self._unwritten = {_MARKER: None, **dict.fromkeys(self._entries)}

    @property
    def version(self) -> Version:
        """The document's version, counting the changes that have not been written to pycrdt yet."""
        return Version(self.epoch, self.rotation, self.clock + len(self._unwritten))

    @property
    def unwritten(self) -> Iterable[str]:
        return self._unwritten

    def changed(self, key: str) -> None:
        """Record that the value of ``key`` has changed, so that the next update for a peer includes it."""
        self._unwritten[key] = None

    def removed(self, keys: Iterable[str]) -> None:
        """Record that these keys have left the entries."""
        self._unwritten.update(dict.fromkeys(keys))
        self._compact()

    def reached(self, position: int) -> None:
        """Record that the document's values reflect the shard's log up to ``position``."""
        if position > self.position:
            self.position = position
            self._unwritten[_MARKER] = None

    def completed(self, position: int) -> None:
        """Record that a partial document now has all values up to ``position``."""
        self.position = position
        self.is_partial = False
        self._unwritten[_MARKER] = None

    def _marker(self) -> bytes:
        marker = _MARKING.pack(self.position, _PARTIAL_VIEWS if self.is_partial else self.views)
        if self.generation:
            marker += _PARTITION_MARKING.pack(self.generation, self.is_partial)
        return marker

    def missing(self, known: Version) -> Update | None:
        """Write the pending changes, and return the update for a peer at the version ``known``, if it needs one."""
        try:
            return self._missing(known)
        except UpdateRefused:
            # The pycrdt document may be damaged. Rebuild it from the entries.
            self._begin()
            return self._missing(known)

    def _missing(self, known: Version) -> Update | None:
        self._write()
        if known.clock and known.leads_to(self.base):
            return msgspec.structs.replace(self._update(known.clock), base=self.base)
        return super().missing(known)

    def _changes_since(self, first: int) -> bytes:
        if not first or not self._recent or first < self._recent[0].first:
            return super()._changes_since(first)
        writes = [each.data for each in self._recent if each.last > first]
        return writes[0] if len(writes) == 1 else merge_updates(*writes)

    def _compact(self) -> None:
        live = len(self._entries) + 1
        if self.clock + len(self._unwritten) - live > max(_REPLACED_MIN, _REPLACED_PER_KEY * live):
            self._begin()

    def _write(self) -> None:
        self._compact()
        if not self._unwritten:
            return
        values = {key: self._entries.get(key, REMOVED) if key else self._marker() for key in self._unwritten}
        first = self.clock
        with _ConvertingFailures(self.shard):
            if first > _SMALL_CLOCK:
                data = self._write_observed(values)
            else:
                data = self._write_compared(values)
        self.clock += len(values)
        self._unwritten.clear()
        keys = None
        if len(values) <= _KEYS_MAX and REMOVED not in values.values():
            keys = tuple(values)
        self._latest = Update(self.shard, self.epoch, self.rotation, first, self.clock, data, None, keys)
        if first > _SMALL_CLOCK:
            self._recent.append(self._latest)
        while len(self._recent) > 1 and sum(len(each.data) for each in self._recent) > _RECENT_MAX_BYTES:
            self._recent.popleft()

    def _write_compared(self, values: Mapping[str, bytes]) -> bytes:
        with self._doc.transaction():
            self._set(values)
            return self._doc.get_update(_state(self.clock))

    def _write_observed(self, values: Mapping[str, bytes]) -> bytes:
        written: list[bytes] = []
        observer = self._doc.observe(lambda event: written.append(event.update))
        try:
            with self._doc.transaction():
                self._set(values)
        finally:
            self._doc.unobserve(observer)
        return written[0]

    def _set(self, values: Mapping[str, bytes]) -> None:
        for key, data in values.items():
            # A removal alone would not advance the clock, so it is written first.
            self._map[key] = data
            if data == REMOVED:
                del self._map[key]


def _state(clock: int) -> bytes:
    """Return the Yjs state vector of a document that has all changes before ``clock``."""
    if not clock:
        return b"\0"
    return b"\1" + write_var_uint(_WRITER) + write_var_uint(clock)


class _ConvertingFailures:
    """Converts any failure inside pycrdt to ``UpdateRefused``. Exceptions such as ``KeyboardInterrupt`` pass through.

    A Rust panic is not an ``Exception``. It is recognized by name, because each extension module has its own class.
    """

    def __init__(self, shard: int) -> None:
        self._shard = shard

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None or isinstance(error, UpdateRefused):
            return
        if isinstance(error, Exception) or any(each.__name__ == "PanicException" for each in type(error).__mro__):
            raise UpdateRefused(f"an update of shard {self._shard}", f"pycrdt failed: {error!r}") from error
