"""Drive (a shell): one run that is under way here, from its journal or its start until it ends, waits or is lost.

It tells the body what happens, begins the steps that it asks for, and has the history store both. Nothing mends a
drive: when the history has something else than it expects, or does not answer, the body is dropped, and run again from
the journal.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from traceback import extract_tb
from typing import Any, Final

import structlog

from actorkit._util.clock import Clock
from actorkit.errors import CallError, EventError, IdempotencyKeyReused, JournalError, Rejected, StepFailed
from actorkit.ids import PersistenceId, Trace
from actorkit.journal.protocols import Store
from actorkit.persistence.calls import Call
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.encoding import check_size
from actorkit.sharding.region import Region
from actorkit.sharding.shard import Shard
from actorkit.workflow.declaration import Workflow
from actorkit.workflow.ends import Ends
from actorkit.workflow.execution import (
    BodyRefused,
    Ending,
    Execution,
    Failed,
    FunctionCall,
    Replaced,
    Step,
    Unfit,
    Wait,
)
from actorkit.workflow.history import (
    GIVEN_MAX_BYTES,
    Advance,
    Began,
    CancelledBefore,
    Late,
    PendingSignal,
    Phase,
    RunHistory,
    Situation,
    Told,
    chained,
)
from actorkit.workflow.outcomes import (
    CANCELLED,
    TIME,
    StepOutcome,
    decode_outcomes,
    encode_outcomes,
    refusal_as_stored,
)
from actorkit.workflow.parts import Tail
from actorkit.workflow.run import Run
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.steps import publisher, under_key

__all__ = ["AGAIN_S", "Drive", "DriveServices"]

_log = structlog.get_logger("actorkit.workflow")

AGAIN_S: Final = 0.1
"""The pause before a run is taken up again, or a failed read is repeated."""
_UNSAVED_MAX: Final = 64
"""Outcomes that are not stored although they could be: so many steps at most are asked for again after a crash."""
_UNSTORED_MAX: Final = 128
"""Outcomes that are not stored, on their way or not: beyond that no step begins."""
_UNSAVED_MAX_BYTES: Final = 1 << 16
_TOLD_AT_ONCE: Final = 200
"""Outcomes that are told from the journal in one turn of the loop."""
_PAGE_EVENTS: Final = 1_000
_MANY_OUTCOMES: Final = 10_000
_TIMER_MAX_S: Final = 60.0
"""The clock may be set meanwhile."""
_TEXT_MAX_CHARS: Final = 1_000
_SHOWN_TRIES: Final = 3
"""A step that was tried so often is shown as such in the table of runs."""

_NEVER: Final = 1 << 62
_OWN_CODE: Final = __file__.removesuffix("workflow/drive.py")

_handlers: Final = entity_type_of(RunHistory).handlers
_codec: Final = entity_type_of(RunHistory).codec


@dataclass(slots=True, kw_only=True)
class DriveServices:
    """The services that all drives of a process share. The runner supplies them."""

    loop: asyncio.AbstractEventLoop
    region: Region
    store: Store
    ends: Ends
    clock: Clock
    settings: WorkflowSettings
    functions: asyncio.Semaphore
    begin_function: Callable[[str, FunctionCall], Coroutine[Any, Any, Any]]
    """Begins a function marked with ``@step``, of that name; a test may look on."""
    begin_task: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    take_up_again: Callable[[str, float, int], None]
    """Goes on with a run from its journal: its stream, the delay in seconds, and ``hears_after``."""
    left: Callable[[str], None]
    """Called with the stream of a run that is not under way here any more."""


class Drive:
    """One run under way."""

    def __init__(
        self, services: DriveServices, pid: PersistenceId, shard: Shard, workflow: Workflow[Any, Any], tail: Tail
    ) -> None:
        self._services = services
        self._pid = pid
        self._stream = str(pid)
        self.shard = shard
        self._driver = shard.number, shard.tenure
        self._workflow = workflow
        self._execution: Execution
        self._began_at = 0
        self._unsaved: list[StepOutcome] = []
        self._unsaved_bytes = 0
        self._heard: list[int] = []
        """Signals that the body was told, and the history was not."""
        self._known: set[int] = set()
        """All signals that the body was told."""
        self._sent = 0
        self._chain = b""
        """The digest of the ``_sent`` outcomes that were given to the history."""
        self._stored = 0
        """The number of outcomes that are stored."""
        self._surely_new = 0
        """Steps that are begun after so many outcomes have surely not begun before."""
        self._hears_after = _NEVER
        """The number of outcomes after which the body is told signals, whatever may have begun before."""
        self._gated: deque[Step[Any]] = deque()
        """Steps that rest on what is not stored yet."""
        self._under_way = 0
        """Steps that have begun."""
        self._signals: list[PendingSignal] = []
        self._has_signals = False
        """True if the history may have signals that are not known here."""
        self._asks = False
        """The history was asked for them."""
        self._saved_waits: tuple[tuple[str, bytes], ...] = ()
        self._committed = False
        """The history was told that there is no way back."""
        self._commit_stored = False
        self._leaving = False
        """The last save of this drive is on its way."""
        self.is_wanted = False
        """True if the newest note that was stored during this drive says that the run is running."""
        self.tail = tail
        """The parts that it has published and not stored."""
        self._said = 0
        """The number of parts that the body has published and the history knows."""
        self._timer: asyncio.TimerHandle | None = None
        self._runs = False
        """The body was told all that the journal has."""
        self._closed = False
        self._functions: set[asyncio.Task[None]] = set()
        """Functions that run, as tasks."""

    # ---------------------------------------------------------------------------------------------------- begin and end

    def begin(self, began: Began | None, hears_after: int) -> None:
        """Runs the body from its beginning, or from the journal."""
        if began is None:
            self._hears_after = hears_after
            self._services.begin_task(self._take_up())
        else:
            # Not in the turn in which the history learns that it has begun: what the body does is no matter of that.
            self._services.loop.call_soon(self._begin, began)

    def _begin(self, began: Began) -> None:
        if self._closed:
            return
        try:
            self._run(began, cancelled=False)
        except Unfit as unfit:
            self._hold(str(unfit))
            return
        self._runs = True
        self._go_on()
        if self._has_signals and not self._leaving:
            self._ask_signals()

    def close(self) -> None:
        """Drops the run from memory; the outcomes of its open steps are for the next drive."""
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._began_at:
            self._execution.close()
        self.tail.changed()
        self._services.left(self._stream)

    def start_over(self, hears_after: int = _NEVER) -> None:
        """Goes on from the journal, if the run is still for this node; its shard may have gone, and come again."""
        if not self._closed:
            self.close()
            for function in tuple(self._functions):
                # It begins again, here or elsewhere, and is not to run twice at the same time.
                if function is not asyncio.current_task():
                    function.cancel()
            self._services.take_up_again(self._stream, AGAIN_S, hears_after)

    @property
    def _is_lost(self) -> bool:
        """True if another node may have gone on with the run, or is about to."""
        shard = self.shard
        return not shard.epoch or shard.draining or shard.tenure != self._driver[1]

    async def _take_up(self) -> None:
        """Reads the journal, and tells the body all that it was told before."""
        try:
            situation: Situation = await self._call_history("situation")
            if situation.is_over:
                self._leave(goes_on=False)
                return
            await self._replay(situation)
        except Unfit as unfit:
            self._hold(str(unfit))
        except (CallError, JournalError) as error:
            _log.warning("workflow.not_taken_up", run=self._stream, why=str(error))
            self.start_over()
        except EventError as error:
            _log.error("workflow.unreadable", run=self._stream, why=str(error))
            self.close()

    async def _replay(self, situation: Situation) -> None:
        self._sent = self._stored = situation.told
        self._chain = situation.chain
        self.tail.first, self._said = situation.published, situation.said
        told = self._read(situation)
        began = await anext(told)
        first = await anext(told, None)
        assert isinstance(began, Began)
        if first is None and self._hears_after < 0:
            # It would decide before it can be told anything: so its body never runs.
            cancel = next(signal for signal in situation.signals if not signal.name)
            first = StepOutcome(CANCELLED, 0, b"", began.now_us)
            self._add(first)
            self._hear(cancel)
        is_cancelled = isinstance(first, StepOutcome) and first.name == CANCELLED and not first.number
        self._run(began, cancelled=is_cancelled)
        execution = self._execution
        if isinstance(first, StepOutcome) and not is_cancelled:
            execution.tell(first)
        async for outcome in told:
            assert isinstance(outcome, StepOutcome)
            if execution.ending is not None:
                raise Unfit(f"the code has ended, and the journal has an outcome of {outcome.name}")
            execution.tell(outcome)
            if execution.told % _TOLD_AT_ONCE == 0:
                await asyncio.sleep(0)
        if self._closed:
            return
        self._runs = True
        self._surely_new = execution.told + _UNSTORED_MAX + _UNSAVED_MAX
        self._committed = self._commit_stored = situation.committed
        self._saved_waits = situation.waits
        self._signals = [signal for signal in situation.signals if signal.number not in self._known]
        self._go_on()
        if self._has_signals and not self._leaving:
            self._ask_signals()

    async def _read(self, situation: Situation) -> AsyncIterator[Began | StepOutcome]:
        """The beginning of the history, and all outcomes since."""
        after, data = situation.began_at - 1, b""
        while after < situation.version:
            page = await self._services.store.read_events(self._stream, after=after, limit=_PAGE_EVENTS)
            after = page.sequences[-1]
            for kind, payload in zip(page.kinds, page.payloads, strict=True):
                event = _codec.decode(*kind, payload)
                if isinstance(event, Began):
                    yield event
                elif isinstance(event, Told):
                    data += event.outcomes
                    if event.count:
                        for outcome in decode_outcomes(data):
                            yield outcome
                        data = b""

    def _run(self, began: Began, *, cancelled: bool) -> None:
        self._began_at = began.at
        execution = self._execution = Execution(self._stream, began.now_us, self._services.ends)
        try:
            body = self._workflow.body(Run(execution, self._pid.id, began.version, began.seed), began.arguments)
        except TypeError as error:
            raise Unfit(f"its arguments do not fit the code: {error}") from error
        execution.on_said = self._say
        execution.run(body, cancelled=cancelled)

    def _say(self, part: bytes) -> None:
        if self._execution.said > self._said:
            self.tail.say(part)

    # ----------------------------------------------------------------------------------------------------- what is next

    def signalled(self) -> None:
        """Notes that the history may have new signals."""
        self._has_signals = True
        if self._runs and not self._leaving:
            self._ask_signals()

    def _ask_signals(self) -> None:
        if self._asks or self._closed:
            return
        self._asks, self._has_signals = True, False
        self._call_history("situation").add_done_callback(self._asked)

    def _asked(self, asked: asyncio.Future[Situation]) -> None:
        self._asks = False
        error = None if asked.cancelled() else asked.exception()
        if self._closed or asked.cancelled():
            return
        if error is not None:
            self.start_over()
            return
        self._signals = [signal for signal in asked.result().signals if signal.number not in self._known]
        self._go_on()
        if self._has_signals and not self._leaving:
            self._ask_signals()

    def _go_on(self) -> None:
        """Begins the steps that the waiting body has asked for, and stores what they rest on."""
        execution = self._execution
        if self._closed or self._leaving:
            return
        while execution.ending is None and (heard := self._next_signal()) is not None:
            self._tell(heard)
        for step in execution.asked():
            if not isinstance(step.work, Wait):
                self._gated.append(step)
        ending = execution.ending
        if ending is not None:
            self._end(ending)
            return
        self._begin_gated()
        if self._is_lost:
            self.start_over()
        elif self._under_way or self._gated:
            if self._gated or len(self._unsaved) >= _UNSAVED_MAX or self._unsaved_bytes >= _UNSAVED_MAX_BYTES:
                self._save()
            self._set_timer()
        else:
            self._rest()

    def _next_signal(self) -> StepOutcome | None:
        """The next signal that the body waits for."""
        execution = self._execution
        if self._signals and self._is_catching_up:
            return None
        for signal in self._signals:
            if not signal.name:
                if execution.committed:
                    continue
                step = None
            else:
                step = next(
                    (
                        step
                        for step in execution.open.values()
                        if isinstance(step.work, Wait)
                        and step.work.signal == signal.name
                        and step.work.about in (b"", signal.about)
                    ),
                    None,
                )
                if step is None:
                    continue
            self._signals.remove(signal)
            self._hear(signal)
            now_us = self._services.clock.wall_us()
            if step is None:
                return StepOutcome(CANCELLED, 1, b"", now_us)
            return StepOutcome(step.name, step.number, step.digest, now_us, signal.value)
        return None

    def _hear(self, signal: PendingSignal) -> None:
        self._heard.append(signal.number)
        self._known.add(signal.number)

    @property
    def _is_catching_up(self) -> bool:
        """True if the drive before this one may have begun what comes next, without having stored why.

        It has if all goes as it went then. So nothing else is told until then: a cancelled run would not ask for those
        steps again, and never undo them.
        """
        execution = self._execution
        if execution.told >= min(self._surely_new, self._hears_after) or len(execution.open) != 1:
            return False
        (step,) = execution.open.values()
        return step.is_command and execution.loop.next_timer_us is None

    def _tell(self, outcome: StepOutcome) -> None:
        self._add(outcome)
        try:
            self._execution.tell(outcome)
        except Unfit as unfit:
            self._execution.ending = Failed(unfit)

    def _add(self, outcome: StepOutcome) -> None:
        self._unsaved.append(outcome)
        self._unsaved_bytes += len(outcome.reply)

    def _rest(self) -> None:
        """Lets a run with no step under way wait for a signal or a timer."""
        next_us = self._execution.loop.next_timer_us
        waits = any(isinstance(step.work, Wait) for step in self._execution.open.values())
        if next_us is None and not waits:
            self._hold("it waits for something that never comes: neither a step nor a signal nor a time")
            return
        if next_us is not None and next_us - self._services.clock.wall_us() < self._services.settings.linger_s * 1e6:
            self._save()
            self._set_timer()
            return
        self._leaving = True
        self._save(phase=Phase.WAITING, wake_us=next_us or 0)

    def _set_timer(self) -> None:
        next_us = self._execution.loop.next_timer_us
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if next_us is not None and not self._closed:
            delay_s = (next_us - self._services.clock.wall_us()) / 1e6
            self._timer = self._services.loop.call_later(min(max(delay_s, 0.0), _TIMER_MAX_S), self._time_passes)

    def _time_passes(self) -> None:
        self._timer = None
        now_us, next_us = self._services.clock.wall_us(), self._execution.loop.next_timer_us
        if next_us is not None and next_us <= now_us:
            self._tell(StepOutcome(TIME, 0, b"", now_us))
        self._go_on()

    # -------------------------------------------------------------------------------------------------------- the steps

    def _begin_gated(self) -> None:
        """Begins the steps that rest on nothing that could still be lost."""
        is_far_ahead = self._execution.told - self._stored > _UNSTORED_MAX
        for _ in range(len(self._gated)):
            step = self._gated.popleft()
            if is_far_ahead or step.rests_on > self._stored or (step.committed and not self._commit_stored):
                self._gated.append(step)
                continue
            self._under_way += 1
            if isinstance(step.work, FunctionCall):
                self._begin_function(step, step.work)
            else:
                self._call(step)

    def _key_of(self, step: Step[Any]) -> str:
        """The same for all attempts of the step, and for no other step of any run."""
        named = f"{self._stream}\n{self._began_at}\n{step.name}\n{step.number}"
        return blake2b(named.encode(), digest_size=16).hexdigest()

    def _call(self, step: Step[Any], tries: int = 0) -> None:
        """Calls an entity. It acts once: its answer is stored there under the step's key."""
        if self._closed:
            return
        if self._is_lost:
            self.start_over()
            return
        services, asked = self._services, step.work
        assert isinstance(asked, Call)
        if not self.shard.lease_is_valid():
            # Another node may run this by now.
            services.loop.call_later(services.settings.retry_first_s, self._call, step, tries)
            return
        is_command = step.is_command
        key = self._key_of(step) if is_command else None
        deadline_s = asked.deadline_s or services.settings.call_deadline_s
        call: Call[Any] = Call(services.region, asked.pid, asked.handler, asked.args, key, deadline_s)
        call.trace = Trace(self._stream, self._stream)
        if is_command:
            call.driver = self._driver
            if tries or self._execution.told < self._surely_new:
                call.attempt = 2
        services.region.begin(call).add_done_callback(partial(self._answered, step, tries))

    def _answered(self, step: Step[Any], tries: int, answer: asyncio.Future[Any]) -> None:
        error = None if answer.cancelled() else answer.exception()
        if self._closed:
            return
        reply = refusal = b""
        if error is None and not answer.cancelled():
            reply = step.reply.encode(answer.result())
        elif isinstance(error, IdempotencyKeyReused):
            self._hold(f"{step.key} is asked with other arguments than before: {error}")
            return
        elif isinstance(error, Rejected):
            refusal = refusal_as_stored(error)
        else:
            self._try_again(step, tries + 1, error, partial(self._call, step, tries + 1))
            return
        self._ended(step, reply, refusal)

    def _ended(self, step: Step[Any], reply: bytes, refusal: bytes) -> None:
        self._under_way -= 1
        now_us = self._services.clock.wall_us()
        self._tell(StepOutcome(step.name, step.number, step.digest, now_us, reply, refusal))
        self._go_on()

    def _try_again(self, step: Step[Any], tries: int, error: BaseException | None, again: Callable[[], None]) -> None:
        """Repeats a step later: a technical failure is no outcome."""
        settings = self._services.settings
        delay_s = min(settings.retry_first_s * 2.0 ** min(tries - 1, 30), settings.retry_max_s)
        if tries >= _SHOWN_TRIES and not self._leaving:
            _log.warning("workflow.step_retried", run=self._stream, step=step.key, tries=tries, why=str(error))
            self._save(step=step.label, tries=tries, why=f"{type(error).__name__}: {error}"[:_TEXT_MAX_CHARS])
        self._services.loop.call_later(delay_s, again)

    def _begin_function(self, step: Step[Any], work: FunctionCall, tries: int = 0) -> None:
        task = self._services.begin_task(self._run_function(step, work, tries))
        self._functions.add(task)
        task.add_done_callback(self._functions.discard)

    async def _run_function(self, step: Step[Any], work: FunctionCall, tries: int) -> None:
        """Runs a function with effects outside, at least once."""
        under_key.set(partial(self._key_of, step))
        publisher.set(partial(self.tail.publish, step.key))
        reply = refusal = b""
        async with nullcontext() if work.only_waits else self._services.functions:
            if self._closed or self._is_lost:
                self.start_over()
                return
            try:
                function = self._services.begin_function(step.name, work)
                result = await (function if work.timeout_s is None else _within(work.timeout_s, function))
                reply, _ = step.reply.store(result, f"the result of {step.name}")
            except Rejected as refused:
                refusal = refusal_as_stored(refused)
            except Exception as error:  # noqa: BLE001 - whatever it is, it is tried again
                tries += 1
                if work.attempts is None or tries < work.attempts:
                    if not self._closed:
                        self.tail.ended(step.key, again=True)
                        self._try_again(step, tries, error, partial(self._begin_function, step, work, tries))
                    return
                why = f"{step.name} has failed {tries} times, at last with {type(error).__name__}: {error}"
                refusal = refusal_as_stored(StepFailed(why[:_TEXT_MAX_CHARS]))
        # The body has tasks of its own, which are not to run within this one.
        self._services.loop.call_soon(self._function_ended, step, reply, refusal)

    def _function_ended(self, step: Step[Any], reply: bytes, refusal: bytes) -> None:
        if not self._closed:
            self.tail.ended(step.key, again=False)
            self._ended(step, reply, refusal)

    # ------------------------------------------------------------------------------------------------------ the history

    def _call_history(self, name: str, *args: Any) -> asyncio.Future[Any]:
        region = self._services.region
        return region.begin(Call(region, self._pid, _handlers[name], args))

    def _save(self, *, phase: str = Phase.RUNNING, **more: Any) -> None:
        """Gives the history what the body was told since the last time."""
        execution, outcomes = self._execution, self._unsaved
        waits = tuple(
            (step.work.signal, step.work.about) for step in execution.open.values() if isinstance(step.work, Wait)
        )
        committed = execution.committed and not self._committed
        parts, said = tuple(self.tail.store()), execution.said - self._said
        is_news = bool(outcomes or parts or more or committed)
        if not is_news and phase == Phase.RUNNING and waits == self._saved_waits:
            return
        if self._sent + len(outcomes) > self._services.settings.outcomes_max and phase == Phase.RUNNING:
            phase, more = Phase.HELD, {"why": "its history has grown too long: use run.again(...) to begin a new one"}
            self._leaving = True
        if self._sent < _MANY_OUTCOMES <= self._sent + len(outcomes):
            _log.warning(
                "workflow.long_history",
                run=self._stream,
                outcomes=_MANY_OUTCOMES,
                hint="run.again(...) begins a new one",
            )
        step = next(iter(execution.open.values()), None)
        if "refusal" in more or (step is None and phase == Phase.HELD):
            step = execution.last_step
        more.setdefault("step", "" if step is None else step.label)
        encoded = encode_outcomes(outcomes) if outcomes else b""
        advance = Advance(
            self._chain,
            phase,
            len(outcomes),
            encoded,
            tuple(self._heard),
            committed,
            waits,
            parts=parts,
            said=max(said, 0),
            **more,
        )
        self._sent += len(outcomes)
        self._chain = chained(self._chain, encoded)
        self._committed, self._saved_waits, self._said = execution.committed, waits, execution.said
        self._unsaved, self._unsaved_bytes, self._heard = [], 0, []
        region = self._services.region
        call: Call[bool] = Call(region, self._pid, _handlers["advance"], (advance,))
        # It is for the history to refuse where another node runs the body by now: what it does rests on what is stored.
        call.driver = self._driver
        region.begin(call).add_done_callback(partial(self._saved, self._sent, self._committed, self._leaving))

    def look_around(self) -> None:
        """Called once in a while: others are to see how far it is."""
        if self._is_lost:
            self.start_over()
        elif self._runs and not self._leaving:
            self._save()

    def _saved(self, count: int, committed: bool, is_last: bool, answer: asyncio.Future[bool]) -> None:
        error = None if answer.cancelled() else answer.exception()
        if self._closed:
            return
        if error is not None or answer.cancelled():
            if isinstance(error, CancelledBefore):
                # It is told just before the outcome that has made it decide.
                self.start_over(hears_after=self._execution.committed_after - 1)
                return
            if not isinstance(error, Late):
                _log.warning("workflow.not_stored", run=self._stream, why=str(error))
            self.start_over()
            return
        self._stored, self._commit_stored = count, committed
        if not self._leaving:
            self._go_on()
        elif is_last:
            self._leave(goes_on=answer.result())

    def _leave(self, *, goes_on: bool) -> None:
        """Closes the drive. The run is taken up again if it goes on, or may have been woken meanwhile."""
        self.close()
        if goes_on or self._has_signals or self.is_wanted:
            self._services.take_up_again(self._stream, 0, _NEVER)

    def _end(self, ending: Ending) -> None:
        """Stores how the body has ended."""
        not_undone = tuple(self._execution.not_undone)
        if isinstance(ending, Failed):
            self._hold(_text_of(ending.error))
            return
        self._leaving = True
        try:
            if isinstance(ending, BodyRefused):
                why = "" if not_undone else str(ending.refusal)[:_TEXT_MAX_CHARS]
                self._save(refusal=refusal_as_stored(ending.refusal), why=why, not_undone=not_undone)
            elif isinstance(ending, Replaced):
                self._save(again=ending.again)
            else:
                result, _ = self._workflow.signature.reply.store(ending.value, "its result")
                check_size("its result", result, GIVEN_MAX_BYTES)
                self._save(result=result, not_undone=not_undone)
        except (TypeError, ValueError, OverflowError) as error:
            self._hold(f"what it ends with cannot be stored: {error}")

    def _hold(self, why: str) -> None:
        """Holds a run that cannot go on with this code: nothing is undone, and nothing new begins."""
        _log.error("workflow.held", run=self._stream, why=why)
        self._leaving = True
        self._save(phase=Phase.HELD, why=why)


async def _within(timeout_s: float, function: Awaitable[object]) -> object:
    async with asyncio.timeout(timeout_s):
        return await function


def _text_of(error: BaseException) -> str:
    """Says what went wrong, and where outside of actorkit."""
    frames = [frame for frame in extract_tb(error.__traceback__) if not frame.filename.startswith(_OWN_CODE)]
    where = f", at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
    return f"{type(error).__name__}: {error}{where}"[:_TEXT_MAX_CHARS]
