"""The reference model: a workflow function under plain asyncio, in a process that never dies.

It imports nothing from ``actorkit.workflow``. It has no journal and no replay: a run is a task, and a step is a sleep.

Plain asyncio leaves the order of simultaneous events open, and so does the engine. The model therefore raises
``Ambiguous`` when two independent events come too close, and the caller tries another ``Timing``.
"""

import asyncio
import sys
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import Context, ContextVar
from copy import deepcopy
from functools import partial
from itertools import pairwise

from actorkit.errors import Rejected, SimulationStuck, StepFailed
from actorkit.testing.simulation.loop import SimulatedLoop
from tests.workflow.model.programs import IN_BACKGROUND, RETRY_S, TICK_S, Interpreter, Job, Question
from tests.workflow.model.scenarios import (
    ATTRIBUTES,
    MAIN,
    MARGIN_S,
    RACE,
    Ask,
    Cancel,
    Effect,
    Fork,
    LateSignal,
    Observed,
    Pause,
    Replace,
    Resume,
    Terminate,
    child_id,
    fork_id,
)
from tests.workflow.model.steering import Gate, Received

_LATENCY_S = 0.001
_END_OF_TIME_S = 1e9
_REQUEST = None
"""Stands for the subject of a signal that is a request."""

_current = ContextVar("execution", default=None)


class Ambiguous(Exception):
    """The scenario has more than one right outcome."""


class _Again(BaseException):
    pass


class _Loop(SimulatedLoop):
    """Virtual time. It records all timers, and which run each task belongs to."""

    def __init__(self, model):
        super().__init__(time_max_s=_END_OF_TIME_S)
        self._model = model

    def create_task(self, coro, **options):
        task = super().create_task(coro, **options)
        if "context" not in options and (execution := _current.get()) is not None:
            execution.tasks.append(task)
            error = sys.exception()
            if isinstance(error, asyncio.CancelledError) or (not error and asyncio.current_task() in execution.helpers):
                execution.helpers.add(task)
        return task

    def call_at(self, when, callback, *args, context=None):
        """A timer of the workflow function."""
        execution = _current.get()

        def fire():
            if not timer.cancelled():
                callback(*args)
                self._model.timer_fired(execution)

        self._model.note_event(when)
        # A handle of its own, because a timer that a pause has deferred can still be cancelled.
        timer = asyncio.Handle(fire, (), self)
        super().call_at(when, lambda: timer.cancelled() or execution.gate.defer("timer", fire), context=context)
        return timer

    def pause_for(self, seconds):
        """A timer of the model."""
        future = self.create_future()
        super().call_at(self.now_s + seconds, lambda: future.done() or future.set_result(None))
        return future


