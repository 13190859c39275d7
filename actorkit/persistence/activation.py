"""Opening (a shell): how entities come into memory, and how what was not answered is settled.

A new activation reads its entity's journal, once. Where there was one before it, which has ended because an append
failed or a handler did, that is also how its unanswered calls are settled:

1. appends under way are awaited; if the fate of one is in doubt, the shard's epoch is raised, which kills what may
   still arrive;
2. the state is recovered from the journal;
3. everything that has seen nothing but what is stored is true, and leaves; the rest is handled again, in its order,
   before the calls that came later (``gate.settle``).

Streams are mostly short, and entities mostly come in crowds: then one read opens many.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any, Final

import structlog

from actorkit._util.backoff import backoff_s
from actorkit.errors import (
    AppendUncertain,
    CallError,
    EventError,
    JournalCorrupt,
    JournalError,
    JournalFailed,
    JournalUnavailable,
    OutcomeUnknown,
    RecoveryFailed,
    Unavailable,
)
from actorkit.journal.archive.loading import NeedsArchive, database_only
from actorkit.journal.protocols import StreamStart
from actorkit.journal.removed_ids import removal_counts
from actorkit.persistence.calls import Call
from actorkit.persistence.decision import without_frames
from actorkit.persistence.entity import Entity
from actorkit.persistence.messages import DELIVERY
from actorkit.persistence.output_gate import Answer, settle
from actorkit.persistence.recovery import Recovery, recover
from actorkit.persistence.services import EntityServices
from actorkit.persistence.snapshots import event_digest

__all__ = ["Activator"]

_log = structlog.get_logger("actorkit.persistence")

_SHORT_EVENTS: Final = 100
"""Streams of up to so many events are opened together."""
_FOLDED_AT_ONCE: Final = 50
"""The number of them that are folded in one turn of the loop."""
_ATTEMPTS: Final = 12
_BACKOFF_FIRST_S: Final = 0.05
_BACKOFF_MAX_S: Final = 1.0
_NO_COUNTS: Final = "The journal cannot count removed runs, so a run that a restore has lost would get other step keys."
_KEEP_COUNTS: Final = "On PostgreSQL, run `actorkit journal upgrade`. A custom store must implement IdPageStore."


class Activator:
    """Opens entities, which wait with their calls meanwhile."""

    def __init__(
        self, services: EntityServices, *, opened: Callable[[Entity], None], unreadable: Callable[[Entity], None]
    ) -> None:
        """Tells of each entity that it is ``opened``, or ``unreadable``: then its callers have been told so."""
        self._services = services
        self._opened = opened
        self._unreadable = unreadable
        self._recoveries = asyncio.Semaphore(services.settings.recoveries_max)
        self._archive_recoveries = asyncio.Semaphore(services.settings.recoveries_max)
        """Recoveries that read the archive queue apart, so that a slow archive holds up no other entity."""
        self._warned_of_random_keys = False

    async def open_many(self, entities: Sequence[Entity]) -> None:
        """Opens entities that come into memory. Returns when those with short streams are open; others go on alone."""
        services = self._services
        try:
            starts = await services.store.read_starts([each.stream for each in entities], limit=_SHORT_EVENTS)
        except JournalError:
            # Each finds out by itself what is wrong, and tries again.
            starts = [StreamStart(None, keyed=True)] * len(entities)
        absent: dict[Entity, Recovery] = {}
        for number, (entity, start) in enumerate(zip(entities, starts, strict=True), 1):
            if number % _FOLDED_AT_ONCE == 0:
                await asyncio.sleep(0)
            if entity.ended:
                continue
            if start.events is None or start.events.more:
                services.begin_task(self.open(entity), "actorkit.opening")
                continue
            recovery = Recovery(entity.entity_type.new_state())
            try:
                recovery.fold(entity.entity_type, entity.stream, start.events)
            except (EventError, JournalCorrupt):
                # A later checkpoint may make the faulty events needless.
                services.begin_task(self.open(entity), "actorkit.opening")
                continue
            entity.has_keys = start.keyed
            if entity.entity_type.cls.__is_absent__ is not None and self._may_be_removed(entity, recovery):
                absent[entity] = recovery
            else:
                self._begin(entity, recovery, [], [])
        if absent:
            await self._open_absent(absent)

    def _may_be_removed(self, entity: Entity, recovery: Recovery) -> bool:
        """True for a run that has not begun, if retention may have removed an earlier one of its id."""
        cls = entity.entity_type.cls
        has_retention = cls.__keep__ is not None or self._services.features.was_used("retention")
        return has_retention and cls.__is_absent__ is not None and cls.__is_absent__(recovery.state)

    async def _open_absent(self, absent: dict[Entity, Recovery]) -> None:
        try:
            await self._read_removals(list(absent))
        except JournalError:
            for entity in absent:
                self._services.begin_task(self.open(entity), "actorkit.opening")
        else:
            for entity, recovery in absent.items():
                if not entity.ended:
                    self._begin(entity, recovery, [], [])

    async def _read_removals(self, entities: Sequence[Entity]) -> None:
        counts = await removal_counts(self._services.store, [each.stream for each in entities])
        if counts is None and not self._warned_of_random_keys:
            self._warned_of_random_keys = True
            _log.warning("workflow.random_step_keys", why=_NO_COUNTS, hint=_KEEP_COUNTS)
        for number, entity in enumerate(entities):
            entity.removals = None if counts is None else counts[number]

    async def open(self, entity: Entity) -> None:
        """Opens one entity from all that its journal has, and settles what its predecessor has left."""
        old = entity.predecessor
        try:
            if old is not None:
                await self._make_final(entity, old)
                await self._turn_on_features(old)
            if entity.ended:
                # Everything of the shard has left memory, and its calls are routed anew.
                return
            recovery = await self._recover_in_turn(entity)
            answers, again = ([], []) if old is None else await self._settle(entity, old, recovery)
        except (JournalError, EventError) as error:
            if not entity.ended:
                self._give_up(entity, error)
        else:
            if not entity.ended:
                self._begin(entity, recovery, answers, again)

    def _begin(self, entity: Entity, recovery: Recovery, answers: list[Answer], again: list[Call[Any]]) -> None:
        services = self._services
        services.counters.recoveries += 1
        services.counters.events_replayed += recovery.events_read
        entity.predecessor = None
        self._opened(entity)
        entity.begin(recovery, answers, again)

    # ------------------------------------------------------------------------------------------------------ settling

    async def _make_final(self, entity: Entity, old: Entity) -> None:
        """Waits until nothing can be stored any more of what was under way, or the entity has ended."""
        self._services.counters.settlements += 1
        if old.under_way and not old.doubt:
            landed = asyncio.Event()
            old.landed = landed.set
            await landed.wait()
        if old.doubt and not entity.ended:
            epochs = (answer.append.epoch for answer in old.answers or () if answer.append is not None)
            entity.shard.raise_epoch(max(epochs, default=entity.shard.epoch))
            await _valid_lease(entity)

    async def _turn_on_features(self, old: Entity) -> None:
        """Lets the journal use what a held-back decision needs. Only a deletion fails without it."""
        for answer in old.answers or ():
            if answer.feature is not None:
                try:
                    refusal = await self._services.features.turn_on(answer.feature)
                except (JournalUnavailable, AppendUncertain):
                    # The call is handled again, after a pause, and asks again.
                    continue
                if answer.feature == "deletion":
                    answer.refused = refusal

    async def _settle(self, entity: Entity, old: Entity, recovery: Recovery) -> tuple[list[Answer], list[Call[Any]]]:
        """The answers that hold, and the calls that are to be handled again."""
        # A process may stand still before it has read, and find what the next owner has stored since: then no sequence
        # says what of ours is there.
        await _valid_lease(entity)
        if entity.ended:
            return [], []
        answers, calls = settle(old.answers or (), recovery.sequence)
        # Of messages that came together, some may have been handled: which ones the journal knows.
        again = [call for call in calls if call.queue_again(executed_perhaps=call.handler is DELIVERY)]
        for answer in answers:
            if not answer.durable:
                answer.durable = await self._is_stored(entity, answer)
        # What fails again and again is not tried without end at full speed.
        has_failed = bool(again) or any(not answer.durable and (answer.lost or old.doubt) for answer in answers)
        entity.fruitless = old.fruitless + 1 if has_failed and recovery.sequence == old.opened_at else 0
        if entity.fruitless:
            await _back_off(entity.fruitless)
        return answers, again

    async def _is_stored(self, entity: Entity, answer: Answer) -> bool:
        """True if the outcome of a keyed command without events is stored. One of a message need not be looked up: it
        can be stored again only while the message is there."""
        append = answer.append
        if append is None or append.key is None:
            return False
        record = await self._services.store.find_key(entity.stream, append.key, since_us=0)
        return record is not None and record.epoch == append.epoch and record.metadata == append.metadata

    def _give_up(self, entity: Entity, error: JournalError | EventError) -> None:
        """Gives up opening an entity, and tells each caller what is known."""
        services, pid = self._services, str(entity.pid)
        broken: CallError
        if isinstance(error, EventError | JournalCorrupt):
            broken = RecoveryFailed(pid, f"its state cannot be rebuilt. {error}")
        else:
            broken = Unavailable(pid, f"the journal cannot be read: {error}")
        without_frames(error)
        # Its text is in ours already; where it was a method of the user's that raised, people want to see that.
        broken.__cause__ = error.__cause__ if isinstance(error, EventError) else error
        services.counters.recovery_failures += 1
        _log.error("entity.recovery_failed", entity=entity.stream, why=str(error))
        old = entity.predecessor
        for answer in (old.answers if old is not None else None) or ():
            if answer.durable and answer.append is not None:
                entity.let_out(answer)
            elif answer.call.progress == "running":
                answer.call.fail(OutcomeUnknown(pid, f"the commit was not acknowledged, and then {broken}"))
            else:
                answer.call.fail(broken)
        for call in entity.waiting or ():
            call.fail(broken)
        self._unreadable(entity)

    # ------------------------------------------------------------------------------------------------------- reading

    async def _recover_in_turn(self, entity: Entity) -> Recovery:
        with suppress(NeedsArchive):
            async with self._recoveries:
                return await self._recover(entity, from_archive=False)
        async with self._archive_recoveries:
            return await self._recover(entity, from_archive=True)

    async def _recover(self, entity: Entity, *, from_archive: bool) -> Recovery:
        """The state as the journal gives it; a store that cannot be reached is asked again for some time."""
        services = self._services
        started_s, page_events, attempt = services.loop.time(), services.settings.recovery_page_events, 1
        while True:
            try:
                with nullcontext() if from_archive else database_only():
                    recovery = await recover(services.store, entity.entity_type, entity.stream, page_events=page_events)
                if self._may_be_removed(entity, recovery):
                    await self._read_removals([entity])
                break
            except JournalFailed as error:
                services.fatal(error)
                raise
            except JournalError as error:
                if isinstance(error, JournalCorrupt) or attempt == _ATTEMPTS or entity.ended:
                    raise
                _log.warning("entity.recovery_retried", entity=entity.stream, why=str(error))
                await _back_off(attempt)
                attempt += 1
        for sequence, why in recovery.ignored:
            services.counters.snapshots_ignored += 1
            services.snapshots.ignored(entity.entity_type, entity.stream, sequence, why)
        is_slow = services.loop.time() - started_s > services.settings.snapshot_after_recovery_s
        if is_slow or (from_archive and services.settings.snapshot_every_events):
            await self._save_snapshot(entity, recovery)
        return recovery

    async def _save_snapshot(self, entity: Entity, recovery: Recovery) -> None:
        """Saves a snapshot after a slow recovery, so that the next is quicker. Nothing depends on this."""
        try:
            last = await self._services.store.read_stream(entity.stream, after=recovery.sequence - 1, limit=1)
        except JournalError as error:
            _log.warning("entity.no_snapshot", entity=entity.stream, why=str(error))
            return
        if not last or last[0].sequence != recovery.sequence or recovery.is_deleted:
            return
        snapshots, digest = self._services.snapshots, event_digest(last[0])
        snapshot = snapshots.make(
            entity.entity_type, entity.stream, recovery.sequence, recovery.time_us, digest, recovery.state
        )
        # Also if there is none: the next command need not find that out again.
        recovery.from_snapshot = recovery.sequence
        if snapshot is not None:
            snapshots.save(snapshot)


async def _back_off(failures: int) -> None:
    await asyncio.sleep(backoff_s(failures, _BACKOFF_FIRST_S, _BACKOFF_MAX_S))


async def _valid_lease(entity: Entity) -> None:
    """Returns once the lease of the entity's shard has been valid, or the entity has ended."""
    if not entity.ended and not entity.shard.lease_is_valid():
        told = asyncio.Event()
        entity.shard.wait_for_lease(told.set)
        await told.wait()
