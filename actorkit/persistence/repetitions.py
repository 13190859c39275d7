"""Repetitions: every command acts once, however often it comes.

Three kinds are recognised. The callers' idempotency **keys** are remembered for a time (24 h and a margin): the newest
in memory, and all in the store's index. **Command ids** are given by regions, for commands that the framework itself
sends again; those are looked up among the newest records of the stream, because such a repetition ends with the call's
deadline. **Steps** of workflows have keys that count for ever, and say when they may have come before: only then are
they looked up, in the store's index. One that says it is new is, unless it is left over from a node that does not run
the workflow any more; those are known by their epoch. Messages are recognised by what the journal still owes.

What memory does not hold is looked up in the store; the entity's other calls wait meanwhile, so that order is kept.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import msgspec

from actorkit.errors import CallError, IdempotencyKeyReused, JournalError, OutcomeUnknown, Overloaded, Unavailable
from actorkit.journal.archive.loading import recent_events_only
from actorkit.persistence.calls import Call
from actorkit.persistence.encoding import UNDECODABLE
from actorkit.persistence.messages import DELIVERY, settlements_of
from actorkit.persistence.records import decode_metadata, decode_outcome
from actorkit.persistence.services import EntityServices

__all__ = ["KeyMemory", "Remembered", "Repetitions", "first_answer"]

Recalled: TypeAlias = bytes | Literal["new"]
"""The stored outcome of a call that has come before, or that it has not."""

_GAP_MAX_US: Final = 1_000_000
_KEY_BYTES: Final = 300
"""The memory that one key takes, with its entry."""
_KEYS_FIRST: Final = 64
_KEYS_GROWTH: Final = 8
"""The size of the first read of keys, and the factor by which reads grow while the keys may fit in memory: few entities
have many keys, and outcomes may be large."""


class Remembered(NamedTuple):
    """The outcome of a command that had a key."""

    outcome: bytes
    time_us: int


class KeyMemory:
    """The newest keys of one entity. ``complete`` means: a key that is not here is new. Pure."""

    def __init__(
        self, newest: list[tuple[str, Remembered]], count: int, *, keys_max: int, bytes_max: int, window_us: int
    ) -> None:
        """Begins with what the store says: its newest keys, oldest first, and how many there are within the window.

        It holds at most ``keys_max`` of them, with ``bytes_max`` of outcomes.
        """
        self._keys_max = keys_max
        self._bytes_max = bytes_max
        self._window_us = window_us
        self._newest = OrderedDict(newest)
        self._bytes = sum(len(known.outcome) for _, known in newest)
        self.complete = count <= len(newest)
        self.count = count
        """The number of keys within the window that the entity has, in memory or not; may be too high, never too
        low."""
        self._shrink(0)

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that it takes."""
        return self._bytes + _KEY_BYTES * len(self._newest)

    def find(self, key: str, now_us: int) -> Remembered | None:
        known = self._newest.get(key)
        if known is None or known.time_us < now_us - self._window_us:
            return None
        return known

    def remember(self, key: str, outcome: bytes, time_us: int, *, pending: int, crowded: bool = False) -> None:
        """Adds the newest key, after dropping what is too old, or too much for memory: all there is, if it is
        ``crowded``.

        Of the newest, ``pending`` may not be stored yet, so that the store cannot stand in for them: they stay.
        """
        newest = self._newest
        oldest_us = time_us - self._window_us
        while newest and next(iter(newest.values())).time_us < oldest_us:
            self._bytes -= len(newest.popitem(last=False)[1].outcome)
            self.count -= 1
        self.count += 1
        newest[key] = Remembered(outcome, time_us)
        newest.move_to_end(key)
        self._bytes += len(outcome)
        self._shrink(pending, crowded=crowded)

    def _shrink(self, pending: int, *, crowded: bool = False) -> None:
        newest = self._newest
        keys_max, bytes_max = (0, 0) if crowded else (self._keys_max, self._bytes_max)
        while len(newest) > pending and (len(newest) > keys_max + pending or self._bytes > bytes_max):
            self._bytes -= len(newest.popitem(last=False)[1].outcome)
            self.complete = False


