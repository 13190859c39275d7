"""Removes the events of users' entities, by ``keep`` and ``keep_deleted``.

With ``keep``, ``StateWriter`` stores an entity's state among its events, some time after each change. Once such a state
is older than ``keep``, ``EventSweeper`` removes the events before it::

    State  e  e  e  State  e  e  State  e  e        replays begin at the first record, and skip the later states
    |-- removed --| |--------- keep ---------|

No event goes too early, because all of this holds for the state ``S`` that replaces it:

1. ``S`` is older than ``keep`` and the key window, by its stored time. An entity's time never decreases, so each
   earlier event is too. ``Trimmer`` also spares each record that a run or a transaction may still look for.
2. ``S`` is durable, because the sweeper has read it from the journal. It lies in the log of the same shard, before the
   removal. So no backup, standby or copy has the removal without it.
3. ``S``, as decoded from the journal, equals a replay of the events by the running code, without snapshots. So the
   removal does not change the result of any replay. A state that other code has computed fails this test, and a later
   one takes its place. A faulty ``@applies`` method that runs for less than ``keep`` thus leaves no trace.
4. No later release has stored a schema that this one lacks. The test would overlook the fields of that release.
5. The removal is fenced by the epoch that the shard had before the test. So no restore and no other node came between.
6. The first transaction of the removal makes ``S`` the stream's start (``journal/removal.py``). After a crash, replays
   begin at ``S``, and any node continues the removal.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Final

import structlog

from actorkit._base.ids import PersistenceId
from actorkit._base.serialization.comparison import find_difference
from actorkit._util.slices import in_slices
from actorkit.errors import ConfigurationError
from actorkit.journal.engine.checksums import check_sound
from actorkit.journal.partitioned.groups import partition_count
from actorkit.journal.protocols import Append, Recorded, Store
from actorkit.journal.reading.events import event_at
from actorkit.journal.records import DELETED_TYPE, STORED_STATE_TYPE, Removal, StreamStart
from actorkit.journal.removal import newest_listed, newest_origin
from actorkit.persistence.calls import Call
from actorkit.persistence.handling.key_filter import keys_window_us
from actorkit.persistence.handling.resent_calls import STATES_KEPT_S
from actorkit.persistence.handling.stored_states import STORE_RECOVERED_STATE, STORE_STATE
from actorkit.persistence.recovering.recovery import Recovery, recover
from actorkit.persistence.state_records import without_defaults
from actorkit.persistence.user_code.purity import classes_in
from actorkit.sharding.retention.removed_events import Selected, note_removals
from actorkit.sharding.retention.sweeper import HistorySweeper, Job, Sweeper
from actorkit.sharding.retention.trimming import Trimmer

_log = structlog.get_logger("actorkit.retention")

_STATES_PER_KEEP: Final = 8
"""How many states a busy entity stores within ``keep``. Its events outlast ``keep`` by the time between two."""
_CHANGED_MAX: Final = 1_000_000
_READ_AT_ONCE: Final = 128
_MICROSECOND: Final = timedelta(microseconds=1)


def kept_for(job: Job, keep: timedelta) -> timedelta:
    """Return how long events stay: for ``keep``, and while a retry or a resent call may look for them."""
    settings = job.services.settings
    resent_within = timedelta(seconds=STATES_KEPT_S + settings.clocks_differ_max_s)
    return max(keep, keys_window_us(settings) * _MICROSECOND, resent_within)


class StateWriter(Sweeper):
    """Stores the state of each entity that has events after its last stored state.

    It learns of new events from this node's commits. It lists the entities only when the node has got a shard, to find
    what an earlier owner has left. So an entity that does not change costs a sweep nothing.
    """

    def __init__(self, job: Job, keep: timedelta) -> None:
        super().__init__(job)
        self._entity_type = job.entity_type
        self._prefix = f"{self.type}/"
        self._partitions = partition_count(job.services.store)
        self._period_us = keep // _MICROSECOND // _STATES_PER_KEEP
        self._sweep_within(keep / 2)
        self._changed: dict[str, int] = {}
        """The entities that may need a state, each with the time of its first change since the last one."""
        self._listed: set[tuple[int, int]] = set()
        """The number and epoch of each shard of which ``_changed`` lacks no entity."""

    def stored(self, appends: Sequence[Append]) -> None:
        """Note the entities that these appends may have changed."""
        for append in appends:
            stream = append.stream
            if stream in self._changed or not stream.startswith(self._prefix) or not append.events:
                continue
            if append.events[-1].type != STORED_STATE_TYPE and append.shard % self._partitions == self._partition:
                self._note(stream, append.time_us)

    def _note(self, stream: str, time_us: int) -> None:
        if len(self._changed) < _CHANGED_MAX:
            self._changed.setdefault(stream, time_us)
        else:
            self._listed = set()

    async def _sweep(self, trimmer: Trimmer, now_us: int) -> None:
        until_us = now_us - self._period_us
        await self._list_new_shards(until_us)
        due = [stream for stream, time_us in self._changed.items() if time_us <= until_us]
        async for streams in in_slices(due):
            self._forget_moved(streams)
            await self._store_all(streams, until_us)

    def _forget_moved(self, streams: list[str]) -> None:
        """Forget the entities whose shards have moved away. A shard that returns is listed again."""
        moved: set[int] = set()
        for stream in streams:
            shard = self._region.shard_of(stream)
            if not shard.direct:
                moved.add(shard.number)
                del self._changed[stream]
        self._listed = {(number, epoch) for number, epoch in self._listed if number not in moved}

    async def _list_new_shards(self, until_us: int) -> None:
        served = {(shard.number, shard.epoch) for shard in self._region.served_shards if shard.direct}
        new = {number for number, _ in served - self._listed}
        self._listed = served
        after = ""
        try:
            while new and (page := await self._streams_after(after)):
                after = page[-1].stream
                streams = [each.stream for each in page if not each.is_deleted]
                streams = [stream for stream in streams if self._region.shard_of(stream).number in new]
                streams = await self._with_events(streams)
                for stream in streams:
                    self._note(stream, until_us)
                await self._store_all(streams, until_us)
        except BaseException:
            self._listed = set()
            raise

    async def _with_events(self, streams: list[str]) -> list[str]:
        """Leave out the entities of which only a stored state is left. Most idle ones are like that."""

        async def read(batch: list[str], store: Store) -> dict[str, StreamStart]:
            return dict(zip(batch, await store.read_starts(batch, limit=2), strict=True))

        found = dict.fromkeys(streams)
        for batch in self._batches(streams, _READ_AT_ONCE):
            for stream, start in (await self._read_in_bulk(partial(read, batch))).items():
                if start.events is not None and all(name == STORED_STATE_TYPE for name, _ in start.events.kinds):
                    del found[stream]
        return list(found)

    async def _store_all(self, streams: list[str], until_us: int) -> None:
        for batch in self._batches(streams):
            await self._each(batch, partial(self._store_if_due, until_us))

    async def _store_if_due(self, until_us: int, stream: str) -> bool:
        store = self._services.store
        # A change during the reads below notes the entity again.
        self._changed.pop(stream, None)
        changed_us: int | None = until_us
        try:
            covered = await newest_listed(store, stream, None, None)
            following = await store.read_stream(stream, after=covered, limit=1)
            if following and following[0].time_us > until_us:
                changed_us = following[0].time_us
            elif not following or await self.store_state(stream):
                changed_us = None
        finally:
            if changed_us is not None:
                self._note(stream, changed_us)
        return True

    async def store_state(self, stream: str, *, is_doubted: bool = False) -> bool:
        """Have an entity store its state. Return False if that must be tried again.

        With ``is_doubted``, the entity is recovered first.
        """
        if not await self._turn_on("deletion"):
            return False
        self._region.register(self._entity_type.cls)
        pid = PersistenceId.parse(stream)
        handler = STORE_STATE
        # A live state may have caches, such as keys that a read has added to a ``defaultdict``. A new one has none.
        has_caches = defaultdict in classes_in(self._entity_type.state)
        if is_doubted or has_caches or self._services.checks.doubts(self._entity_type):
            self._passivate(stream)
            if pid in self._region.memory.here:
                handler = STORE_RECOVERED_STATE
        call: Call[tuple[bool, str]] = Call(self._region, pid, handler, ())
        is_stored, fault = await call
        if fault:
            raise ConfigurationError(
                f"The state of {stream} cannot be stored, so its events stay in spite of keep: {fault}"
            )
        if not is_stored and not is_doubted:
            # A new activation knows whether the entity is deleted, and has the state of a replay.
            return await self.store_state(stream, is_doubted=True)
        return is_stored


class EventSweeper(HistorySweeper):
    """Removes the events before an entity's newest deletion or stored state that is old enough."""

    def __init__(self, job: Job, writer: StateWriter | None) -> None:
        """``writer`` is ``None`` for a type without ``keep``."""
        cls = job.entity_type.cls
        shortest: timedelta = cls.__keep__
        self._kept_for: timedelta | None = None
        if cls.__keep_events__ is not None:
            self._kept_for = kept_for(job, cls.__keep_events__)
            # The mark "retention" would cost each new run a read.
            self._feature = "deletion"
            if shortest == cls.__keep_events__:
                shortest = self._kept_for
        super().__init__(job, shortest)
        self._entity_type = job.entity_type
        self._erase = job.erase
        self._writer = writer
        self._selected: dict[str, Selected] = {}
        self._noted: set[str] = set()
        """The streams of the current batch for which a removal is noted."""
        self._seen: set[str] = set()
        self._deleted_until_us = 0
        self._kept_until_us = 0
        """The latest time of a stored state that may replace events in this sweep, or 0."""
        self._outdated: dict[str, str] = {}

    async def _sweep(self, trimmer: Trimmer, now_us: int) -> None:
        self._deleted_until_us = max(now_us - self._keep // _MICROSECOND, 0)
        self._kept_until_us = 0
        if self._kept_for is not None and await self._is_newest_release():
            self._kept_until_us = max(now_us - self._kept_for // _MICROSECOND, 0)
        try:
            await self._sweep_until(trimmer, self._deleted_until_us)
        finally:
            self._report_outdated()
            self._seen.clear()
            self._selected.clear()

    async def _is_newest_release(self) -> bool:
        services = self._services
        if not services.schemas.is_superseded(self._entity_type, await services.store.read_schemas()):
            return True
        hint = "A later release has stored other events or states. Old events stay until it or a new release runs."
        _log.warning("retention.awaits_release", type=self.type, hint=hint)
        return False

    def _report_outdated(self) -> None:
        for entity, why in list(self._outdated.items())[:1]:
            hint = (
                "A stored state differs from a replay, so the events before it stay. After a change of the code, that "
                "ends when keep has passed. Otherwise a handler changes the state, or a replay is not deterministic."
            )
            count = len(self._outdated)
            _log.warning("retention.state_differs", type=self.type, entities=count, entity=entity, why=why, hint=hint)
        self._outdated.clear()

    async def _trim(self, trimmer: Trimmer, starts: Mapping[str, int]) -> None:
        streams = [stream for stream in starts if stream not in self._seen]
        self._seen.update(streams)
        self._noted.clear()
        epochs = {stream: self._region.shard_of(stream).epoch for stream in streams}
        chosen = await self._each(streams, self._choose_start)

        async def plan(stream: str) -> Removal | None:
            start = chosen[stream]
            if start.type == STORED_STATE_TYPE:
                return await trimmer.next_before_state(epochs[stream], start, self._selected)
            return await trimmer.next_removal(
                start.shard, epochs[stream], stream, start.sequence, keeps_deletion=True, selected=self._selected
            )

        await self._remove(list(chosen), plan)

    async def _choose_start(self, stream: str) -> Recorded | None:
        """Return the record before which the entity's events may go."""
        store = self._services.store
        start = await event_at(store, stream, await newest_origin(store, stream, None, self._deleted_until_us))
        if start is not None and start.type == DELETED_TYPE:
            # The copies go first. Once the records are gone, no sweep returns to this deletion.
            await self._erase(stream, start.sequence)
        if self._kept_until_us:
            state = await event_at(store, stream, await newest_listed(store, stream, None, self._kept_until_us))
            is_later = state is not None and (start is None or state.sequence > start.sequence)
            if state is not None and is_later and await self._equals_replay(state, start):
                return state
        return start

    async def _equals_replay(self, record: Recorded, start: Recorded | None) -> bool:
        """Compare a stored state with a replay from the stream's ``start``, or else from its first event."""
        store = self._services.store
        stream = record.stream
        entity_type = self._entity_type
        check_sound(record)
        replay = Recovery(entity_type.new_state())
        if start is not None:
            replay.skip_to(entity_type, start.sequence)
        await recover(
            store,
            entity_type,
            stream,
            page_events=self._settings.recovery_page_events,
            max_sequence=record.sequence,
            start=replay,
        )
        stored = entity_type.codec.decode(
            record.type, record.version, record.payload, stream=stream, sequence=record.sequence
        )
        why = find_difference(without_defaults(replay.state), without_defaults(stored))
        if why is None and replay.sequence == record.sequence:
            return True
        self._outdated[stream] = str(why)
        if self._writer is not None and await newest_listed(store, stream, None, None) == record.sequence:
            # An idle entity would get no other state. A new activation has the state of a replay.
            await self._writer.store_state(stream, is_doubted=True)
        return False

    async def _carry_out(self, removals: list[Removal]) -> list[Removal]:
        selected = [self._selected.pop(each.stream) for each in removals if each.stream in self._selected]
        # The note comes first, so that no gap is without one.
        await note_removals(self._services.store, self.type, selected, continued=self._noted)
        self._noted.update(each.deletion.stream for each in selected)
        return await super()._carry_out(removals)
