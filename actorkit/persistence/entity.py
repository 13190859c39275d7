"""Entity (a shell): one activation of one entity, from its opening until it leaves memory.

Each call goes through: *handle* (now, or in its order after what is waited for), *decide* (the handler runs),
*conclude* (its answer takes its place at the output gate, its decision is on its way to the journal), *release* (the
answer leaves).

Nothing mends an activation. When an append fails, or a handler leaves the memory otherwise than the journal has it, the
activation ends; its successor is opened from the journal, which settles what was not answered (``opening.py``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from types import MethodType
from typing import Any, Final

import structlog
from msgspec.structs import replace

from actorkit._util.spans import tracing
from actorkit.errors import (
    AppendUncertain,
    CallError,
    HandlerFailed,
    JournalError,
    JournalFailed,
    Overloaded,
    Rejected,
    Unavailable,
)
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Append, Appended, AppendResult, Feature, Fenced, Gone, Lane, Refused
from actorkit.logs import here
from actorkit.persistence.calls import Call
from actorkit.persistence.decision import Decision, without_frames
from actorkit.persistence.declaration import NO_EVENT, EntityType
from actorkit.persistence.deduplication import ResentCalls, first_answer
from actorkit.persistence.keys import Keys, Recalled
from actorkit.persistence.messages import DELIVERY, Delivered, delivered
from actorkit.persistence.output_gate import Answer
from actorkit.persistence.records import decode_metadata, encode_metadata, encode_outcome, encode_rejection, metadata_of
from actorkit.persistence.recovery import Recovery
from actorkit.persistence.services import EntityServices, ShardOwnership
from actorkit.persistence.snapshots import append_digest, next_snapshot
from actorkit.persistence.stream_starts import DELETED

__all__ = ["Entity"]

_CALLS_AT_ONCE: Final = 100
"""The number of calls that have waited and are handled before others get a turn of the loop."""
_KEPT: Final = "The rejected message is kept. Run `actorkit messages list` to see it."
_log = structlog.get_logger("actorkit.persistence")


@dataclass(slots=True, eq=False, repr=False)
class Entity:
    """One entity in memory. An idle one is little more than its state: what is rare is made when it is needed.

    Making one raises whatever the actor's constructor raises.
    """

    entity_type: EntityType
    pid: PersistenceId
    shard: ShardOwnership
    services: EntityServices
    reopen: Callable[[Entity], None]
    """Called if it ends by itself: a successor is to be opened, which takes the calls from then on."""
    waiting: deque[Call[Any]] | None
    """Calls that wait, in order, while the journal is asked for something; ``None``: calls are handled at once."""
    stream: str = ""
    actor: Any = None
    state: Any = None
    sequence: int = 0
    time_us: int = 0
    keys: Keys | None = None
    repetitions: ResentCalls | None = None
    has_keys: bool = True
    """False if the journal had no idempotency key of it when it was opened."""
    answers: list[Answer] | deque[Answer] | None = None
    """The answers that wait at the output gate, in order. A single one is in a list, which is cheaper to make."""
    under_way: int = 0
    """Appends that have no result yet."""
    looks_up: bool = False
    """True if the store is to be asked about the first call that waits, once the gate is empty."""
    ended: bool = False
    """True once there is a successor, or the entity has left memory."""
    doubt: bool = False
    """True if the activation has ended with an append that may be stored, now or later."""
    landed: Callable[[], None] | None = None
    """Called when no append of an ended activation is under way any more."""
    predecessor: Entity | None = None
    """The activation whose unanswered calls are to be settled first."""
    fruitless: int = 0
    """The number of activations in a row that have stored nothing."""
    removals: int | None = 0
    """For a run that has not begun: how often retention has removed its id. ``None``: the journal keeps no count."""
    opened_at: int = 0
    snapshot_at: int = 0
    size_bytes: int = 0
    used: int = 0

    def __post_init__(self) -> None:
        self.stream = str(self.pid)
        self.actor = self.entity_type.cls()
        self.actor.attach(self)

    @property
    def idle(self) -> bool:
        """True if leaving memory now would lose nothing."""
        return self.waiting is None and self.answers is None

    def new_id(self) -> str:
        return self.services.randomness.token(16).hex()

    def may_use(self, feature: Feature) -> bool:
        return self.services.features.may_try(feature)

    def check_channel(self, target: str) -> None:
        self.services.check_channel(self.shard.number, self.stream, target)

    # ---------------------------------------------------------------------------------------------------------- handle

    def go_on(self) -> None:
        """Handles what has waited, in order, until something has to be waited for again."""
        waiting = self.waiting
        for _ in range(_CALLS_AT_ONCE):
            if self.ended or waiting is None:
                return
            if not waiting:
                self.waiting = None
                self.repetitions = None
                if self.keys is not None:
                    self.keys.forget_look_up()
                return
            if not self.handle(waiting.popleft()):
                return
        self.services.loop.call_soon(self.go_on)

    def handle(self, call: Call[Any]) -> bool:
        """Handles a call now. False: the next ones have to wait, until ``go_on`` is called."""
        if call.progress != "queued":
            # It has been ended, as surely not executed, while it waited.
            return True
        services, answers = self.services, self.answers
        if answers is not None and len(answers) >= services.settings.calls_max:
            what = f"the queue of calls to {self.pid} that wait for a commit"
            call.fail(Overloaded(what, limit=len(answers), setting="PersistenceSettings.calls_max"))
            return True
        if call.handler.kind == "query":
            return self.decide(call)
        if call.fence is not None and not self._accepts_driver(call, *call.fence):
            call.fail(Unavailable(self.stream, "the calling workflow run has moved to another node"))
            return True
        if (call.key is not None or call.attempt > 1) and (recalled := self._recall(call)) != "new":
            if recalled is None:
                self._wait_for_look_up(call)
                return False
            if isinstance(recalled, Overloaded):
                call.fail(recalled)
            else:
                services.counters.deduplicated += 1
                call.progress = "running"
                self.answer_from_memory(call, *first_answer(call, recalled))
            return True
        if not services.writer.has_room:
            call.fail(services.writer.full())
            return True
        return self._receive(call) if call.handler is DELIVERY else self.decide(call)

    def _accepts_driver(self, call: Call[Any], shard: int, epoch: int) -> bool:
        """True unless the call is left over from a node that does not run its workflow any more."""
        if call.key is None and shard == self.shard.number:
            # It goes to the run's own history, or to a limit in the same shard.
            return epoch == self.shard.tenure
        if epoch < self.services.drivers.get(shard, 0) or not self.services.drives(call):
            return False
        self.services.drivers[shard] = epoch
        return True

    def _recall(self, call: Call[Any]) -> Recalled | None:
        """Says from memory whether a call has come before. ``None`` means that the store must be asked."""
        if call.key is not None:
            return (self.keys or self._new_keys()).recall(call, call.key)
        return None if self.repetitions is None else self.repetitions.recall(call)

    def _new_keys(self) -> Keys:
        self.keys = Keys(self.services, self, has_keys=self.has_keys)
        return self.keys

    def _wait_for_look_up(self, call: Call[Any]) -> None:
        self.waiting = deque() if self.waiting is None else self.waiting
        self.waiting.appendleft(call)
        if call.key is not None and self.keys is not None:
            self.services.key_reads.ask(self.keys)
        else:
            # Not before all is stored: what lands during the read would be neither in it nor at the gate any more.
            self.looks_up = True
            self.release()

    async def _look_up(self) -> None:
        # It may have ended before this task has begun.
        if not self.ended and self.waiting is not None:
            self.repetitions = self.repetitions or ResentCalls(self.services, self.stream)
            await self.repetitions.look_up(self.waiting, self.sequence)
            self.go_on()

    def _receive(self, delivery: Call[Any]) -> bool:
        """Handles messages that came together, up to the first that cannot be handled: those behind it wait for it."""
        try:
            for message in delivered(delivery, self.entity_type):
                if not self.decide(delivery, message) or delivery.progress == "ended":
                    break
        except Unavailable as error:
            without_frames(error)
            delivery.fail(error)
        return not self.ended

    # ---------------------------------------------------------------------------------------------------------- decide

    def decide(self, caller: Call[Any], message: Delivered | None = None) -> bool:
        """Handles a call that is surely no repetition, or one message of it. False: this activation has ended."""
        caller.progress = "running"
        time_us, is_last = self.services.clock.wall_us(), True
        if time_us < self.time_us:  # max() takes five times as long
            time_us = self.time_us
        decision = here.decision = Decision(self, caller, time_us)
        if message is not None:
            decision.call, decision.settles, is_last = message.call, message.settles, message.is_last
            if message.settles.name is not None:
                # By the clock of another node a reminder may be due already: its command sees that time, too.
                decision.time_us = max(decision.time_us, message.settles.number)
        span, under_way = None, self.under_way
        try:
            if tracing.tracer is not None:
                span = tracing.tracer.command(decision)
            decision.run(self.actor)
            if decision.ending is None:
                self._accept(decision, caller, is_last)
            elif isinstance(decision.ending, Rejected):
                self._reject(decision, caller, is_last, decision.ending)
            else:
                self._fail(decision, caller, decision.ending)
        except Exception as error:  # noqa: BLE001 - a defect of ours ends this call, and nothing that others wait for
            _log.critical("entity.crashed", handler=decision.call.handler.name, exc_info=error)
            caller.expire(f"the entity crashed with {error!r}")
            self.end(doubt=True)
        except BaseException as error:
            # The handler wants the process to end. Should that go on all the same, nothing of the decision is kept.
            self._fail(decision, caller, decision.failure(error))
            # Whoever has begun the call in this turn of the loop gets the error itself, and never looks at the future.
            caller.future.add_done_callback(lambda future: future.cancelled() or future.exception())
            raise
        finally:
            here.decision = None
            if span is not None:
                commits = self.under_way > under_way
                if commits and self.answers:
                    self.answers[-1].span = span
                span.decided(decision.ending, commits=commits)
        return not self.ended

    # -------------------------------------------------------------------------------------------------------- conclude

    def _accept(self, decision: Decision, caller: Call[Any], is_last: bool) -> None:
        """Concludes a decision that has a reply: the answer goes to the gate, the append to the journal."""
        call, events, services = decision.call, decision.events, self.services
        if call.handler.kind == "query":
            services.counters.queries += 1
        else:
            services.counters.commands += 1
        if not events:
            if decision.sends or decision.reminders:
                events.append(NO_EVENT)
                self.sequence += 1
            elif call.key is None and decision.settles is None and decision.note is None:
                caller.progress = "queued"
                if decision.effects:
                    self._hold(Answer(caller, decision.reply, None, self.sequence, effects=decision.effects))
                    self.release()
                else:
                    self.answer_from_memory(caller, decision.reply, None, len(decision.encoded))
                return
        try:
            if decision.settles is not None:
                # The caller of a message is its delivery, which returns nothing.
                reply = outcome = None
            elif call.key is not None:
                reply, outcome = decision.reply, encode_outcome(call.digest, decision.encoded)
            else:
                reply, outcome = decision.reply, encode_outcome(b"", decision.encoded) if events else None
            append = self._append(decision, outcome)
            answer = Answer(caller, reply, None, self.sequence, append, False, is_last, decision.effects)
            if (published := self.entity_type.published) and events:
                is_deleted = events[-1] is DELETED
                answer.views = [
                    (name, None if is_deleted else view.shown(self.actor)) for name, view in published.items()
                ]
        except Exception as error:  # noqa: BLE001 - what cannot be stored or shown is the handler's failure
            self._fail(decision, caller, decision.failure(error))
            return
        if decision.feature is not None:
            if not services.features.is_on(decision.feature):
                # The handler has changed the state. The successor turns the feature on and handles the call again.
                self._hold(replace(answer, lost=True, feature=decision.feature))
                self.end(doubt=False)
                return
            if decision.feature == "deletion":
                self._discard_snapshots()
        for event in events:
            size_bytes = len(event.payload)
            self.size_bytes += size_bytes
            services.states_bytes += size_bytes
        if self.sequence >= self.snapshot_at and events:
            answer.snapshot = services.snapshots.make(
                self.entity_type, self.stream, self.sequence, self.time_us, append_digest(append), self.state
            )
            if answer.snapshot is not None:
                self._resize(len(answer.snapshot.payload))
            self.snapshot_at = next_snapshot(self.sequence, self.size_bytes, services.settings.snapshot_every_events)
        self._submit(answer, append)

    def _discard_snapshots(self) -> None:
        """Drops the snapshots that are on their way to the store, because the entity is being deleted."""
        for answer in self.answers or ():
            answer.snapshot = None
        self.services.snapshots.discard(self.stream)
        self._resize(0)
        self.snapshot_at = next_snapshot(self.sequence, 0, self.services.settings.snapshot_every_events)

    def _reject(self, decision: Decision, caller: Call[Any], is_last: bool, refusal: Rejected) -> None:
        """Concludes a decision that refuses: only the refusal is stored, and only of a message or under a key."""
        self.services.counters.rejected += 1
        call, append = decision.call, None
        if decision.settles is not None:
            self.services.counters.messages_refused += 1
            _log.warning("entity.message_refused", sender=decision.settles.sender, why=str(refusal), hint=_KEPT)
            settles = replace(decision.settles, refusal=encode_rejection(b"", refusal))
            append = self._append(Decision(self, call, decision.time_us, settles), None)
        elif call.key is not None and refusal.remembered:
            append = self._append(Decision(self, call, decision.time_us), encode_rejection(call.digest, refusal))
        # A message that is refused has been handled all the same.
        told = refusal if decision.settles is None else None
        answer = Answer(caller, None, told, self.sequence, append, append is None, is_last)
        if decision.events:
            # The state has been touched: the successor stores the refusal.
            self._hold(answer)
            self.end(doubt=False)
        elif append is not None:
            self._submit(answer, append)
        else:
            caller.progress = "queued"
            self.answer_from_memory(caller, None, refusal)

    def _fail(self, decision: Decision, caller: Call[Any], ending: CallError) -> None:
        """Discards a failed decision, and ends the activation if the handler may have touched the state."""
        if isinstance(ending, HandlerFailed):
            self.services.counters.handler_failures += 1
            _log.error("entity.handler_failed", handler=decision.call.handler.name, exc_info=ending.__cause__)
            without_frames(ending.__cause__)
            if decision.is_too_large and decision.settles is None:
                # The error shows no state, so it need not wait for a lease that the handler may have outlasted.
                caller.fail(ending)
                self.end(doubt=False)
                return
        elif not decision.events:
            caller.fail(ending)
            return
        caller.progress = "queued"
        self._hold(Answer(caller, None, ending, self.sequence))
        self.end(doubt=False)

    def _append(self, decision: Decision, outcome: bytes | None) -> Append:
        """Returns what is to be stored of a decision."""
        call, events, forms = decision.call, decision.events, self.services.forms
        time_us = self.time_us = decision.time_us
        stamp = self.services.stamps.next(time_us)
        if forms.downcast:
            forms.check_downcast(self.pid.type, events)
        lanes: tuple[Lane, ...] = ()
        if decision.sends and (wall_us := self.services.clock.wall_us()) < time_us:
            # The clock has been set back, and messages do not wait for the entity's time.
            lanes = tuple({sending.target: Lane(sending.target, wall_us, 0) for sending in decision.sends}.values())
        return Append(
            self.shard.number,
            self.shard.epoch,
            self.stream,
            self.sequence - len(events),
            tuple(events),
            time_us,
            metadata_of(call.command_id, call.handler.name, call.trace, stamp),
            call.key,
            outcome,
            tuple(decision.sends) if decision.sends else (),
            tuple(decision.reminders.values()) if decision.reminders else (),
            decision.settles,
            lanes,
            forms.of(self.pid.type, events) if forms.unstored else (),
            decision.note,
            decision.stream_origin,
        )

    def _resize(self, size_bytes: int) -> None:
        self.services.states_bytes += size_bytes - self.size_bytes
        self.size_bytes = size_bytes

    # -------------------------------------------------------------------------------------------------------- the gate

    def _hold(self, answer: Answer) -> None:
        if self.answers is None:
            self.answers = [answer]
        elif type(self.answers) is deque:
            self.answers.append(answer)
        else:
            self.answers = deque((*self.answers, answer))
        if answer.size_bytes:
            self.services.answers_bytes += answer.size_bytes

    def _submit(self, answer: Answer, append: Append) -> None:
        self._hold(answer)
        if append.key is not None and not self.ended:
            assert append.outcome is not None
            (self.keys or self._new_keys()).remember(answer.call, append.key, append.outcome)
        self.under_way += 1
        try:
            # Binds the answer as `partial` would, at half the cost.
            self.services.writer.submit(append, MethodType(self._landed, answer))
        except (Overloaded, JournalError) as error:
            self._landed(answer, error)

    def _landed(self, answer: Answer, result: AppendResult | JournalError | Overloaded) -> None:
        """Takes the result of an answer's append."""
        append, services = answer.append, self.services
        assert append is not None
        self.under_way -= 1
        if answer.span is not None:
            span, answer.span = answer.span, None
            span.committed(result)
        if type(result) is Appended:
            answer.durable = True
            services.counters.command_seconds.observe(services.writer.landed_s - answer.call.begun_s)
            if append.key is not None and self.keys is not None:
                self.keys.pending.pop(append.key, None)
            if append.sends or append.reminders or append.run is not None:
                services.decided(append, result)
            if append.forms:
                services.forms.mark_stored(append)
        elif type(result) is Gone and not self.ended and not append.events:
            # The message has been handled before, as it turns out, and nothing has come of it this time.
            answer.durable = True
        else:
            answer.lost = not isinstance(result, AppendUncertain | JournalFailed)
            if isinstance(result, Refused):
                answer.refused = result.why
            elif isinstance(result, JournalFailed):
                services.fatal(result)
            self.end(doubt=isinstance(result, Fenced | AppendUncertain | JournalFailed))
        if not self.ended:
            self.release()
        elif self.landed is not None and (self.doubt or not self.under_way):
            self.landed()

    def answer_from_memory(self, call: Call[Any], reply: Any, ending: CallError | None, size_bytes: int = 0) -> None:
        """Answers without an append, once all before it is stored and the lease is valid."""
        limit = self.services.settings.answers_max_bytes
        if self.answers is None and self.shard.lease_is_valid():
            if ending is None:
                call.reply(reply)
            else:
                call.fail(ending)
        elif size_bytes and self.services.answers_bytes + size_bytes > limit:
            what = "the buffer of query replies that wait for a commit"
            call.fail(Overloaded(what, limit=limit, setting="PersistenceSettings.answers_max_bytes"))
        else:
            self._hold(Answer(call, reply, ending, self.sequence, size_bytes=size_bytes))
            self.release()

    def release(self) -> None:
        """Lets out what may leave, in order; nothing, once the activation has ended, as it has if the shard is lost."""
        if self.ended:
            return
        while answers := self.answers:
            answer = answers[0]
            if not answer.durable:
                return
            if answer.append is None and not self.shard.lease_is_valid():
                self.shard.wait_for_lease(self.release)
                return
            del answers[0]
            if answer.size_bytes:
                self.services.answers_bytes -= answer.size_bytes
            self.let_out(answer)
        self.answers = None
        if self.looks_up:
            self.looks_up = False
            self.services.begin_task(self._look_up(), "actorkit.repetition")

    def let_out(self, answer: Answer) -> None:
        """Lets out an answer whose basis is durable, with its published values and its snapshot."""
        if answer.views:
            for name, value in answer.views:
                self.services.publish(self.shard.number, self.pid.type, name, self.pid.id, answer.sequence, value)
        if answer.snapshot is not None:
            self.services.snapshots.save(answer.snapshot)
        if answer.effects:
            # Not at once: the decision may still be the current one.
            for effect in answer.effects:
                self.services.loop.call_soon(effect)
        if answer.ending is not None:
            answer.call.fail(answer.ending)
        elif answer.is_last:
            answer.call.reply(answer.reply)

    # -------------------------------------------------------------------------------------------------- begin and end

    def begin(self, recovery: Recovery, answers: list[Answer], again: list[Call[Any]]) -> None:
        """Takes the recovered state, settles what was not answered, and begins to handle calls."""
        self.state, self.sequence, self.time_us = recovery.state, recovery.sequence, recovery.time_us
        self.opened_at = recovery.sequence
        self._resize(recovery.size_bytes)
        self.snapshot_at = next_snapshot(recovery.from_snapshot, 0, self.services.settings.snapshot_every_events)
        if self.sequence:
            # Asking for an id does not make it visible.
            self._publish(is_deleted=recovery.is_deleted)
        assert self.waiting is not None
        self.waiting.extendleft(reversed(again))
        for answer in answers:
            if answer.durable or answer.append is None:
                self._hold(answer)
            else:
                # Events with later times may have been stored since, and times never decrease. Nor may the next
                # command see an earlier one: it could set the very reminder that this append settles.
                self.time_us = max(answer.append.time_us, self.time_us)
                append = replace(answer.append, epoch=self.shard.epoch, expected=self.sequence, time_us=self.time_us)
                # Stamps must grow within a shard, because its next owner reads only the last one.
                metadata = replace(decode_metadata(append.metadata), stamp=self.services.stamps.next(self.time_us))
                append = replace(append, metadata=encode_metadata(metadata))
                # Its snapshot names the event by the epoch and the time that it had.
                self._submit(replace(answer, append=append, lost=False, snapshot=None), append)
        self.release()
        self.go_on()

    def _publish(self, *, is_deleted: bool) -> None:
        for name, view in self.entity_type.published.items():
            try:
                value = None if is_deleted else view.shown(self.actor)
            except Exception as error:  # noqa: BLE001 - what cannot be shown harms nobody else
                self.services.counters.effects_failed += 1
                _log.error("entity.not_published", entity=self.stream, view=name, exc_info=error)
            else:
                self.services.publish(self.shard.number, self.pid.type, name, self.pid.id, self.sequence, value)

    def end(self, *, doubt: bool) -> None:
        """Ends the activation, as memory may not be what is stored: a successor is opened."""
        self.doubt = self.doubt or doubt
        if not self.ended:
            self.leave()
            self.reopen(self)

    def leave(self) -> None:
        """Ends the activation, and breaks the cycle between entity and actor so that both are freed at once."""
        if not self.ended:
            self.services.answers_bytes -= sum(answer.size_bytes for answer in self.answers or ())
        self.ended = True
        self.actor = None
        self._resize(0)
        if self.keys is not None:
            self.keys.close()
            self.keys = None
        if self.repetitions is not None:
            self.repetitions.close()
            self.repetitions = None

    def take_back(self) -> list[Call[Any]]:
        """Ends the activation for good. Returns all calls that have no answer, in order, for others to handle.

        Those that were handled here may be stored: whoever handles them next looks that up.
        """
        self.leave()
        calls = [] if self.predecessor is None else self.predecessor.take_back()
        handled = dict.fromkeys(answer.call for answer in self.answers or ())
        calls += [call for call in handled if call.queue_again(executed_perhaps=call.progress == "running")]
        calls += [call for call in self.waiting or () if call.queue_again()]
        self.answers = self.waiting = self.predecessor = None
        return calls
