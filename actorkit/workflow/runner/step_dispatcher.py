"""Executes the steps of one run, retries them, and stops those that the workflow function has abandoned."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, cast

import structlog

from actorkit._util.backoff import backoff_s
from actorkit._util.stalls import stall_watch
from actorkit.errors import ConfigurationError, IdempotencyKeyReused, Rejected, StepFailed
from actorkit.persistence.calls import Call
from actorkit.workflow.attempt.pools import AttemptEnd
from actorkit.workflow.attempt.retries import Failure, failure_of, failure_on_worker, step_failed
from actorkit.workflow.attempt.work import AnswerWait, ChildWait, FunctionCall, PartForwarding, Step, Wait
from actorkit.workflow.events import Attempts
from actorkit.workflow.function.deterministic_loop import DeterministicLoop
from actorkit.workflow.model.failures import EXHAUSTED, KEEPS_DYING, KEEPS_INTERRUPTING
from actorkit.workflow.model.identity import step_key
from actorkit.workflow.model.messages import Activity
from actorkit.workflow.model.outcomes import StepOutcome, encode_checked_rejection, rejection_as_stored
from actorkit.workflow.model.texts import error_text, storable
from actorkit.workflow.output import Channels, TooManyParts
from actorkit.workflow.per_node.quarantine import Standing
from actorkit.workflow.per_node.services import RunServices, Slots
from actorkit.workflow.runner.attempts import run_attempt
from actorkit.workflow.runner.open_step import Job
from actorkit.workflow.runner.pooled_steps import PooledStep, RunTickets
from actorkit.workflow.runner.progress_saver import UNSAVED_MAX, ProgressSaver
from actorkit.workflow.runner.retry_delays import plan_retry, wait_until_due

_log = structlog.get_logger("actorkit.workflow")

_LENT: Final = Slots(0)
"""Stands in for the slot that a step has given back while it waits for a silent partition."""
_UNSTORED_MAX: Final = 128
"""No step starts while more than this many of the run's outcomes are not yet known to be stored."""
_SHOWN_FAILURES: Final = 3
"""From this many failures on, a step is logged and shown in the table of runs."""
_RECORDED_FAILURES: Final = 100
"""A step with unlimited attempts stores each failure up to this count, and after that only every hundredth."""
_SUSPECT_ROUNDS: Final = 2
"""A step runs in the ``Quarantine`` once it is at most this many interruptions short of ``interruptions_max``."""
_LEASE_POLL_S: Final = 0.2
_ABANDONED: Final = rejection_as_stored(StepFailed("the run has abandoned this step, which may have happened"))