class Model:
    """Executes a scenario. Afterwards it holds what was ``observed``, and the ``schedule`` of the script."""

    def __init__(self, scenario, timing, race_s=None):
        """``race_s`` is the time at which the action of the scenario's race is sent."""
        self.timing = timing
        self.loop = _Loop(self)
        self.observed = Observed()
        self.schedule = []
        """The time, the index and the action for each action that was sent."""
        self.runs = {}
        self.executions = []
        """Keeps the garbage collector from running the ``finally`` blocks of a terminated run."""
        self.tickets = []
        """The execution and the future of each request for the permit, in order. The first has the permit."""
        self.requested_s = -MARGIN_S
        self.is_paused = False
        self.draining = []
        """The start and the end of each period in which a paused run has attempts in flight."""
        self.ambiguity = None
        self._events_s = [0.0]
        self._late = None
        self._script = scenario.script
        main = self.loop.create_task(self._begin(scenario.program))
        if race_s is not None:
            self.loop.pause_for(race_s).add_done_callback(lambda _: self._act_and_note(RACE, scenario.race.action))
        with suppress(SimulationStuck):
            self.loop.run_forever()
        main.result()
        self._conclude()

    async def _begin(self, program):
        sys.set_asyncgen_hooks(firstiter=None, finalizer=self._generator_abandoned)
        self.runs[MAIN] = _Run(self, MAIN, Job(MAIN, program, self.timing), ATTRIBUTES)
        timed = []
        for index, action in enumerate(self._script):
            if isinstance(action, LateSignal):
                self._late = index, action
            else:
                timed.append((self.timing.seconds(f"action {index}", action.tick), index, action))
        for at_s, index, action in sorted(timed):
            await self.take(at_s - self.loop.now_s)
            self._act_and_note(index, action)

    def _act_and_note(self, index, action):
        self.observed.accepted[index] = self._act(index, action)

    def _act(self, index, action):
        self.schedule.append((self.loop.now_s, index, action))
        run = self.runs[MAIN]
        if isinstance(action, Replace):
            return run.replace(Job(f"{MAIN}{index}", action.program, self.timing))
        if isinstance(action, Terminate):
            return self._terminate(run, action.descendants)
        if isinstance(action, Fork):
            return run.fork(fork_id(index), action.force)
        if isinstance(action, Ask):
            run.requests[index] = "RunEnded"
            run.ask(Question(index))
            return True
        if isinstance(action, Pause | Resume):
            return self._steer(run, isinstance(action, Pause), action.whole)
        return run.cancel() if isinstance(action, Cancel) else run.signal(getattr(action, "about", ""), index)

    def _terminate(self, run, descendants):
        is_accepted = run.is_open or descendants
        if descendants and len(self.tickets) > 1:
            self.ambiguity = "a descendant may get the permit before it is terminated"
        run.terminate(descendants)
        self.tickets = [ticket for ticket in self.tickets if not ticket[0].gate.is_terminated]
        if self.tickets and not self.tickets[0][1].done():
            self.tickets[0][1].set_result(None)
        return is_accepted

    def _steer(self, run, pauses, whole):
        if whole:
            self.is_paused = pauses
            for each in self.runs.values():
                if each.is_open:
                    each.gate.update()
        elif run.is_open and pauses:
            run.gate.has_own_pause = True
            run.gate.update()
        elif run.is_open:
            run.gate.resume()
        for execution, _ in self.tickets[1:]:
            execution.gate.exclude("a place in the limit's queue")
        return whole or run.is_open

    def _conclude(self):
        events_s = sorted(at_s for at_s in self._events_s if at_s < _END_OF_TIME_S)
        self.end_s = events_s[-1] + TICK_S
        if any(later - earlier < MARGIN_S for earlier, later in pairwise(events_s)):
            self.ambiguity = "two timers are too close"
        observed = self.observed
        observed.endings = {id: run.ending for id, run in self.runs.items()}
        phase, result = observed.endings[MAIN]
        observed.awaited = {"open": None, "done": result}.get(phase, "rejected")
        observed.attributes = {id: run.attributes for id, run in self.runs.items()}
        observed.reported = {text for execution in self.executions for text in execution.unretrieved()}
        # The blocks that are still open answer their requests when the loop is closed.
        self.observed, ambiguity = deepcopy(observed), self.ambiguity
        self.loop.close()
        if ambiguity is not None:
            raise Ambiguous(ambiguity)

    def _generator_abandoned(self, _generator):
        self.ambiguity = "the garbage collector decides when an async generator is closed"

    def note_event(self, at_s):
        self._events_s.append(at_s)

    def take(self, seconds):
        self.note_event(self.loop.now_s + seconds)
        return self.loop.pause_for(seconds)

    def timer_fired(self, execution):
        if self._late is not None and execution.run.id == MAIN and self.loop.now_s > self._late[1].tick * TICK_S:
            late, self._late = self._late, None
            self.loop.pause_for(_LATENCY_S / 10).add_done_callback(lambda _: self._act(*late))

    def spawn(self, coroutine):
        """Starts a task that belongs to no run."""
        return self.loop.create_task(coroutine, context=Context())


