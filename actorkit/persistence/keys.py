"""Idempotency keys of one entity: which of them the journal has, and with which outcome.

Only the journal's index lists all keys, so their number costs no memory, and an activation loads none. When the next
call has an unknown key, the keys of all waiting calls are looked up together, while earlier commands are still being
committed. The read cannot see those commands, so their keys are kept in memory until they are stored.

An entity that had no keys when it was activated also keeps a short hash (*fingerprint*) of each of its first keys. A
key with an unseen fingerprint is new and needs no read, which saves short-lived entities a round trip.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final, Literal, Protocol, TypeAlias

from actorkit.errors import JournalError, Overloaded, Unavailable
from actorkit.journal.archive.segments import fingerprint
from actorkit.journal.records import UNDECIDED, AskedKey
from actorkit.persistence.calls import Call
from actorkit.persistence.services import EntityServices

Recalled: TypeAlias = bytes | Literal["new"] | Overloaded
"""The result of checking whether a call is a repeat.

It is the stored outcome for a repeat, and ``"new"`` for a first call. It is ``Overloaded`` if the key is new but the
entity already has ``keys_max`` keys.
"""

_FINGERPRINT_BYTES: Final = len(fingerprint(""))
RESENT_WINDOW_MIN_US: Final = 60_000_000
"""Longer than any hold of a transaction. If a resent hop missed its key, its entity would store its part twice."""
_SINGLE_READS_MAX: Final = 8
"""The most keys that one entity reads individually at the same time, after a batched read left them unresolved."""


class KeyedEntity(Protocol):
    """The members of an active entity that ``Keys`` uses to track its idempotency keys."""

    @property
    def stream(self) -> str: ...

    @property
    def time_us(self) -> int: ...

    @property
    def waiting(self) -> Sequence[Call[Any]] | None: ...

    @property
    def handle_waiting(self) -> Callable[[], None]: ...


class Keys:
    """Tracks which idempotency keys one entity has seen. Implements ``KeyAsker``."""

    __slots__ = ("_count", "_entity", "_fingerprints", "_is_counted", "_services", "known", "pending")

    def __init__(self, services: EntityServices, entity: KeyedEntity, *, has_keys: bool) -> None:
        """Start tracking. ``has_keys`` is False if the entity is known to have no stored idempotency key."""
        self._services = services
        self._entity: KeyedEntity | None = entity
        self.pending: dict[str, bytes] = {}
        """The encoded outcomes of the commands that are being committed, by idempotency key."""
        self.known: dict[str, bytes | Literal["new"]] = {}
        """Maps each key from the last journal read to its stored outcome, or to ``"new"`` if it has none.

        When a command with one of these keys runs, its outcome replaces the entry.
        """
        self._fingerprints = None if has_keys else bytearray()
        """A short hash of each of the entity's idempotency keys, or ``None`` if some keys are only in the journal."""
        self._count = None if has_keys else 0
        """An upper bound on the number of the entity's unexpired keys, or ``None`` until they are counted.

        It is compared with ``keys_max``.
        """
        self._is_counted = False
        """True if the last journal read of idempotency keys also refreshed ``_count``."""

    def close(self) -> None:
        """Free the key hashes, and ignore unfinished journal reads, because the entity's activation has ended."""
        self._entity = None
        self._drop_fingerprints()

    def forget_look_up(self) -> None:
        self.known.clear()
        self._is_counted = False

    # ------------------------------------------------------------------------------------------------------ in memory

    def recall(self, call: Call[Any], key: str) -> Recalled | None:
        """Check an idempotency key without I/O. Return ``None`` if the key must be looked up in the journal."""
        if call.attempt == 1 and (call.fence is not None if call.handler.kind.has_method else key == call.command_id):
            # A fenced caller sets ``attempt`` itself when its call may already have run. That is not enough for a
            # transaction, whose attempts may take different ways. One without a key uses its id, which is new.
            return "new"
        found = self.pending.get(key) or self.known.get(key)
        if found is None:
            if self._fingerprints is None or fingerprint(key) in self._fingerprints:
                return None
        elif found != "new":
            return found
        limit = self._services.settings.keys_max
        if not limit or _has_internal_key(call) or (self._count is not None and self._count < limit):
            return "new"
        if not self._is_counted:
            return None
        what = f"the idempotency key table of {call.pid}"
        return Overloaded(what, limit=limit, retry_after_s=60, setting="PersistenceSettings.keys_max")

    def remember(self, call: Call[Any], key: str, outcome: bytes) -> None:
        """Keep the outcome for an idempotency key in ``pending``. The output gate removes it once it is committed."""
        self.pending[key] = outcome
        if key in self.known:
            self.known[key] = outcome
        if self._count is not None and call.fence is None:
            self._count += 1
        if self._fingerprints is not None:
            services, settings = self._services, self._services.settings
            is_full = len(self._fingerprints) >= settings.keys_in_memory * _FINGERPRINT_BYTES
            if is_full or services.memory.keys_bytes >= settings.keys_of_all_max_bytes:
                self._drop_fingerprints()
            else:
                self._fingerprints += fingerprint(key)
                services.memory.keys_bytes += _FINGERPRINT_BYTES

    def _drop_fingerprints(self) -> None:
        self._services.memory.keys_bytes -= len(self._fingerprints or b"")
        self._fingerprints = None

    # --------------------------------------------------------------------------------------------------- in the store

    def keys_wanted(self, calls_max: int) -> list[AskedKey]:
        entity = self._entity
        if entity is None or entity.waiting is None:
            return []
        self.forget_look_up()
        stream, since_us, known, pending = entity.stream, self._window_start_us(entity), self.known, self.pending
        wanted: list[AskedKey] = []
        for call in islice(entity.waiting, calls_max):
            key = call.key
            if key is None or key in known or call.progress != "queued":
                continue
            if key in pending:
                # The key may be stored, and so leave ``pending``, just after the read has missed it.
                known[key] = pending[key]
            elif call.attempt > 1 or (call.fence is None if call.handler.kind.has_method else key != call.command_id):
                known[key] = "new"
                is_plain = call.fence is None and call.handler.kind.has_method
                wanted.append((stream, key, since_us if is_plain else self._look_back_us(call, since_us)))
        return wanted

    def _look_back_us(self, call: Call[Any], window_start_us: int) -> int:
        """Return the time from which a stored key counts, for a fenced call or a transaction."""
        if _has_internal_key(call):
            return 0
        if call.attempt == 1:
            return window_start_us
        return min(window_start_us, self._services.clock.wall_us() - RESENT_WINDOW_MIN_US)

    def keys_found(self, asked: Sequence[AskedKey], found: Sequence[bytes | None] | JournalError) -> None:
        entity = self._entity
        if entity is None:
            return
        if isinstance(found, JournalError):
            self._fail(entity, asked, found)
            return
        undecided: list[AskedKey] = []
        if found.count(None) < len(asked):
            for question, outcome in zip(asked, found, strict=True):
                if outcome == UNDECIDED:
                    undecided.append(question)
                    del self.known[question[1]]
                elif outcome is not None:
                    self.known[question[1]] = outcome
        if undecided or self._needs_count:
            self._services.begin_task(self._finish_look_up(entity, undecided), "actorkit.keys")
        else:
            entity.handle_waiting()

    @property
    def _needs_count(self) -> bool:
        limit = self._services.settings.keys_max
        return limit > 0 and (self._count is None or self._count >= limit)

    async def _finish_look_up(self, entity: KeyedEntity, undecided: list[AskedKey]) -> None:
        """Look up each ``undecided`` idempotency key individually, then resume the waiting calls.

        These are the keys that the batched read did not resolve. Reading stops early once the outcomes total
        ``keys_in_memory_max_bytes``.
        """
        store, room_bytes = self._services.store, self._services.settings.keys_in_memory_max_bytes
        some: list[AskedKey] = []
        try:
            for start in range(0, len(undecided), _SINGLE_READS_MAX):
                some = undecided[start : start + _SINGLE_READS_MAX]
                reads = (store.find_key(stream, key, since_us=since_us) for stream, key, since_us in some)
                for (_, key, _), record in zip(some, await asyncio.gather(*reads), strict=True):
                    outcome = None if record is None else record.outcome
                    self.known[key] = outcome or "new"
                    room_bytes -= len(outcome or b"")
                if room_bytes <= 0 or self._entity is None:
                    break
            if self._needs_count:
                # Count again, since stored keys expire. A key that is stored during the read may count twice.
                some = [(entity.stream, key, 0) for key, found in self.known.items() if found == "new"]
                pending = len(self.pending)
                self._count = pending + await store.count_keys(entity.stream, since_us=self._window_start_us(entity))
                self._is_counted = True
        except JournalError as error:
            if self._entity is not None:
                self._fail(entity, some, error)
        else:
            entity.handle_waiting()

    def _fail(self, entity: KeyedEntity, asked: Sequence[AskedKey], error: JournalError) -> None:
        """Fail the waiting calls whose keys could not be looked up, and let the other calls continue."""
        keys = {key for _, key, _ in asked}
        for key in keys:
            self.known.pop(key, None)
        for call in entity.waiting or ():
            if call.key in keys and call.progress == "queued":
                call.fail(Unavailable(entity.stream, f"the journal cannot be read: {error}"))
        entity.handle_waiting()

    def _window_start_us(self, entity: KeyedEntity) -> int:
        services = self._services
        return max(services.clock.wall_us(), entity.time_us) - int(services.settings.keys_window_s * 1e6)


def _has_internal_key(call: Call[Any]) -> bool:
    """Return True for a fenced call, or a transaction whose key is its id. Such a key has no expiry and no limit."""
    return call.fence is not None or (call.key == call.command_id and not call.handler.kind.has_method)
