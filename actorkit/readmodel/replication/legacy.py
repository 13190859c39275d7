"""The form in which documents travel while a node of release 0.4.0 or earlier is a member.

Such a node knows no packs. It keeps a pycrdt document of each shard, and takes each change as a Yjs update that builds
on the earlier ones, from any peer. So all nodes then keep the same pycrdt document, a *mirror*, beside their values.

A writer starts a mirror under its document's next ``rotation``, which all peers receive in full. It does so again when
the mirror has too many tombstones, because pycrdt keeps one for each replaced value. Ending a mirror costs nothing:
the document goes on with packs, and each copy drops its mirror at the first one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from pycrdt import merge_updates

from actorkit.readmodel.replication.yjs import ConvertingFailures, YjsMap

_SMALL_CLOCK: Final = 64
"""Up to this clock, a computed difference is nearly as short as a transaction's own update, and takes half the time."""
_KEYS_MAX: Final = 16
_RECENT_WRITES: Final = 16
_RECENT_MAX_BYTES: Final = 1 << 16


class Difference(NamedTuple):
    """A Yjs update. ``documents.Update`` describes the fields."""

    first: int
    last: int
    data: bytes
    keys: tuple[str, ...] | None = None


class Mirror:
    """The pycrdt document of one shard. After a method has raised ``UpdateRefused``, it must be discarded."""

    def __init__(self, shard: int, unwritten: Iterable[str] = ()) -> None:
        self._shard = shard
        self._yjs = YjsMap()
        self._clock = 0
        self._unwritten = dict.fromkeys(unwritten)
        """The keys that have changed. They are written only when a peer needs an update."""
        self._recent: deque[Difference] = deque(maxlen=_RECENT_WRITES)
        """The latest writes. Unlike a computed difference, they do not list every replaced value."""

    def changed(self, key: str) -> int:
        """Record that the writer has changed or removed a key. Return the clock that includes this change."""
        self._unwritten[key] = None
        return self._clock + len(self._unwritten)

    def apply(self, update: Difference) -> dict[str, bytes]:
        """Apply an update, and return the values that it has changed. A removed key has an empty value."""
        yjs = self._yjs
        with ConvertingFailures(self._shard):
            if update.keys is not None and update.first == self._clock:
                with yjs.doc.transaction():
                    yjs.doc.apply_update(update.data)
                    yjs.require_clock(update.last)
                    values = {key: bytes(yjs.map[key]) for key in update.keys}
            else:
                values = yjs.apply(update.data)
                yjs.require_clock(update.last)
        self._clock = update.last
        self._recent.clear()
        return values

    def since(self, first: int, values: Mapping[str, bytes]) -> Difference:
        """Return the changes since the clock ``first``. ``values`` is the present content of the document."""
        recent = self._recent
        with ConvertingFailures(self._shard):
            if self._unwritten:
                self._write({key: values.get(key, b"") for key in self._unwritten})
            if recent and recent[-1].first == first:
                return recent[-1]
            if recent and first > _SMALL_CLOCK and first >= recent[0].first:
                data = merge_updates(*(each.data for each in recent if each.last > first))
            else:
                data = self._yjs.changes_since(first)
        return Difference(first, self._clock, data)

    def _write(self, values: Mapping[str, bytes]) -> None:
        first = self._clock
        if first > _SMALL_CLOCK:
            data = self._write_observed(values)
        else:
            data = self._write_compared(values)
        self._clock += len(values)
        self._unwritten.clear()
        keys = None
        if len(values) <= _KEYS_MAX and all(values.values()):
            keys = tuple(values)
        if first <= _SMALL_CLOCK:
            self._recent.clear()
        self._recent.append(Difference(first, self._clock, data, keys))
        while len(self._recent) > 1 and sum(len(each.data) for each in self._recent) > _RECENT_MAX_BYTES:
            self._recent.popleft()

    def _write_compared(self, values: Mapping[str, bytes]) -> bytes:
        with self._yjs.doc.transaction():
            self._set(values)
            return self._yjs.changes_since(self._clock)

    def _write_observed(self, values: Mapping[str, bytes]) -> bytes:
        doc = self._yjs.doc
        written: list[bytes] = []
        observer = doc.observe(lambda event: written.append(event.update))
        try:
            with doc.transaction():
                self._set(values)
        finally:
            doc.unobserve(observer)
        return written[0]

    def _set(self, values: Mapping[str, bytes]) -> None:
        for key, data in values.items():
            # A removal alone would not advance the clock, so it is written first.
            self._yjs.map[key] = data
            if not data:
                del self._yjs.map[key]
