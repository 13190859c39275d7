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
from functools import partial
from typing import Any, Final

import msgspec
import structlog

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
from actorkit.journal.protocols import (
    Append,
    Appended,
    AppendResult,
    Fenced,
    Gone,
    Lane,
    Refused,
    Sending,
)
from actorkit.logs import here
from actorkit.persistence.calls import Call
from actorkit.persistence.deciding import Decision, without_frames
from actorkit.persistence.declaration import NO_EVENT, EntityType
from actorkit.persistence.gate import Answer
from actorkit.persistence.messages import DELIVERY, Delivered, delivered
from actorkit.persistence.records import Metadata, encode_metadata, encode_outcome, encode_rejection
from actorkit.persistence.recovery import Recovery
from actorkit.persistence.repetitions import Repetitions, first_answer
from actorkit.persistence.services import EntityServices, ShardOwnership
from actorkit.persistence.snapshots import append_digest, next_snapshot

__all__ = ["Entity"]

_CALLS_AT_ONCE: Final = 100
"""The number of calls that have waited and are handled before others get a turn of the loop."""
_log = structlog.get_logger("actorkit.persistence")


class Entity:
    """One entity in memory. An idle one is little more than its state: what is rare is made when it is needed."""

    __slots__ = (
        "actor",
        "answers",
        "doubt",
        "ended",
        "entity_type",
        "fruitless",
        "has_keys",
        "landed",
        "opened_at",
        "pid",
        "predecessor",
        "reopen",
        "repetitions",
        "sequence",
        "services",
        "shard",
        "size_bytes",
        "snapshot_at",
        "state",
        "stream",
        "time_us",
        "under_way",
        "used",
        "waiting",
    )

    def __init__(
        self,
        entity_type: EntityType,
        pid: PersistenceId,
        shard: ShardOwnership,
        services: EntityServices,
        reopen: Callable[[Entity], None],
    ) -> None:
        """Calls wait until ``begin``. Raises whatever the actor's constructor raises.

        ``reopen`` is called if it ends by itself: a successor is to be opened, which takes the calls from then on.
        """
        self.reopen = reopen
        self.entity_type = entity_type
        self.pid = pid
        self.stream = str(pid)
        self.shard = shard
        self.services = services
        self.state: Any = None
        self.sequence = 0
        self.time_us = 0
        self.repetitions: Repetitions | None = None
        self.has_keys = True
        """False if the journal had no idempotency key of it when it was opened."""
        self.waiting: deque[Call[Any]] | None = deque()
        """Calls that wait, in order, while the journal is asked for something; ``None``: calls are handled at once."""
        self.answers: deque[Answer] | None = None
        """The answers that wait at the output gate, in order."""
        self.under_way = 0
        """Appends that have no result yet."""
        self.ended = False
        """True once there is a successor, or the entity has left memory."""
        self.doubt = False
        """True if the activation has ended with an append that may be stored, now or later."""
        self.landed: Any = None
        """Called when no append of an ended activation is under way any more."""
        self.predecessor: Entity | None = None
        """The activation whose unanswered calls are to be settled first."""
        self.fruitless = 0
        """The number of activations in a row that have stored nothing."""
        self.opened_at = 0
        self.snapshot_at = 0
        self.size_bytes = 0
        self.used = 0
        self.actor: Any = entity_type.cls()
        self.actor.attach(self)

    @property
    def idle(self) -> bool:
        """True if leaving memory now would lose nothing."""
        return self.waiting is None and self.answers is None

    # --------------------------------------------------------------------------------------- what a decision may need

    def new_id(self) -> str:
        return self.services.randomness.token(16).hex()

    def check_lane(self, target: str) -> None:
        self.services.check_lane(self.shard.shard, self.stream, target)

    # ---------------------------------------------------------------------------------------------------------- handle

    def queue(self, call: Call[Any]) -> None:
        """Takes a call that has to wait, behind those that wait already."""
        waiting = self.waiting
        assert waiting is not None
        if len(waiting) < self.services.settings.calls_max:
            waiting.append(call)
        else:
            call.fail(Overloaded(f"what waits for {self.pid}", limit=len(waiting)))

    def go_on(self) -> None:
        """Handles what has waited, in order, until something has to be waited for again."""
        waiting = self.waiting
        for _ in range(_CALLS_AT_ONCE):
            if self.ended or waiting is None:
                return
            if not waiting:
                self.waiting = None
                if self.repetitions is not None:
                    self.repetitions.looked_up.clear()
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
            call.fail(Overloaded(f"what waits for commits of {self.pid}", limit=len(answers)))
            return True
        if call.handler.kind == "command":
            if call.key is not None or call.attempt > 1 or call.driver is not None:
                return self._handle_once(call)
            if not services.writer.has_room:
                return self._shed(call)
        return self.decide(call)

    def _shed(self, call: Call[Any]) -> bool:
        """Refuses a command before its handler has run, where the writer would not take its append."""
        call.fail(Overloaded("the queue of the journal's writer", limit=self.services.writer.queued))
        return True

    def _handle_once(self, call: Call[Any]) -> bool:
        """Answers a command that has come before, decides one that is new, or has the store asked which it is."""
        if call.driver is not None and not self._accepts_driver(call, *call.driver):
            call.fail(Unavailable(self.stream, "another node runs the workflow by now"))
            return True
        if self.repetitions is None:
            self.repetitions = Repetitions(self.services, self.stream, has_keys=self.has_keys)
        recalled = self.repetitions.recall(call, max(self.services.clock.wall_us(), self.time_us))
        if isinstance(recalled, bytes):
            self.services.counters.deduplicated += 1
            call.progress = "running"
            self.answer_from_memory(call, *first_answer(call, recalled))
            return True
        if recalled == "new":
            return self.decide(call) if self.services.writer.has_room else self._shed(call)
        if self.waiting is None:
            self.waiting = deque()
        self.waiting.appendleft(call)
        if self.answers is None:
            self._ask_store()
        else:
            # Not before all is stored: what lands during the read would be neither in it nor at the gate any more.
            self._hold(
                Answer(call, None, None, self.shard.epoch, 0, durable=True, confirmed=True, then=Entity._ask_store)
            )
        return False

    def _accepts_driver(self, call: Call[Any], shard: int, epoch: int) -> bool:
        """True unless the call is left over from a node that does not run its workflow any more."""
        if call.key is None:
            # It goes to the run's own history.
            return epoch == self.shard.unbroken_since
        if epoch < self.services.drivers.get(shard, 0) or not self.services.drives(call):
            return False
        self.services.drivers[shard] = epoch
        return True

    def _ask_store(self) -> None:
        self.services.begin_task(self._look_up(), "actorkit.repetition")

    async def _look_up(self) -> None:
        # It may have ended before this task has begun.
        if self.repetitions is not None and self.waiting is not None:
            now_us = max(self.services.clock.wall_us(), self.time_us)
            repetitions, call = self.repetitions, self.waiting[0]
            await repetitions.look_up(self.waiting, self.sequence, now_us)
            self.go_on()
            # The call may have ended without using the answer.
            repetitions.looked_up.pop(call, None)

    def _receive(self, delivery: Call[Any]) -> bool:
        """Handles messages that came together, up to the first that cannot be handled."""
        try:
            for message in delivered(delivery, self.entity_type):
                if not self.decide(delivery, message):
                    return False
                if delivery.progress == "ended":
                    # This one cannot be handled now, and those behind it wait for it.
                    return True
        except Unavailable as error:
            without_frames(error)
            delivery.fail(error)
        return True

    # ---------------------------------------------------------------------------------------------------------- decide

    def decide(self, caller: Call[Any], message: Delivered | None = None) -> bool:
        """Handles a call that is surely no repetition, or one message of it. False: this activation has ended."""
        caller.progress = "running"
        time_us, then = self.services.clock.wall_us(), None
        if time_us < self.time_us:
            time_us = self.time_us
        if message is not None:
            # By the clock of another node a reminder may be due already: its command sees that time, too.
            due_us = 0 if message.settles.name is None else message.settles.number
            decision = Decision(self, message.call, max(time_us, due_us), message.settles)
            then = None if message.is_last else _nobody
        elif caller.handler is DELIVERY:
            return self._receive(caller)
        else:
            decision = Decision(self, caller, time_us)
        here.decision = decision
        try:
            decision.run(self.actor)
            ending = decision.ending
            if ending is None:
                self._accept(decision, caller, then)
            elif isinstance(ending, Rejected):
                self._reject(decision, caller, then, ending)
            else:
                self._fail(decision, caller, ending)
        except Exception as error:  # noqa: BLE001 - a defect of ours ends this call, and nothing that others wait for
            _log.critical("entity.crashed", handler=decision.call.handler.name, exc_info=error)
            caller.give_up(f"the entity crashed with {error!r}")
            self.end(doubt=True)
        except BaseException as error:
            # The handler wants the process to end. Should that go on all the same, nothing of the decision is kept.
            self._fail(decision, caller, decision.failure(error))
            # Whoever has begun the call in this turn of the loop gets the error itself, and never looks at the future.
            caller.future.add_done_callback(lambda future: future.cancelled() or future.exception())
            raise
        finally:
            here.decision = None
        return not self.ended

    # -------------------------------------------------------------------------------------------------------- conclude

    def _accept(self, decision: Decision, caller: Call[Any], then: Callable[[Entity], None] | None) -> None:
        """Concludes a decision that has a reply: the answer goes to the gate, the append to the journal."""
        call, events = decision.call, decision.events
        counters = self.services.counters
        if call.handler.kind == "query":
            counters.queries += 1
            caller.progress = "queued"
            self.answer_from_memory(caller, decision.reply, None, len(decision.encoded))
            return
        counters.commands += 1
        if not events:
            if decision.sends or decision.reminders:
                events.append(NO_EVENT)
                self.sequence += 1
            elif call.key is None and decision.settles is None and decision.note is None:
                caller.progress = "queued"
                self.answer_from_memory(caller, decision.reply, None, len(decision.encoded))
                return
        try:
            outcome = None
            if decision.settles is None and (events or call.key is not None):
                outcome = encode_outcome(b"" if call.key is None else call.digest, decision.encoded)
            append = self._append(decision, outcome)
            answer = Answer(caller, decision.reply, None, append.epoch, self.sequence, append, False, then)
            if events:
                self._note_state(answer, append)
        except Exception as error:  # noqa: BLE001 - what cannot be stored or shown is the handler's failure
            self._fail(decision, caller, decision.failure(error))
            return
        self._submit(answer, append)

    def _reject(
        self, decision: Decision, caller: Call[Any], then: Callable[[Entity], None] | None, refusal: Rejected
    ) -> None:
        """Concludes a decision that refuses: only the refusal is stored, and only of a message or under a key."""
        self.services.counters.rejected += 1
        call, append = decision.call, None
        if decision.settles is not None:
            settles = msgspec.structs.replace(decision.settles, refusal=encode_rejection(b"", refusal))
            append = self._append(Decision(self, call, decision.time_us, settles), None)
        elif call.key is not None and refusal.remembered:
            append = self._append(Decision(self, call, decision.time_us), encode_rejection(call.digest, refusal))
        # A message that is refused has been handled all the same.
        told = refusal if decision.settles is None else None
        answer = Answer(caller, None, told, self.shard.epoch, self.sequence, append, append is None, then)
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
            cause = ending.__cause__
            _log.error("entity.handler_failed", handler=decision.call.handler.name, exc_info=cause)
            without_frames(cause)
        elif not decision.events:
            caller.fail(ending)
            return
        caller.progress = "queued"
        self._hold(Answer(caller, None, ending, self.shard.epoch, self.sequence, durable=True))
        self.end(doubt=False)

    def _append(self, decision: Decision, outcome: bytes | None) -> Append:
        """Returns what is to be stored of a decision."""
        call, events, forms = decision.call, decision.events, self.services.forms
        trace, id = call.trace, call.command_id
        metadata = Metadata(id, call.handler.name, trace.correlation or id, trace.causation, trace.trace_parent)
        self.time_us = decision.time_us
        if forms.lowered:
            forms.check_lowered(self.pid.type, events)
        return Append(
            self.shard.shard,
            self.shard.epoch,
            self.stream,
            self.sequence - len(events),
            tuple(events),
            decision.time_us,
            encode_metadata(metadata),
            call.key,
            outcome,
            () if decision.sends is None else tuple(decision.sends),
            () if decision.reminders is None else tuple(decision.reminders.values()),
            decision.settles,
            () if decision.sends is None else self._lanes(decision.sends),
            forms.of(self.pid.type, events) if forms.unstored else (),
            decision.note,
        )

    def _lanes(self, sends: list[Sending]) -> tuple[Lane, ...]:
        """Makes messages due now where the clock has been set back: they do not wait for the entity's time."""
        wall_us = self.services.clock.wall_us()
        if self.time_us <= wall_us:
            return ()
        return tuple(Lane(target, wall_us, 0) for target in {sending.target: None for sending in sends})

    def _note_state(self, answer: Answer, append: Append) -> None:
        """Takes the values and the snapshot that show the state at this very version; they are let out with the
        answer."""
        if self.entity_type.published:
            answer.views = self._views()
        size_bytes = self.size_bytes
        for event in append.events:
            size_bytes += len(event.payload)
        if self.sequence >= self.snapshot_at:
            answer.snapshot = self.services.snapshots.make(
                self.entity_type, self.stream, self.sequence, self.time_us, append_digest(append), self.state
            )
            if answer.snapshot is not None:
                size_bytes = len(answer.snapshot.payload)
            self.snapshot_at = next_snapshot(self.sequence, size_bytes, self.services.settings.snapshot_every_events)
        self.services.states_bytes += size_bytes - self.size_bytes
        self.size_bytes = size_bytes

    def _views(self) -> list[tuple[str, Any]]:
        return [(name, view.shown(self.actor)) for name, view in self.entity_type.published.items()]

    def _resize(self, size_bytes: int) -> None:
        self.services.states_bytes += size_bytes - self.size_bytes
        self.size_bytes = size_bytes

    # -------------------------------------------------------------------------------------------------------- the gate

    def _hold(self, answer: Answer) -> None:
        answers = self.answers
        if answers is None:
            answers = self.answers = deque()
        answers.append(answer)
        if answer.size_bytes:
            self.services.answers_bytes += answer.size_bytes

    def _submit(self, answer: Answer, append: Append) -> None:
        self._hold(answer)
        if append.key is not None and self.repetitions is not None and answer.call.driver is None:
            assert append.outcome is not None
            self.repetitions.remember(append.key, append.outcome, append.time_us, pending=len(self.answers or ()))
        self.under_way += 1
        try:
            self.services.writer.submit(append, partial(self._landed, answer))
        except (Overloaded, JournalError) as error:
            self._landed(answer, error)

    def _landed(self, answer: Answer, result: AppendResult | JournalError | Overloaded) -> None:
        """Takes the result of an append."""
        self.under_way -= 1
        if type(result) is Appended:
            answer.durable = True
            append = answer.append
            assert append is not None
            if append.sends or append.reminders or append.run is not None:
                self.services.decided(append, result)
            if append.forms:
                self.services.forms.are_stored(append)
            if not self.ended:
                self.release()
                return
        elif type(result) is Gone and not self.ended and answer.append is not None and not answer.append.events:
            # The message has been handled before, as it turns out, and nothing has come of it this time.
            answer.durable = True
            self.release()
            return
        else:
            answer.lost = not isinstance(result, AppendUncertain | JournalFailed)
            if isinstance(result, Refused):
                answer.refused = result.why
            elif isinstance(result, JournalFailed):
                self.services.fatal(result)
            self.end(doubt=isinstance(result, Fenced | AppendUncertain | JournalFailed))
        if self.landed is not None and (self.doubt or not self.under_way):
            self.landed()

    def answer_from_memory(self, call: Call[Any], reply: Any, ending: CallError | None, size_bytes: int = 0) -> None:
        """Answers without an append: under a valid lease, or once the store has confirmed the ownership."""
        if self.answers is None and self.shard.lease_is_valid():
            if ending is None:
                call.reply(reply)
            else:
                call.fail(ending)
            return
        limit = self.services.settings.answers_max_bytes
        if size_bytes and self.services.answers_bytes + size_bytes > limit:
            call.fail(Overloaded("what has been read and waits for commits, in bytes,", limit=limit))
            return
        self._hold(Answer(call, reply, ending, self.shard.epoch, self.sequence, durable=True, size_bytes=size_bytes))
        self.release()

    def release(self) -> None:
        """Lets out what may leave, in order."""
        answers = self.answers
        while answers:
            answer = answers[0]
            if not answer.durable:
                return
            if answer.append is None and not answer.confirmed and not self.shard.lease_is_valid():
                self._confirm(answer)
                return
            answers.popleft()
            if answer.size_bytes:
                self.services.answers_bytes -= answer.size_bytes
            if not answers:
                self.answers = None
            self.let_out(answer)

    def _confirm(self, first: Answer) -> None:
        """Asks the store, once for all answers that wait now and rest on the memory of the same epoch."""
        if first.confirmed is None:
            asked = [
                answer
                for answer in self.answers or ()
                if answer.append is None and answer.confirmed is None and answer.epoch == first.epoch
            ]
            for answer in asked:
                answer.confirmed = False
            self.shard.confirm(first.epoch, partial(self._confirmed, asked))

    def _confirmed(self, asked: list[Answer], still_owner: bool) -> None:
        if self.ended:
            return
        if not still_owner:
            self.end(doubt=True)
            return
        for answer in asked:
            answer.confirmed = True
        self.release()

    def let_out(self, answer: Answer) -> None:
        """Lets out an answer whose basis is durable, with its published values and its snapshot."""
        services = self.services
        for name, value in answer.views:
            services.publish(self.shard.shard, self.pid.type, name, self.pid.id, answer.sequence, value)
        if answer.snapshot is not None:
            services.snapshots.save(answer.snapshot)
        if answer.then is not None:
            answer.then(self)
        elif answer.ending is None:
            answer.call.reply(answer.reply)
        else:
            answer.call.fail(answer.ending)

    # -------------------------------------------------------------------------------------------------- begin and end

    def begin(self, recovery: Recovery, answers: list[Answer], again: list[Call[Any]]) -> None:
        """Takes the recovered state, settles what was not answered, and begins to handle calls."""
        self.state, self.sequence, self.time_us = recovery.state, recovery.sequence, recovery.time_us
        self.opened_at = recovery.sequence
        self._resize(recovery.size_bytes)
        self.snapshot_at = next_snapshot(recovery.from_snapshot, 0, self.services.settings.snapshot_every_events)
        self._publish()
        waiting = self.waiting
        assert waiting is not None
        waiting.extendleft(reversed(again))
        for answer in answers:
            append = answer.append
            if answer.durable or append is None:
                # If the store has been asked about it, its answer went to the activation that has ended.
                answer.confirmed = answer.confirmed or None
                self._hold(answer)
            else:
                # Events with later times may have been stored since, and times never decrease. Nor may the next
                # command see an earlier one: it could set the very reminder that this append settles.
                time_us = self.time_us = max(append.time_us, self.time_us)
                append = msgspec.structs.replace(
                    append, epoch=self.shard.epoch, expected=self.sequence, time_us=time_us
                )
                # Its snapshot names the event by the epoch and the time that it had.
                answer = msgspec.structs.replace(
                    answer, append=append, epoch=self.shard.epoch, lost=False, snapshot=None
                )
                self._submit(answer, append)
        self.release()
        self.go_on()

    def _publish(self) -> None:
        """Publishes the recovered state, unless there are no events: asking for an id does not make it visible."""
        if self.sequence == 0:
            return
        services = self.services
        for name, view in self.entity_type.published.items():
            try:
                value = view.shown(self.actor)
            except Exception as error:  # noqa: BLE001 - what cannot be shown harms nobody else
                services.counters.effects_failed += 1
                _log.error("entity.not_published", entity=self.stream, view=name, exc_info=error)
                continue
            services.publish(self.shard.shard, self.pid.type, name, self.pid.id, self.sequence, value)

    def end(self, *, doubt: bool) -> None:
        """Ends the activation, as memory may not be what is stored: a successor is opened.

        ``doubt``: an append may be stored, or yet come to be stored.
        """
        self.doubt = self.doubt or doubt
        if not self.ended:
            self.leave()
            self.reopen(self)

    def leave(self) -> None:
        """Ends the activation, and breaks the reference cycle between entity and actor so that both are freed at
        once."""
        if not self.ended:
            self.services.answers_bytes -= sum(answer.size_bytes for answer in self.answers or ())
        self.ended = True
        self.actor = None
        self._resize(0)
        if self.repetitions is not None:
            self.repetitions.close()
            self.repetitions = None

    def take_back(self) -> list[Call[Any]]:
        """Ends the activation for good. Returns all calls that have no answer, in order, for others to handle.

        Those that were handled here may be stored: whoever handles them next looks that up.
        """
        self.leave()
        calls: list[Call[Any]] = []
        if self.predecessor is not None:
            calls = self.predecessor.take_back()
            self.predecessor = None
        handled = dict.fromkeys(answer.call for answer in self.answers or () if not answer.only_waits)
        calls += [call for call in handled if call.queue_again(executed_perhaps=call.progress == "running")]
        calls += [call for call in self.waiting or () if call.queue_again()]
        self.answers = self.waiting = None
        return calls


def _nobody(_: Entity) -> None:
    """Answers nobody: messages that came together are answered with the last of them."""