class StepDispatcher:
    """Starts and tracks the unfinished steps of one run. Implements ``RunSteps``.

    It does not handle ``run.wait`` steps.
    """

    __slots__ = (
        "__weakref__",
        "_channels",
        "_deferred",
        "_dropped",
        "_exhausted",
        "_fence",
        "_forwarding",
        "_has_results",
        "_is_halted",
        "_jobs",
        "_notable",
        "_remote",
        "_resumed_at",
        "_saver",
        "_services",
        "_shard",
        "_stream",
        "blocked",
        "changed",
        "children",
        "delayed",
        "flushes",
        "has_followed",
        "is_paused",
        "outcomes",
        "pooled",
        "proceed_after",
        "queued",
        "running",
        "surely_new",
        "tickets",
        "why_held",
    )

    def __init__(
        self, services: RunServices, stream: str, fence: tuple[int, int], saver: ProgressSaver, channels: Channels
    ) -> None:
        self._services = services
        self._stream = stream
        self._fence = fence
        self._shard = services.region.shards[fence[0]]
        self._saver = saver
        self._channels = channels
        self.changed: Callable[[], None] = _nothing
        """Wakes the run's coordinator.

        It is called when there is a new outcome, progress to save or a reason to hold the run, and when the shard is
        lost.
        """
        self.proceed_after: Callable[..., None] = _nothing
        """Takes a function and its arguments. It calls the function soon, and does ``changed`` if that returns True."""
        self.outcomes: deque[StepOutcome] = deque()
        """The outcomes of finished steps, queued until they are delivered to the workflow function."""
        self.why_held = ""
        self.surely_new = 0
        """Steps requested after this many outcomes are certainly new: the run's previous owner cannot have started
        them.

        It is the number of stored and rewound outcomes, plus the most that an owner can leave unstored. Commands that
        are requested earlier are sent as retries, so that their entity looks for their idempotency key.
        """
        self.children: dict[Step[Any], str] = {}
        """The steps that only wait for a child run, each with the child's stream."""
        self.queued: dict[PooledStep, None] = {}
        """The steps that only wait for a slot of a pool."""
        self.delayed: dict[Job, None] = {}
        """The steps that only wait for the stored time of their next attempt."""
        self.has_followed = False
        """True once a step has followed another run or a pool. Until then, ``children`` and ``queued`` are empty."""
        self.pooled: dict[Job, PooledStep] = {}
        self.tickets: RunTickets | None = None
        self._jobs: dict[Step[Any], Job] = {}
        self._forwarding: set[Job] = set()
        self._notable: dict[Job, None] = {}
        """The steps to show first in the run's status. They have failed, or were abandoned and keep running."""
        self.blocked: deque[Job] = deque()
        """The steps that wait for earlier outcomes to be stored, in the order in which they can start."""
        self._dropped: dict[str, bytes] = {}
        self._is_halted = False
        self._resumed_at = -1
        """The number of stored outcomes when the run was replayed after a possible crash, or else -1.

        A step that depends only on those outcomes may have begun before the crash.
        """
        self._deferred: list[Job] = []
        """The steps that do not start because the run is paused, or its shard is leaving this node."""
        self.is_paused = False
        self._remote = 0
        """The number of steps that wait for an entity's reply, or that are followed on a pool."""
        self._exhausted: dict[Job, None] = {}
        """The steps with ``hold=True`` that have used all their attempts."""
        self._has_results = False
        self.running = 0
        self.flushes = 0
        services.grace.runs.setdefault(fence[0], {})[self] = None

    @property
    def is_busy(self) -> bool:
        """True if the run has a step that does more than wait for a child run, a pool, a retry or an operator."""
        return len(self._jobs) > len(self.children) + len(self.queued) + len(self._exhausted) + len(self.delayed)

    @property
    def has_attempts(self) -> bool:
        """True if an attempt may be in flight."""
        return bool(self.running or self._remote)

    @property
    def why_exhausted(self) -> str:
        """Why a step with ``hold=True`` waits for an operator, or ""."""
        job = next(iter(self._exhausted), None)
        return "" if job is None else storable(f"{EXHAUSTED}, so resume or cancel the run: {job.failure}")

    @property
    def only_follows(self) -> bool:
        """True if the run has steps, and all of them wait for other runs or pools, or forward their parts."""
        return 0 < len(self._jobs) == len(self.children) + len(self.queued) + len(self._forwarding)

    @property
    def is_lost(self) -> bool:
        """True if another node may have continued the run, or is about to."""
        shard = self._shard
        return not shard.epoch or shard.draining or shard.tenure != self._fence[1]

    @property
    def only_awaits_outages(self) -> bool:
        """True if the run has steps, and all of them call entities or pools in silent partitions."""
        of_streams = self._services.outages.of_streams
        return bool(self._jobs) and all(of_streams(self._called_by(job)) for job in self._jobs.values())

    def _called_by(self, job: Job) -> list[str]:
        work = job.step.work
        if isinstance(work, Call):
            return [str(each.pid) for each in work.args] if work.handler.kind.is_transaction else [str(work.pid)]
        pooled = self.pooled.get(job)
        return [] if pooled is None or pooled.place.token else [pooled.pool_stream]

    def activity(self) -> Activity | None:
        """Describe the step that matters most to an operator; ``None`` if there is no step."""
        job = next(iter(self._exhausted or self._notable or self._jobs.values()), None)
        if job is None:
            return None
        step, why = job.step, ""
        if self._exhausted:
            why = self.why_exhausted
        elif step.is_needed and step.is_abandoned:
            why = storable(f"{step.key} was abandoned, but keeps running because its compensation needs its result")
        elif step.is_abandoned:
            why = storable(f"{step.key} was abandoned and cancelled, and has not stopped yet")
        elif job in self.pooled:
            why = self.pooled[job].why
        return Activity(storable(step.label), job.attempt, job.error, why, (), job.failed, job.newest_progress)

    # ---------------------------------------------------------------------------------------- called by the coordinator

    def resume(
        self, steps: Iterable[Step[Any]], outcome_count: int, attempts: dict[str, Attempts], dropped: dict[str, bytes]
    ) -> None:
        """Queue the steps that are open after a replay, and restore the counts of their attempts."""
        self._dropped = dropped
        self.surely_new = outcome_count + len(dropped) + _UNSTORED_MAX + UNSAVED_MAX
        after_crash = self._services.seen_alive.pop(self._stream, None) != self._fence[1]
        self._resumed_at = outcome_count if after_crash else -1
        for step in steps:
            if type(step.work) is Wait:
                continue
            job = self._jobs[step] = Job(step)
            self.blocked.append(job)
            job.is_replayed, record = True, attempts.get(job.step.key)
            if not self._add_to_pool(job, record):
                job.resume(record, after_crash=after_crash)
            if job.failed:
                self._notable[job] = None

    def add(self, steps: Iterable[Step[Any]]) -> None:
        """Queue steps that the workflow function has just requested. ``begin`` starts them."""
        for step in steps:
            work = step.work
            if type(work) is Wait:
                continue
            job = self._jobs[step] = Job(step)
            self.blocked.append(job)
            is_local = isinstance(work, FunctionCall) and (work.on is None or not self._add_to_pool(job, None))
            if is_local and step.depends_on <= self._resumed_at:
                job.resume(None, after_crash=True)

    def begin(self, outcome_count: int) -> None:
        """Start the queued steps in order. Stop at the first one that must wait for more progress to be stored."""
        saver, blocked = self._saver, self.blocked
        while blocked:
            job = blocked[0]
            step = job.step
            if not job.is_stopped and (
                outcome_count - saver.stored > _UNSTORED_MAX
                or step.depends_on > saver.stored
                or (step.committed and not saver.commit_is_stored)
            ):
                return
            blocked.popleft()
            self._start(job)

    def abandon(self, step: Step[Any]) -> None:
        """Stop a step that the workflow no longer awaits, unless a compensation or other cleanup needs its outcome."""
        job = self._jobs.get(step)
        if job is None:
            return
        if step.is_needed and job not in self._exhausted:
            self._notable[job] = None
        elif step.is_needed and step.transaction is not None:
            del self._exhausted[job]
            self._give_up(job)
        else:
            self._stop(job)

    def stop_all(self) -> bool:
        """Stop all steps, because the workflow function has ended. Return True if none is still running."""
        for job in list(self._jobs.values()):
            self._stop(job)
        return not self._jobs

    def save_progress(self) -> None:
        """Add the progress of the running step functions to the next save, where that is due."""
        now_s = self._services.loop.time()
        for job in self._jobs.values():
            if job.task is not None and not job.is_interrupted and job.poll_progress(now_s):
                job.is_recorded = self._saver.is_wanted = True
                self._saver.add_attempts(job.record(running=job not in self.pooled))

    def set_paused(self, is_paused: bool) -> None:
        """Stop or continue starting attempts. Those in flight go on, but queued steps leave their pools."""
        self.is_paused = is_paused
        if self.tickets is not None:
            self.tickets.is_paused = is_paused
        if not is_paused:
            self._services.loop.call_soon(self.start_deferred)
        for step in self.pooled.values() if is_paused else ():
            step.stop()

    def renew(self) -> None:
        """Give the steps that hold the run their attempts again, and end the delays of the others."""
        for job in self._notable:
            if job.due_us:
                job.due_us = 0
                self._saver.add_attempts(job.record(running=False))
            if job.timer is not None:
                self._end_delay(job)
        exhausted, self._exhausted = self._exhausted, {}
        for job in reversed(exhausted):
            job.failed, job.interrupted, job.is_exhausted = 0, 0, False
            self._saver.add_attempts(job.record(running=False))
            self.blocked.appendleft(job)
        self._services.loop.call_soon(self.changed)

    def halt(self, *, records_all: bool = False) -> None:
        """Start no further attempt, because the run is held or paused. Attempts that this cuts off are not counted."""
        self._is_halted = True
        for job in self._jobs.values():
            if job.limit is not None or job.is_recorded or (records_all and isinstance(job.step.work, FunctionCall)):
                self._saver.add_attempts(job.record(running=False))

    def close(self, *, cancel: bool) -> None:
        """Forget all steps.

        With ``cancel``, also cancel running step functions, since they may start again elsewhere. Attempts on workers
        continue in any case.
        """
        self._is_halted, self.changed, self.proceed_after = True, _nothing, _nothing
        if self.tickets is not None:
            self.tickets.is_halted, self.tickets.changed = True, _nothing
            self.tickets.by_id.clear()
        self._services.grace.runs[self._fence[0]].pop(self, None)
        if self.running:
            self._services.note_alive(self._stream, self._fence[1])
        jobs, self._jobs = self._jobs, {}
        for job in jobs.values():
            job.is_stopped = True
        for job in jobs.values():
            if job.timer is not None:
                job.timer.cancel()
            if job.task is None:
                self._free_slot(job)
            elif cancel or job in self.pooled:
                job.cancel()
            elif job.current is not None:
                job.current.is_cancelled = True
        for collection in (self.blocked, self._notable, self._forwarding, self._deferred, self.children):
            collection.clear()
        self.pooled = {}

    # -------------------------------------------------------------------------------------------------- called by Grace

    def flush(self) -> None:
        if self._has_results:
            self._has_results = False
            self.flushes += 1
            self._saver.flush(self._flushed)
            self._services.loop.call_soon(self.changed)

    def _flushed(self) -> None:
        self.flushes -= 1

    def interrupt(self) -> list[str]:
        jobs = [job for job in self._jobs.values() if job.slots is not None and not job.is_stopped]
        jobs = [job for job in jobs if job.task is None or job.cancel()]
        for job in jobs:
            job.is_interrupted = True
            if (job.is_recorded and job.limit is None) or job.newest_progress != job.saved_progress:
                self._saver.add_attempts(job.record(running=job.limit is not None))
                self._has_results = True
        self.flush()
        return [f"{self._stream} {job.step.key}" for job in jobs]

    def start_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        for job in deferred:
            self._start(job)
        if deferred:
            self.changed()

    # -------------------------------------------------------------------------------------------------- all attempts

    def _start(self, job: Job) -> None:
        job.timer = None
        work = job.step.work
        if job.is_stopped or self._is_halted or self.why_held:
            return
        if job.limit is not None and job.spent >= job.limit:
            self._give_up(job)
            return
        if job.due_us and wait_until_due(self._services, job, self._end_delay):
            self.delayed[job] = None
            return
        job.attempt, job.is_exhausted = job.spent + 1, False
        if self.is_paused and not (job in self.pooled and self.pooled[job].may_be_entered):
            self._deferred.append(job)
        elif isinstance(work, FunctionCall):
            if job in self.pooled:
                self._follow_on_pool(job)
            elif job.interrupted > 1:
                self._start_suspect(job)
            else:
                self._request_slot(job)
        elif isinstance(work, Call):
            self._call(job, work)
        else:
            # These take no slot, or they could take all slots from the steps that they wait for.
            self.has_followed = True
            if not isinstance(work, ChildWait):
                self._forwarding.add(job)
            elif not work.has_ended and not job.is_replayed:
                self.children[job.step] = str(work.pid)
            self._begin_task(job)

    def _start_again(self, job: Job) -> None:
        self._start(job)
        self.changed()

    def _end_delay(self, job: Job) -> None:
        """Leave the start to the coordinator, which may be passivating the run."""
        assert job.timer is not None
        job.timer.cancel()
        job.timer = None
        self.delayed.pop(job, None)
        self.blocked.appendleft(job)
        self._services.loop.call_soon(self.changed)

    def _failed(self, job: Job, raised: BaseException) -> None:
        self._count_failure(job, failure_of(raised, job.retry))

    def _count_failure(self, job: Job, failure: Failure) -> None:
        """Handle a failed attempt: schedule a retry, give the step up, or hold the run if no retry can help."""
        kind, error, asked_s = failure
        if kind == "held" or (kind == "incurable" and (job.limit is None or job.holds)):
            self._hold(job, f"{job.step.key} has failed with an error that no retry can cure. {error}", error)
            return
        job.failed, job.error = job.failed + 1, error
        job.is_recorded |= job.limit is not None
        self._notable[job] = None
        if kind in ("final", "incurable") or (job.limit is not None and job.spent >= job.limit):
            self._give_up(job, is_final=kind == "final")
            return
        delay_s = plan_retry(self._services, job, asked_s)
        self._channels.ended(job.step.key, again=True)
        if job.is_recorded or job.due_us or job.failed <= _RECORDED_FAILURES or job.failed % _RECORDED_FAILURES == 0:
            self._saver.add_attempts(job.record(running=False))
        if job.is_recorded or job.due_us or job.failed >= _SHOWN_FAILURES:
            self._saver.is_wanted = True
        if job.failed >= _SHOWN_FAILURES:
            _log.warning("workflow.step_retried", run=self._stream, step=job.step.key, tries=job.failed, why=error)
        if job.limit is None and (watch := stall_watch(self._services.loop)) is not None:
            has_timer = cast("DeterministicLoop", job.step.future.get_loop()).next_timer_us is not None
            watch.failed(f"step {job.step.key} of run {self._stream}", job.failed, error, has_deadline=has_timer)
        if job.due_us and wait_until_due(self._services, job, self._end_delay):
            self.delayed[job] = None
        else:
            if job.retry and job.limit is None and job.failed > _RECORDED_FAILURES:
                # The wake-up after a stored delay looked like a crash, after which each attempt is stored.
                job.is_recorded = job.interrupted > 0
            job.timer = self._services.loop.call_later(delay_s, self._start_again, job)

    def _give_up(self, job: Job, *, is_final: bool = False) -> None:
        if job.holds and not is_final and not job.verdict:
            self._exhausted[job] = None
            if not job.is_exhausted:
                job.is_exhausted = self._saver.is_wanted = True
                self._channels.ended(job.step.key, again=True)
                self._saver.add_attempts(job.record(running=False))
            job.attempt = job.spent
            return
        why = f"{job.step.name} has failed with the final error {job.error}" if is_final else job.failure
        _log.warning("workflow.step_failed", run=self._stream, step=job.step.key, why=why)
        self._fail(job, step_failed(why, job.error))

    def _fail(self, job: Job, failure: StepFailed) -> None:
        """End the step with ``failure``. A step with a transaction must first store it there."""
        if job.step.transaction is None:
            self._finish(job, rejection=rejection_as_stored(failure))
            return
        settings, failure.rolled_back = self._services.settings, True
        delay_s = backoff_s(job.failed, settings.retry_first_s, settings.retry_max_s) if job.verdict else 0.0
        job.verdict, job.limit = job.verdict or rejection_as_stored(failure), None
        job.timer = self._services.loop.call_later(delay_s, self._start_again, job)

    def _stop(self, job: Job) -> None:
        if job.is_stopped:
            return
        job.is_stopped = True
        self._exhausted.pop(job, None)
        self.delayed.pop(job, None)
        if job in self.pooled:
            # Even without a task, an attempt may be running: the run's previous owner may have started it.
            self._channels.ended(job.step.key, again=False)
            self.pooled[job].stop()
            self._follow_on_pool(job)
        elif job.task is None:
            self._finish(job, rejection=_ABANDONED)
        else:
            # The outcome follows when the task has ended, so that a compensation does not overtake the attempt.
            self._channels.ended(job.step.key, again=False)
            self.children.pop(job.step, None)
            job.cancel()

    def _finish(self, job: Job, reply: bytes = b"", rejection: bytes = b"") -> None:
        step = job.step
        job.is_stopped = True
        if job.timer is not None:
            job.timer.cancel()
        self._free_slot(job)
        del self._jobs[step]
        if job in self.pooled:
            self.pooled.pop(job).leave(with_outcome=True)
        if self.has_followed:
            self._forwarding.discard(job)
            self.children.pop(step, None)
        self._notable.pop(job, None)
        if self._channels.tails:
            self._channels.ended(step.key, again=False)
        now_us = self._services.clock.wall_us()
        took_us = None
        if job.began_s is not None and rejection is not _ABANDONED:
            took_us = int((self._services.loop.time() - job.began_s) * 1e6)
        self.outcomes.append(
            StepOutcome(
                step.name,
                step.number,
                step.digest,
                now_us,
                reply,
                rejection,
                step.request,
                took_us,
                job.failed,
                step.compensates,
            )
        )

    def _hold(self, job: Job, why: str, error: str) -> None:
        job.error = error
        self._notable = {job: None}
        self._channels.ended(job.step.key, again=True)
        self.why_held = self.why_held or why

    def _key_of(self, step: Step[Any]) -> str:
        """Return the step's idempotency key, which is the same in all its attempts and unique among all runs."""
        scope = self._saver.key_scopes[isinstance(step.work, FunctionCall)]
        if step.key in self._dropped:
            first, asked = self._dropped[step.key], step.digest + (step.request.exact if step.request else b"")
            if first != asked and not step.has_digest(first):
                # After a rewind, a step with other arguments is another step.
                return step_key(self._stream, scope, step.name, step.number, asked)
        return step_key(self._stream, scope, step.name, step.number)

    # ------------------------------------------------------------------------------------------------ calls of entities

    def _call(self, job: Job, asked: Call[Any]) -> None:
        """Send a step's call to its entity, or to the entities of its transaction.

        A command takes effect once, because its reply is stored under the step's key.
        """
        services, step = self._services, job.step
        if self.is_lost or not self._shard.lease_is_valid():
            # Another node may execute the run by now.
            job.timer = services.loop.call_later(services.settings.retry_first_s, self._start_again, job)
            return
        is_command = asked.handler.kind.writes
        key = self._key_of(step) if is_command and not step.is_idempotent else None
        deadline_s = asked.deadline_s or services.settings.call_deadline_s
        call: Call[Any] = Call(services.region, asked.pid, asked.handler, asked.args, key, deadline_s, step.trace)
        if is_command:
            call.fence = self._fence
            if key is not None and (job.failed or self._dropped or step.asked_at < self.surely_new):
                call.attempt = 2
        job.began_s = services.loop.time()
        try:
            answer = services.region.begin(call)
        except ConfigurationError as error:
            # For example, the journal cannot store transactions.
            call.close()
            self._hold(job, f"{step.key} cannot run on this node. {error_text(error)}", error_text(error))
            services.loop.call_soon(self.changed)
        else:
            self._remote += 1
            answer.add_done_callback(partial(self.proceed_after, self._answered, job))

    def _answered(self, job: Job, answer: asyncio.Future[Any]) -> bool:
        """Take the reply to a call. Return True if the run must proceed."""
        error = asyncio.CancelledError() if answer.cancelled() else answer.exception()
        self._remote -= 1
        if job.is_stopped:
            return self.is_paused
        if error is None:
            self._finish(job, job.step.reply.encode(answer.result()))
        elif isinstance(error, IdempotencyKeyReused):
            why = f"Non-determinism: {job.step.key} is called with other arguments than before. {error}"
            self._hold(job, why, error_text(error))
        elif isinstance(error, Rejected):
            self._finish(job, rejection=rejection_as_stored(error))
        else:
            self._failed(job, error)
        return True

    # ------------------------------------------------------------------------------------ functions and waits for runs

    def _start_suspect(self, job: Job) -> None:
        """Start a step that has been interrupted more than once. If it is the cause of the crashes, hold the run
        instead.
        """
        step, most = job.step, self._services.settings.interruptions_max
        if job.limit is None and job.has_crashed_alone and job.interrupted >= most:
            # A retry of the run allows one more attempt.
            job.interrupted = most - 1
            why = (
                f"{KEEPS_INTERRUPTING}: {step.key} was running at each of several crashes or stalls "
                f"(WorkflowSettings.interruptions_max is {most}). It may run out of memory, end the process, block the "
                "event loop or hold the GIL. Fix it, for example with @step(on=Workers(...)), and then retry the run."
            )
            self._hold(job, why, job.error)
            self._services.loop.call_soon(self.changed)
            return
        if job.has_crashed_alone:
            _log.warning("workflow.step_interrupted", run=self._stream, step=step.key, times=job.interrupted)
        job.has_crashed_alone = False
        suspicion = job.interrupted - max(most - _SUSPECT_ROUNDS, 2)
        if suspicion < 0:
            self._request_slot(job)
        else:
            self._services.quarantine.enter(job, suspicion, partial(self._on_standing, job))

    def _on_standing(self, job: Job, standing: Standing) -> None:
        starts, job.standing = job.standing is None, standing
        if starts:
            self._request_slot(job)
        elif job.slots is not None and not (job.is_stopped or job.is_interrupted or self._is_halted):
            self._saver.add_attempts(job.record(running=True))
            self._saver.is_wanted = True
            self._services.loop.call_soon(self.changed)

    def _request_slot(self, job: Job) -> None:
        assert isinstance(job.step.work, FunctionCall)
        slots = self._services.slots[job.step.work.slot]
        slots.request(partial(self._take_slot, job, slots))

    def _take_slot(self, job: Job, slots: Slots) -> bool:
        if job.is_stopped or self._is_halted:
            return False
        if self.is_paused or self._fence[0] in self._services.grace.leaving:
            self._free_slot(job)
            self._deferred.append(job)
            return False
        if not self._shard.lease_is_valid() or (job.is_recorded and self._services.outages.of_shard(self._fence[0])):
            # Another node may have paused or ended the run by now, or the attempt cannot be stored.
            self._free_slot(job)
            job.timer = self._services.loop.call_later(_LEASE_POLL_S, self._start_again, job)
            return False
        job.slots = slots
        self.running += 1
        if job.is_recorded:
            self._saver.add_attempts(job.record(running=True), partial(self._begin_task, job))
            self._services.loop.call_soon(self.changed)
        else:
            self._begin_task(job)
        return True

    def lend_slots(self) -> None:
        """Give back the slots of the steps that wait for their attempt to be stored. They queue again after that."""
        for job in self._jobs.values() if self.running else ():
            if job.task is None and (slots := job.slots) is not None and slots is not _LENT:
                job.slots = _LENT
                slots.give_back()

    def _retake_slot(self, job: Job, slots: Slots) -> bool:
        if job.slots is not _LENT:
            return False
        job.slots = slots
        self._services.loop.call_soon(self._begin_task, job)
        return True

    def _free_slot(self, job: Job) -> None:
        if job.interrupted:
            job.standing = None
            self._services.quarantine.leave(job)
        slots, job.slots = job.slots, None
        if slots is not None:
            self.running -= 1
            slots.give_back()

    def _begin_task(self, job: Job) -> None:
        if job.is_interrupted or self.is_paused:
            job.is_interrupted = False
            self._free_slot(job)
            self._start(job)
        elif job.slots is _LENT:
            assert isinstance(job.step.work, FunctionCall)
            slots = self._services.slots[job.step.work.slot]
            slots.request(partial(self._retake_slot, job, slots))
        elif not job.is_stopped and not self._is_halted:
            job.reply = None
            # A wait for another run takes no slot. Its duration spans coordinators and retries, so it begins only once.
            if job.slots is not None or not (job.is_replayed or job.failed):
                job.began_s = self._services.loop.time()
            job.task = self._services.begin_task(self._attempt(job))
            # A callback sees every end, also a cancellation before the task's first turn.
            job.task.add_done_callback(partial(self.proceed_after, self._attempted, job))

    async def _attempt(self, job: Job) -> None:
        work = job.step.work
        if job.is_stopped or self.is_lost:
            return
        try:
            if isinstance(work, FunctionCall):
                key = partial(self._key_of, job.step)
                seed = self._saver.began_seed
                job.reply = (await run_attempt(self._services, self._stream, self._channels, job, work, key, seed),)
            elif isinstance(work, PartForwarding):
                await self._forward_parts(job, work)
                job.reply = (None,)
            elif isinstance(work, AnswerWait):
                job.reply = (await self._services.ends.answer(work.pid, work.receipt),)
            else:
                assert isinstance(work, ChildWait)
                job.reply = (await self._follow(job, work),)
        except (KeyboardInterrupt, SystemExit, GeneratorExit) as error:
            job.reply = error
            raise
        except BaseException as error:  # noqa: BLE001 - also a CancelledError from inside a library is a failed attempt
            job.reply = error

    async def _forward_parts(self, job: Job, work: PartForwarding) -> None:
        try:
            tail, source = self._channels.tail(work.into), job.step.key
            async for first, parts in self._services.ends.pages(work.pid, 0, work.channel):
                tail.take_back(source, first)
                for part in parts:
                    tail.publish(source, part)
        except TooManyParts as error:
            raise StepFailed(f"the parts of {work.pid} cannot be relayed: {error}") from error

    async def _follow(self, job: Job, work: ChildWait) -> tuple[bytes, bytes]:
        ends = self._services.ends
        if job.step not in self.children:
            # A run may be passivated only if it knows that its child has not ended. Otherwise the end would wake it at
            # once.
            ending = await ends.ask(work.pid)
            if ending is not None:
                return ending
            self.children[job.step] = str(work.pid)
            self._services.loop.call_soon(self.changed)
        return await ends.follow(work.pid, has_ended=False, through_replacement=True)

    def _attempted(self, job: Job, _: asyncio.Task[None]) -> bool:
        """Take the end of an attempt's task. Return True if the run must proceed."""
        reply, job.reply, job.task = job.reply, None, None
        is_interrupted, job.is_interrupted = job.is_interrupted, False
        if job.current is not None:
            job.progress = job.current.progress
            # A thread that the attempt has left behind can stop now.
            job.current.is_cancelled, job.current, self._has_results = True, None, True
        self._free_slot(job)
        if job.step not in self._jobs:
            return False
        self.children.pop(job.step, None)
        if isinstance(reply, (tuple, Rejected)) and not is_interrupted:
            self._store(job, reply)
        elif job.is_stopped:
            self._finish(job, rejection=_ABANDONED)
        elif is_interrupted:
            self._channels.ended(job.step.key, again=True)
            self._start(job)
        elif not self._is_halted and not self.is_lost:
            if isinstance(reply, SystemExit):
                # The step is ending the process. Its attempt stays stored as running, as after any other crash.
                job.timer = self._services.loop.call_later(self._services.settings.retry_max_s, self._start_again, job)
                return False
            self._failed(job, reply if isinstance(reply, BaseException) else asyncio.CancelledError())
        if self._fence[0] in self._services.grace.leaving:
            self.flush()
        return True

    def _store(self, job: Job, reply: tuple[object] | Rejected) -> None:
        step = job.step
        try:
            if isinstance(reply, Rejected):
                stored = b"", encode_checked_rejection(reply)
            else:
                stored = step.reply.store(reply[0], f"the result of {step.name}")[0], b""
        except Exception as error:  # noqa: BLE001 - the user's classes check their values, and may raise anything
            if not job.is_stopped:
                # The step has had its effect. Another attempt would repeat that, and fail in the same way.
                what = "rejection" if isinstance(reply, Rejected) else "result"
                self._hold(job, f"The {what} of {step.key} cannot be stored: {error}", error_text(error))
                return
            stored = b"", _ABANDONED
        self._finish(job, *stored)

    # --------------------------------------------------------------------------------------------------- steps on pools

    def _add_to_pool(self, job: Job, record: Attempts | None) -> bool:
        """Prepare a step to run on workers. Return False if it runs on this node."""
        work, services = job.step.work, self._services
        if not isinstance(work, FunctionCall) or work.on is None or not services.workers.uses_workers(work.on.pool):
            return False
        if self.tickets is None:
            self.has_followed = True
            run = services, self._stream, self._fence, self._saver, self._channels
            self.tickets = RunTickets(*run, self.changed, self.queued, is_paused=self.is_paused)
        job.resume(record, after_crash=False, is_pooled=True)
        self.pooled[job] = PooledStep(self.tickets, job, work, work.on, self._key_of(job.step))
        return True

    def _follow_on_pool(self, job: Job) -> None:
        if job.task is None:
            self._remote += 1
            job.task = self._services.begin_task(self._attempt_on_pool(job, self.pooled[job]))

    async def _attempt_on_pool(self, job: Job, pooled: PooledStep) -> None:
        try:
            end = await pooled.attempt()
        finally:
            # A cancelled task refers to this frame. The cycle would keep each passivated run until a full collection.
            job.task = None
            self._remote -= 1
        if self._is_halted:
            # The worker keeps the attempt's end for the run's next coordinator.
            return
        if job.began_s is not None:
            self._services.step_seconds.observe(self._services.loop.time() - job.began_s)
        if end.kind == "rejected":
            self._finish(job, rejection=end.value)
        elif end.kind == "returned":
            self._returned_on_pool(job, end.value)
        elif job.is_stopped:
            self._finish(job, rejection=_ABANDONED)
        else:
            self._failed_on_pool(job, end)
        if job in self.pooled:
            pooled.renew()
        self.changed()

    def _returned_on_pool(self, job: Job, result: bytes) -> None:
        try:
            job.step.reply.decode(result)
        except Exception as error:  # noqa: BLE001 - the user's classes check their values, and may raise anything
            if job.is_stopped:
                self._finish(job, rejection=_ABANDONED)
            else:
                why = f"A worker's result of {job.step.key} does not match this node's return type: {error}"
                self._hold(job, f"{why}. Deploy the same code to nodes and workers.", error_text(error))
        else:
            self._finish(job, result)

    def _failed_on_pool(self, job: Job, end: AttemptEnd) -> None:
        key, kind, error, settings = job.step.key, end.kind, storable(end.error), self._services.settings
        job.is_alone |= kind in ("shared", "crashed")
        job.interrupted += kind == "crashed" and job.limit is None
        if kind == "unstorable":
            self._hold(job, f"The outcome of {key} cannot be stored: {error}", error)
        elif kind in ("crashed", "lost") and job.limit is None and job.is_used_up(settings.interruptions_max):
            # A retry of the run allows one more attempt.
            job.interrupted = settings.interruptions_max - 1
            why = (
                f"{KEEPS_DYING}: {key} has reached WorkflowSettings.interruptions_max, which is "
                f"{settings.interruptions_max}. Fix the step or its workers, and then retry the run. {error}"
            )
            self._hold(job, why, error)
        elif kind == "lost":
            self._give_up(job)
        elif kind in ("shared", "stopped", "mismatch"):
            self._channels.ended(key, again=True)
            delay_s = 0.0
            if kind == "mismatch":
                job.error, self._notable[job] = error, None
                _log.warning("workflow.step_not_accepted", run=self._stream, step=key, worker=job.avoid, why=error)
                delay_s = backoff_s(job.tickets + 1, settings.retry_first_s, settings.retry_max_s)
            job.timer = self._services.loop.call_later(delay_s, self._start_again, job)
        else:
            self._count_failure(job, failure_on_worker(end, job.retry))


def _nothing(*_: object) -> None:
    pass
