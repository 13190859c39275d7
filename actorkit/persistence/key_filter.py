"""The key filter: a four-byte hash (*fingerprint*) of each idempotency key of one entity. No I/O.

A key with an unseen fingerprint is new, and needs no journal read. An entity that had no keys at its activation starts
with an empty filter. Any other one looks keys up at first, and then ``key_reads.py`` loads its filter. A filter that is
too old or too large is dropped, and loaded again in the same way.

Why no key is missed. Only the entity writes keys to its stream. When a load begins, each key is either stored, and the
load reads it; or pending, and is added at once; or not used yet, and is added when its command runs.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from dataclasses import dataclass
from struct import Struct, unpack
from typing import Final, Protocol
from zlib import crc32

from actorkit.journal.engine.checks import INT64_MAX
from actorkit.journal.records import KeyCursor
from actorkit.persistence.settings import PersistenceSettings

FINGERPRINT_BYTES: Final = 4
"""A fingerprint is the key's CRC-32, as in the archive's index. So a load need not read archived records."""
LOAD_AFTER_LOOK_UPS: Final = 8
"""For an entity with fewer calls, a load would cost more than it saves."""
_BUCKET_KEYS: Final = 128
_BUCKET_OVERHEAD_BYTES: Final = 128
_pack: Final = Struct("I").pack


class _Memory(Protocol):
    keys_bytes: int
    keys_max_bytes: int


@dataclass(slots=True, eq=False, repr=False)
class KeyFilter:
    """One entity's fingerprints, in a linear hash table. It grows by one bucket at a time, so no call takes long."""

    _settings: PersistenceSettings
    _memory: _Memory
    since_us: int = INT64_MAX
    """The filter has every key that was stored at this time or later."""
    cursor: KeyCursor | None = None
    """The place at which the load continues, or ``None`` if there is no load."""
    looked_up: int = 0
    """The number of keys that the entity has looked up in the journal."""
    size_bytes: int = 0
    _buckets: list[bytearray] | None = None
    """The concatenated fingerprints, by their lowest bits, or ``None`` while no keys are recorded."""
    _mask: int = 0
    _count: int = 0
    _expires_us: int = 0
    _load_at: int = LOAD_AFTER_LOOK_UPS

    def lacks(self, key: str) -> bool:
        """Return True if the key was not used since ``since_us``. False proves nothing."""
        buckets = self._buckets
        if buckets is None:
            return False
        mark = crc32(key.encode("utf-8", "surrogatepass"))
        number = mark & self._mask
        return buckets[number if number < len(buckets) else number & (self._mask >> 1)].find(_pack(mark)) < 0

    def begin(self, now_us: int) -> None:
        """Begin to record keys."""
        self._buckets = [bytearray()]
        self._expires_us = now_us + int(self._settings.keys_window_s * 1e6)

    def add(self, keys: str | bytes, time_us: int = 0) -> None:
        """Add the key of a command that is committed at ``time_us``, or the fingerprints of a ``KeyPage``."""
        buckets, memory = self._buckets, self._memory
        if buckets is None:
            return
        if time_us >= self._expires_us:
            # The filter spans up to two windows by now. A new load leaves the expired keys out.
            self.drop()
            return
        marks: tuple[int, ...]
        if isinstance(keys, str):
            marks = (crc32(keys.encode("utf-8", "surrogatepass")),)
        else:
            marks = unpack(f">{len(keys) // FINGERPRINT_BYTES}I", keys)
        size_bytes = FINGERPRINT_BYTES * len(marks)
        self._count += len(marks)
        self.size_bytes += size_bytes
        memory.keys_bytes += size_bytes
        while self._count > len(buckets) * _BUCKET_KEYS:
            self._split(buckets)
        if self._count > self._settings.keys_in_memory or memory.keys_bytes > memory.keys_max_bytes:
            self.give_up()
            return
        mask, size = self._mask, len(buckets)
        for mark in marks:
            number = mark & mask
            buckets[number if number < size else number & (mask >> 1)] += _pack(mark)

    def _split(self, buckets: list[bytearray]) -> None:
        """Add a bucket, and move about half of one older bucket's fingerprints into it."""
        new = len(buckets)
        self._mask = mask = (1 << new.bit_length()) - 1
        old = new & (mask >> 1)
        marks = array("I", buckets[old])
        buckets[old] = bytearray(array("I", [mark for mark in marks if mark & mask == old]))
        buckets.append(bytearray(array("I", [mark for mark in marks if mark & mask == new])))
        self.size_bytes += _BUCKET_OVERHEAD_BYTES
        self._memory.keys_bytes += _BUCKET_OVERHEAD_BYTES

    def count_look_ups(self, count: int, stream: str, window_start_us: int, pending: Iterable[str]) -> None:
        """Count keys that the filter could not rule out, and set ``cursor`` once a load is worth its cost."""
        self.looked_up += count
        if max(window_start_us, 0) < self.since_us < INT64_MAX:
            # The clock has been set back since the load.
            self.drop()
        if self._buckets is None and self.looked_up >= self._load_at and self._settings.keys_in_memory:
            self.begin(window_start_us + int(self._settings.keys_window_s * 1e6))
            self.cursor = KeyCursor(stream, window_start_us, INT64_MAX, INT64_MAX)
            for key in pending:
                self.add(key)

    def give_up(self) -> None:
        """Drop the filter, and put the next load off: for twice as long each time, and until this one is paid for."""
        self._load_at = 2 * self.looked_up + self._count
        self.drop()

    def drop(self) -> None:
        self._memory.keys_bytes -= self.size_bytes
        self._load_at = max(self._load_at, self.looked_up + LOAD_AFTER_LOOK_UPS)
        self._buckets = None
        self._mask = self._count = self.size_bytes = 0
        self.since_us = INT64_MAX
        self.cursor = None
