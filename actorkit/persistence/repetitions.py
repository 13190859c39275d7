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

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from actorkit.errors import CallError, IdempotencyKeyReused, JournalError, OutcomeUnknown, Overloaded, Unavailable
from actorkit.persistence.calls import Call
from actorkit.persistence.gate import Answer
from actorkit.persistence.messages import DELIVERY, settlements_of
from actorkit.persistence.records import decode_metadata, decode_outcome
from actorkit.persistence.settings import PersistenceSettings

if TYPE_CHECKING:
    from actorkit.persistence.entity import Entity

__all__ = ["KeyMemory", "Remembered", "Repetitions"]


_GAP_MAX_US: Final = 1_000_000
_KEY_BYTES: Final = 300
"""Of a key with its place in memory."""
_KEYS_FIRST: Final = 64
_KEYS_GROWTH: Final = 8
"""So many keys are read first, and so many times as many next, while these may find room in memory: few entities have
many keys, and outcomes may be large."""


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
        """About how much memory it takes."""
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
    """Stands between a call that may have come before and its entity's handlers (a shell)."""

    def __init__(self, entity: Entity) -> None:
        self._entity = entity
        self._services = entity.services
        self._settings = entity.services.settings

    def handle(self, call: Call[Any]) -> bool:
        """Answers a call that has come before, decides one that is new, or asks the store which it is.

        One that only the node that runs a workflow may make is refused where that is another one.

        False: the entity's next calls have to wait, until it is told to ``go_on``.
        """
        entity = self._entity
        if call.key is None:
            if call.driver is not None and call.driver[1] != entity.shard.unbroken_since:
                call.fail(Unavailable(str(entity.pid), "another node runs the workflow by now"))
                return True
            return entity.decide(call) if call.attempt == 1 else self._handle_again(call)
        if call.driver is not None:
            return self._handle_step(call, *call.driver)
        keys = entity.keys
        if keys is None and not entity.has_keys:
            keys = entity.keys = _key_memory(self._settings, [], 0)
        if keys is None:
            return self._look_up(call)
        known = keys.find(call.key, entity.now_us())
        if known is not None:
            self._repeat(call, known.outcome)
            return True
        if not keys.complete or keys.count >= self._settings.keys_max:
            return self._look_up(call)
        return entity.decide(call)

    def _handle_step(self, call: Call[Any], shard: int, epoch: int) -> bool:
        """Handles a step of a workflow."""
        drivers = self._services.drivers
        if epoch < drivers.get(shard, 0) or not self._services.host.drives(call):
            call.fail(Unavailable(str(self._entity.pid), "another node runs the workflow by now"))
            return True
        drivers[shard] = epoch
        return self._entity.decide(call) if call.attempt == 1 else self._look_up(call)

    def _handle_again(self, call: Call[Any]) -> bool:
        """Handles one that the framework has sent again."""
        looked_up = self._entity.looked_up
        if looked_up is None or call.command_id not in looked_up:
            return self._look_up(call)
        stored = looked_up.pop(call.command_id)
        if stored is None:
            return self._entity.decide(call)
        self._repeat(call, stored)
        return True

    # --------------------------------------------------------------------------------------------------- in the store

    def _look_up(self, call: Call[Any]) -> bool:
        """Asks the store once all that was decided before is stored: what lands while the store is read would be
        neither in what it says nor at the gate any more. The call stays the first of those that wait."""
        entity = self._entity
        waiting = entity.waiting
        if waiting is None:
            waiting = entity.waiting = deque()
        waiting.appendleft(call)
        entity.after_all(call, _ask_store)
        return False

    async def answered_by_store(self) -> None:
        """Looks the first of the calls that wait up in the store, and answers or decides it."""
        entity = self._entity
        waiting = entity.waiting
        if entity.ended or waiting is None:
            # It has ended before this has begun.
            return
        call = waiting[0]
        failure: CallError | None = None
        stored: bytes | None = None
        is_new = True
        try:
            if call.handler is DELIVERY:
                is_new = await self._is_owed(call)
            elif call.key is None:
                entity.looked_up = await self._find_commands(waiting)
                entity.go_on()
                return
            else:
                stored = await self._find(call)
        except JournalError as error:
            failure = Unavailable(str(entity.pid), f"the journal cannot be read: {error}")
        except Overloaded as full:
            failure = full
        if entity.ended:
            # It has gone elsewhere with the others.
            return
        waiting.popleft()
        if call.has_ended:
            pass
        elif failure is not None:
            call.fail(failure)
        elif stored is not None:
            self._repeat(call, stored)
        elif is_new:
            entity.decide(call)
        else:
            call.reply(None)
        entity.go_on()

    async def _is_owed(self, delivery: Call[Any]) -> bool:
        """True if any of the messages has not been handled yet; those that have are taken out."""
        owed = await self._services.store.unsettled(settlements_of(delivery))
        sender, reminder, calls = delivery.args
        left = tuple(call for call, is_owed in zip(calls, owed, strict=True) if is_owed)
        delivery.args = (sender, reminder, left)
        return bool(left)

    async def _find(self, call: Call[Any]) -> bytes | None:
        """The outcome of a command that had this key. Raises ``Overloaded`` where no new key can be taken."""
        entity, store, settings = self._entity, self._services.store, self._settings
        assert call.key is not None
        if call.driver is not None:
            record = await store.find_key(entity.stream, call.key, since_us=0)
            return None if record is None else record.outcome
        since_us = entity.now_us() - int(settings.keys_window_s * 1e6)
        if entity.keys is None:
            loaded = await self._load_keys(since_us)
            if entity.ended:
                return None
            entity.keys = loaded
            self._services.keys_bytes += loaded.size_bytes
        keys = entity.keys
        known = keys.find(call.key, entity.now_us())
        if known is not None:
            return known.outcome
        if not keys.complete:
            record = await store.find_key(entity.stream, call.key, since_us=since_us)
            if record is not None:
                return record.outcome
        if keys.count >= settings.keys_max:
            # The count in memory may be too high, since keys that only the store has grow old unseen.
            keys.count = await store.count_keys(entity.stream, since_us=since_us)
            if keys.count >= settings.keys_max:
                what = f"the memory of idempotency keys of {entity.pid}"
                raise Overloaded(what, limit=settings.keys_max, retry_after_s=60)
        return None

    async def _load_keys(self, since_us: int) -> KeyMemory:
        stream, store, settings = self._entity.stream, self._services.store, self._settings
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
        return _key_memory(settings, remembered, count)

    async def _find_commands(self, calls: Iterable[Call[Any]]) -> dict[str, bytes | None]:
        """The outcomes of all that were sent again, among the entity's records since the first of them has begun.

        How long ago a record was written is told by the times between those after it. One read for all: when a node is
        lost, thousands may come again to one entity.
        """
        entity, store, page_events = self._entity, self._services.store, self._settings.recovery_page_events
        again = [call for call in calls if call.attempt > 1 and call.key is None and call.handler is not DELIVERY]
        found: dict[str, bytes | None] = {call.command_id: None for call in again}
        begun_s = min(call.begun_s for call in again)
        age_s = self._services.loop.time() - begun_s + self._settings.clocks_differ_max_s
        last, missing = entity.sequence, len(found)
        covered_us = newer_us = 0
        while last > 0 and missing:
            first = max(1, last + 1 - page_events)
            page = await store.read_stream(entity.stream, after=first - 1, limit=last + 1 - first)
            for record in page:
                if record.outcome is not None and (id := decode_metadata(record.metadata).command_id) in found:
                    found[id] = record.outcome
                    missing -= 1
            for record in reversed(page):
                # Where some clock has jumped there is such a gap, too: so a long one counts little.
                covered_us += min(max(newer_us - record.time_us, 0), _GAP_MAX_US)
                newer_us = record.time_us
            if not page or covered_us > age_s * 1e6:
                break
            last = first - 1
        return found

    # -------------------------------------------------------------------------------------------------------- answers

    def _repeat(self, call: Call[Any], stored: bytes) -> None:
        """Answers as the first time."""
        self._services.counters.deduplicated += 1
        call.progress = "running"
        entity = self._entity
        outcome = decode_outcome(stored)
        reply = None
        ending: CallError | None = outcome.rejection()
        if call.key is not None and outcome.digest != call.digest:
            ending = IdempotencyKeyReused(
                f"the idempotency key {call.key!r} was used before on {entity.pid}, for another call or other "
                "arguments: use a new key for a new command"
            )
        elif ending is None:
            try:
                reply = call.handler.signature.reply.decode(outcome.reply)
            except msgspec.MsgspecError as error:
                why = f"it was executed before, and its reply of then does not fit the type declared now: {error}"
                ending = OutcomeUnknown(str(entity.pid), why)
        entity.answer_from_memory(Answer(call, reply, ending, entity.shard.epoch, entity.sequence, durable=True))


def _ask_store(entity: Entity) -> None:
    """The first of the calls that wait is looked up."""
    entity.services.begin_task(Repetitions(entity).answered_by_store(), "actorkit.repetition")


def _key_memory(settings: PersistenceSettings, newest: list[tuple[str, Remembered]], count: int) -> KeyMemory:
    return KeyMemory(
        newest,
        count,
        keys_max=settings.keys_in_memory,
        bytes_max=settings.keys_in_memory_max_bytes,
        window_us=int(settings.keys_window_s * 1e6),
    )