class _Run:
    """One id. ``again`` and ``replace`` give it another ``_Execution``."""

    def __init__(self, model, id, job, attributes=()):
        self.model = model
        self.id = id
        self.attributes = dict(attributes)
        self.children = []
        self.requests = {}
        """The answer that each request gets if the run is terminated before it has one."""
        self._begin(job)

    def _begin(self, job):
        self.ending = "open", None
        self.gate = Gate(self.model)
        self.signals = []
        self._successor = None
        self._execution = _Execution(self, job)
        self.task = self.model.spawn(self._live())

    async def _live(self):
        gate = self.gate
        while True:
            phase, result = await self._execution.execute()
            if gate.is_terminated:
                # It was terminated while it waited for the end of a cancelled child.
                return
            if phase != "again" or self._successor is not None:
                self._close_requests(self.signals)
            if self._successor is not None:
                (job, self.signals), self._successor = self._successor, None
                self._execution = _Execution(self, job)
            elif phase == "again":
                self._execution = _Execution(self, result)
            else:
                self.ending = phase, result
                self.gate.is_closed = False
                return

    def terminate(self, descendants):
        if self.is_open:
            self.gate.close_for_ever()
            self.ending = "terminated", None
            for number, answer in self.requests.items():
                self.model.observed.answers.setdefault(number, answer)
        if descendants:
            for child in self.children:
                child.terminate(descendants)

    def fork(self, id, force):
        if is_accepted := force or not self.is_open:
            self.model.runs[id] = _Run(self.model, id, *self._execution.beginning)
        return is_accepted

    def _close_requests(self, signals):
        self.model.observed.answers.update({value.number: "RunEnded" for about, value in signals if about is _REQUEST})

    def ask(self, question):
        if self.is_open and self.gate.is_resting:
            self.gate.defer("signal", partial(self.ask, question))
        elif not self.signal(_REQUEST, question):
            self._close_requests([(_REQUEST, question)])

    @property
    def is_open(self):
        return self.ending[0] == "open"

    def signal(self, about, value):
        if not self.is_open:
            return False
        if self._successor is not None:
            self._successor[1].append((about, value))
            return True
        if self.gate.is_resting:
            if about:
                self.gate.exclude("a signal with a subject")
            self.gate.defer("signal", partial(self.signal, about, value))
            return True
        waits = [(wanted, future) for wanted, future in self._execution.waits if not future.done()]
        for wanted, future in waits:
            if wanted == about:
                future.set_result(value)
                return True
        if about and any(wanted for wanted, _ in waits):
            return False
        self.signals.append((about, value))
        return True

    def cancel(self):
        if self.is_open and self._successor is not None:
            self.model.ambiguity = "a cancellation may mean the replaced run or the new one"
        return self.is_open and self._execution.cancel()

    def replace(self, job):
        if not self.is_open:
            self.children = []
            self._begin(job)
        else:
            if self._successor is not None:
                self.model.ambiguity = "a run is replaced before it has begun"
            if not self._execution.cancel():
                self.gate.exclude("replacing a committed run")
            self._successor = job, []
        return True


class _Compensation:
    def __init__(self, undo):
        self.undo = undo
        self.taken = False
        self.outcome = None
        """A task that gives the step's result, or raises its rejection."""