class Repetitions:
    """Tells which calls have come to one activation's entity before (a shell). Made with the first that may have."""

    __slots__ = ("_closed", "_has_keys", "_keys", "_services", "_stream", "looked_up")

    def __init__(self, services: EntityServices, stream: str, *, has_keys: bool) -> None:
        """Begins without memory. ``has_keys``: the journal may have keys of the stream."""
        self._services = services
        self._stream = stream
        self._has_keys = has_keys
        self._keys: KeyMemory | None = None
        self._closed = False
        self.looked_up: dict[str | Call[Any], Recalled] = {}
        """The store's answers for calls that wait, each good for one use: by call, or by command id."""

    def close(self) -> None:
        """Gives the memory back, and leaves the calls alone from now on: the activation has ended."""
        self._closed = True
        if self._keys is not None:
            self._services.keys_bytes -= self._keys.size_bytes

    def recall(self, call: Call[Any], now_us: int) -> Recalled | None:
        """Says from memory whether a call has come before; ``None``: it takes a ``look_up``."""
        if call in self.looked_up:
            return self.looked_up.pop(call)
        if call.key is None:
            return "new" if call.attempt == 1 else self.looked_up.pop(call.command_id, None)
        if call.driver is not None:
            return "new" if call.attempt == 1 else None
        keys = self._keys
        if keys is None:
            if self._has_keys:
                return None
            keys = self._keep_keys([], 0)
        known = keys.find(call.key, now_us)
        if known is not None:
            return known.outcome
        return "new" if keys.complete and keys.count < self._services.settings.keys_max else None

    def remember(self, key: str, outcome: bytes, time_us: int, *, pending: int) -> None:
        """Notes the outcome of a caller's key, as ``KeyMemory.remember`` does."""
        keys, services = self._keys, self._services
        if keys is not None:
            crowded = services.keys_bytes > services.settings.keys_of_all_max_bytes
            services.keys_bytes -= keys.size_bytes
            keys.remember(key, outcome, time_us, pending=pending, crowded=crowded)
            services.keys_bytes += keys.size_bytes

    def _keep_keys(self, newest: list[tuple[str, Remembered]], count: int) -> KeyMemory:
        settings = self._services.settings
        keys = self._keys = KeyMemory(
            newest,
            count,
            keys_max=settings.keys_in_memory,
            bytes_max=settings.keys_in_memory_max_bytes,
            window_us=int(settings.keys_window_s * 1e6),
        )
        if not self._closed:
            self._services.keys_bytes += keys.size_bytes
        return keys

    # --------------------------------------------------------------------------------------------------- in the store

    async def look_up(self, waiting: Sequence[Call[Any]], sequence: int, now_us: int) -> None:
        """Asks the store about the first of the calls that wait. Afterwards it has ended, or ``recall`` knows it.

        All that the entity has decided must be stored, up to ``sequence``.
        """
        call = waiting[0]
        try:
            if call.key is not None:
                self.looked_up[call] = await self._find(call, now_us) or "new"
            elif call.handler is not DELIVERY:
                self.looked_up = await self._find_commands(waiting, sequence)
            elif await self._is_owed(call):
                self.looked_up[call] = "new"
            elif not self._closed:
                call.reply(None)
        except (JournalError, Overloaded) as error:
            if not self._closed:
                why = f"the journal cannot be read: {error}"
                call.fail(error if isinstance(error, Overloaded) else Unavailable(self._stream, why))

    async def _is_owed(self, delivery: Call[Any]) -> bool:
        """True if any of the messages has not been handled yet; those that have are taken out."""
        owed = await self._services.store.unsettled(settlements_of(delivery))
        sender, reminder, calls = delivery.args
        left = tuple(call for call, is_owed in zip(calls, owed, strict=True) if is_owed)
        delivery.args = (sender, reminder, left)
        return bool(left)

    async def _find(self, call: Call[Any], now_us: int) -> bytes | None:
        """The outcome of a command that had this key. Raises ``Overloaded`` where no new key can be taken."""
        store, settings = self._services.store, self._services.settings
        assert call.key is not None
        if call.driver is not None:
            record = await store.find_key(self._stream, call.key, since_us=0)
            return None if record is None else record.outcome
        since_us = now_us - int(settings.keys_window_s * 1e6)
        keys = self._keys or await self._load_keys(since_us)
        known = keys.find(call.key, now_us)
        if known is not None:
            return known.outcome
        if not keys.complete:
            record = await store.find_key(self._stream, call.key, since_us=since_us)
            if record is not None:
                return record.outcome
        if keys.count >= settings.keys_max:
            # The count in memory may be too high, since keys that only the store has grow old unseen.
            keys.count = await store.count_keys(self._stream, since_us=since_us)
            if keys.count >= settings.keys_max:
                what = f"the idempotency key table of {self._stream}"
                raise Overloaded(
                    what, limit=settings.keys_max, retry_after_s=60, setting="PersistenceSettings.keys_max"
                )
        return None

    async def _load_keys(self, since_us: int) -> KeyMemory:
        stream, store, settings = self._stream, self._services.store, self._services.settings
        limit = min(_KEYS_FIRST, settings.keys_in_memory)
        while True:
            newest = await store.recent_keys(stream, since_us=since_us, limit=limit)
            read_bytes = sum(len(record.payload) + len(record.outcome or b"") for record in newest)
            too_large = read_bytes * _KEYS_GROWTH > settings.keys_in_memory_max_bytes
            if len(newest) < limit or limit == settings.keys_in_memory or too_large:
                break
            limit = min(limit * _KEYS_GROWTH, settings.keys_in_memory)
        count = len(newest) if len(newest) < limit else await store.count_keys(stream, since_us=since_us)
        remembered = [(r.key, Remembered(r.outcome, r.time_us)) for r in reversed(newest) if r.key and r.outcome]
        return self._keep_keys(remembered, count)

    async def _find_commands(self, calls: Iterable[Call[Any]], last: int) -> dict[str | Call[Any], Recalled]:
        """The outcomes of all that were sent again, among the entity's records since the first of them has begun.

        How long ago a record was written is told by the times between those after it. One read for all: when a node is
        lost, thousands may come again to one entity.
        """
        store, page_events = self._services.store, self._services.settings.recovery_page_events
        again = [call for call in calls if call.attempt > 1 and call.key is None and call.handler is not DELIVERY]
        found: dict[str | Call[Any], Recalled] = {call.command_id: "new" for call in again}
        begun_s = min(call.begun_s for call in again)
        age_s = self._services.loop.time() - begun_s + self._services.settings.clocks_differ_max_s
        missing = len(found)
        covered_us = newer_us = 0
        while last > 0 and missing:
            first = max(1, last + 1 - page_events)
            with recent_events_only():
                page = await store.read_stream(self._stream, after=first - 1, limit=last + 1 - first)
            for record in page:
                if record.outcome is not None and (id := decode_metadata(record.metadata).command_id) in found:
                    found[id] = record.outcome
                    missing -= 1
            for record in reversed(page):
                # Where some clock has jumped there is such a gap, too: so a long one counts little.
                covered_us += min(max(newer_us - record.time_us, 0), _GAP_MAX_US)
                newer_us = record.time_us
            if not page or page[0].sequence > first or covered_us > age_s * 1e6:
                break
            last = first - 1
        return found


def first_answer(call: Call[Any], stored: bytes) -> tuple[Any, CallError | None]:
    """Returns the reply or the error for a call that has come before, from the outcome that it had then."""
    try:
        outcome = decode_outcome(stored)
    except UNDECODABLE as error:
        why = f"the call was executed before, but its stored reply is damaged ({error}). Run `actorkit journal verify`"
        return None, OutcomeUnknown(str(call.pid), why)
    if call.key is not None and not call.handler.signature.is_digest_of(outcome.digest, call.args, call.pid.type):
        return None, IdempotencyKeyReused(
            f"The idempotency key {call.key!r} was already used on {call.pid} for another command or other arguments. "
            "Use a new key for each new command."
        )
    if outcome.code:
        return None, outcome.rejection()
    try:
        return call.handler.signature.reply.decode(outcome.reply), None
    except msgspec.MsgspecError as error:
        why = f"the call was executed before, but its stored reply does not match the current return type: {error}"
        return None, OutcomeUnknown(str(call.pid), why)