class _Execution:
    """One execution of the workflow function, and the host of its interpreter."""

    def __init__(self, run, job):
        self.run = run
        self.gate = run.gate
        self.beginning = job, run.attributes
        self.tasks = []
        self.helpers = set()
        """The tasks that a cleanup has created."""
        self._spared = []
        self._was_cancelled = self._has_ended = False
        self._interpreter = Interpreter(self, job)
        self.waits = []
        self._cancelled_late = False
        self._model = run.model
        self._model.executions.append(self)
        self._job = job
        self._main = None
        self._committed = False
        self._compensations = []
        self._abandoned_children = []
        self._in_flight = []

    def cancel(self):
        if self._committed:
            return False
        self.gate.defer("cancel", self._cancel)
        return True

    def _cancel(self):
        if self._was_cancelled and self._interpreter.cleanups and not self._main.done():
            self._spared.append(self._main)
        elif not self._main.cancel():
            self._cancelled_late = True
        self._was_cancelled = True

    def cleanup_ended(self):
        """Unlike asyncio, the engine lets a cleanup end before it cancels a task again."""
        if self._spared and not self.is_over:
            self._model.loop.pause_for(_LATENCY_S / 100).add_done_callback(self._cancel_spared)

    def _cancel_spared(self, _):
        if not self._interpreter.cleanups:
            for task in dict.fromkeys(self._spared):
                task.cancel()
            self._spared.clear()

    def unretrieved(self):
        """The errors that asyncio logs when it drops their tasks."""
        dropped = (task for task in self.tasks if self._has_ended or task not in self._interpreter.kept)
        texts = [str(task.exception()) for task in dropped if task._log_traceback]
        return [text for text in texts if text.startswith(IN_BACKGROUND)]

    async def execute(self):
        """Returns the phase, and the result or the next job."""
        _current.set(self)
        self._main = asyncio.create_task(self._interpreter.run())
        await asyncio.wait([self._main])
        self._cancelled_late |= self._main in self._spared
        try:
            phase, result = "done", self._main.result()
        except _Again as again:
            phase, result = "again", again.args[0]
        except Rejected, TimeoutError, asyncio.CancelledError, BaseExceptionGroup:
            phase, result = "refused", None
        while left := [task for task in self.tasks if not task.done()]:
            for task in left:
                if task.cancelling() or task in self.helpers:
                    self._spared.append(task)
                else:
                    task.cancel()
            self.cleanup_ended()
            await asyncio.wait(left)
        if self._abandoned_children:
            await asyncio.wait(self._abandoned_children)
        complete = await self._compensate(everything=phase == "refused")
        if phase != "refused" and self._cancelled_late:
            # The function had already ended, but an accepted cancellation takes effect.
            self._compensations = [entry for entry in self._compensations if entry.taken]
            phase, result = "refused", None
            complete &= await self._compensate(everything=True)
        self._has_ended = True
        return "stuck" if phase == "refused" and not complete else phase, result

    async def _compensate(self, *, everything):
        complete = True
        for entry in reversed(self._compensations):
            if entry.taken and not everything:
                continue
            try:
                result = None if entry.outcome is None else await entry.outcome
            except StepFailed:
                if callable(entry.undo):
                    complete = False
                    continue
            except Rejected:
                continue
            try:
                await (entry.undo(result) if callable(entry.undo) else entry.undo)
            except Rejected:
                complete = False
        return complete

    async def _latency(self, kind):
        """Stands for the short, unknown time that the engine needs. Only the beginnings of steps may overlap."""
        await self.gate.admit(kind)
        if self._in_flight and {kind, *self._in_flight} != {"begin"}:
            self._model.ambiguity = f"{kind} races with {self._in_flight}"
        self._in_flight.append(kind)
        try:
            await self._model.loop.pause_for(_LATENCY_S)
        except asyncio.CancelledError:
            self._model.ambiguity = f"{kind} races with a cancellation"
            raise
        finally:
            self._in_flight.remove(kind)

    def _effect(self, what):
        self._model.observed.effects.append(Effect(self._model.loop.now_s, self.run.id, what))

    # What the interpreter uses.

    @property
    def is_over(self):
        return self._model.loop.is_closed()

    def step(self, *args):
        return _Deferred(self._step, *args)

    async def _step(self, label, memo, seconds, kind):
        if kind in ("exhausted", "kills", "final"):
            await self._latency("failure")
            if kind == "kills":
                self._needs_operator()
            raise StepFailed(label)
        if kind in ("holds", "delayed"):
            await self._latency("begin")
            delay = [self._model.take(RETRY_S)] if kind == "delayed" else []
            await asyncio.wait([self.gate.resumed(), *delay], return_when=asyncio.FIRST_COMPLETED)
        await self._latency("begin")
        self._effect(f"begin {label} after {memo}")
        with self.gate.attempt(kind):
            await self._model.take(seconds)
        if self.gate.is_terminated:
            await self.gate.admit("finish")
        self._effect(f"finish {label}")
        if kind == "rejected":
            raise Rejected(label)
        return label

    def call(self, *args):
        return _Deferred(self._call, *args)

    async def _call(self, label, memo, rejected):
        await self._latency("call")
        if rejected:
            raise Rejected(label)
        self._effect(f"call {label} after {memo}")
        return label

    async def wait(self, about):
        value = await self.take(about)
        await self.settle()
        return value

    def settle(self):
        return self._latency("signal")

    async def take(self, about=""):
        signals = self.run.signals
        stored = next((signal for signal in signals if signal[0] == about), None)
        if stored is not None:
            signals.remove(stored)
            value = stored[1]
        else:
            future = self._model.loop.create_future()
            self.waits.append((about, future))
            value = await future
        return value

    def receive(self):
        return Received(self._model.observed.answers, self._next_request)

    async def _next_request(self):
        question = await self.wait(_REQUEST)
        self.run.requests[question.number] = "Unanswered"
        return question

    def set_attributes(self, **changes):
        self.run.attributes = {name: value for name, value in (self.run.attributes | changes).items() if value}

    async def do(self, call, *, undo):
        entry = _Compensation(undo)
        self._compensations.append(entry)
        if call.function == self._child:
            result = await self._child(*call.args, entry)
        elif callable(undo):
            # The compensation needs the result, so the step goes on when nobody waits for it any more.
            entry.outcome = self._model.spawn(call.begin())
            try:
                result = await asyncio.shield(entry.outcome)
            except asyncio.CancelledError:
                if self._in_flight:
                    self._model.ambiguity = "a step is abandoned while it begins"
                raise
        else:
            try:
                result = await call
            except Rejected as rejection:
                if not isinstance(rejection, StepFailed):
                    self._compensations.remove(entry)
                raise
        entry.taken = True
        return result

    @asynccontextmanager
    async def permit(self):
        model, ticket = self._model, (self, self._model.loop.create_future())
        await self.gate.admit("permit")
        if model.loop.now_s - model.requested_s < 1 and (not model.tickets or model.tickets[-1][0] is not self):
            model.ambiguity = "two requests for the permit race"
        model.requested_s = model.loop.now_s
        await self._latency("permit")
        model.tickets.append(ticket)
        try:
            if model.tickets[0] is not ticket:
                await ticket[1]
                await self._latency("grant")
            yield
        finally:
            self.gate.exclude("returning the permit")
            model.tickets = [each for each in model.tickets if each is not ticket]
            if model.tickets and not model.tickets[0][1].done() and not self.is_over:
                model.tickets[0][1].set_result(None)
        await self._latency("release")

    async def garbled(self, label, seconds, limited):
        """A rewind costs no time, but the repeated step has to wait for the permit."""
        async with self.permit() if limited else nullcontext():
            await self._step(label, "", seconds, "ok")
        self._needs_operator()
        if self._job.timing.careful and "cleanup=" in repr(self._job.program):
            self._model.ambiguity = "the engine cannot see past a sleep whether a defect passes through a cleanup"
        if any(execution is self for execution, _ in self._model.tickets):
            self._model.ambiguity = "a rewind has the run's other tasks queue again"
        if limited:
            async with self.permit():
                pass

    async def start_child(self, job):
        await self._latency("start")
        id = child_id(self.run.id, job)
        run = self._model.runs[id] = _Run(self._model, id, job)
        self.run.children.append(run)
        return run

    def child(self, job):
        return _Deferred(self._child, job)

    async def _child(self, job, compensation=None):
        child = await self.start_child(job)
        outcome = self._model.spawn(_result_of(child))
        if compensation is not None:
            compensation.outcome = outcome
        try:
            await asyncio.wait([outcome])
        except asyncio.CancelledError:
            self.gate.exclude("cancelling a child")
            child.cancel()
            self._abandoned_children.append(outcome)
            raise
        await self._latency("child")
        return outcome.result()

    def as_completed(self, parts):
        # Given coroutines, asyncio starts them in the order of a set.
        return asyncio.as_completed([asyncio.create_task(part) for part in parts])

    def commit(self):
        self._committed = True
        self._compensations = [entry for entry in self._compensations if not entry.taken]

    def again(self, job):
        raise _Again(job)

    def bug(self):
        """The model runs the fixed code."""
        self._needs_operator()

    def _needs_operator(self):
        for run in self._model.runs.values():
            run.gate.exclude("a restart or a rewind that the program causes")


class _Deferred:
    """A call that begins when it is awaited, and may never be."""

    def __init__(self, function, *args):
        self.function, self.args = function, args

    def begin(self):
        return self.function(*self.args)

    def __await__(self):
        return self.begin().__await__()


async def _result_of(run):
    await run.task
    phase, result = run.ending
    if phase != "done":
        raise Rejected(run.id)
    return result
