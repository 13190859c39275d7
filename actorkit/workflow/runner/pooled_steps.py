"""The run's side of a step on a pool: gets a place for each attempt, and follows the attempt on its worker.

All of this state is lost with the run's coordinator. The next one derives the same ticket from the stored history, and
finds the attempt by asking the pool. ``actorkit.workers`` explains the protocol.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Final

import msgspec

from actorkit._util.backoff import backoff_s
from actorkit.errors import CallError, JournalError
from actorkit.serialization.encoding import check_size
from actorkit.workflow.attempt.pools import (
    POOL_TYPE,
    UNREACHABLE_LEASES,
    Attach,
    AttemptEnd,
    Place,
    RejectedChannel,
    Report,
    StepCall,
    slot_wanted,
)
from actorkit.workflow.attempt.work import FunctionCall, Pooled
from actorkit.workflow.model.texts import error_text, storable
from actorkit.workflow.output import ChannelBusy, Channels, TooManyParts
from actorkit.workflow.per_node.services import RunServices
from actorkit.workflow.runner.claims import prepare_claim
from actorkit.workflow.runner.open_step import Job
from actorkit.workflow.runner.progress_saver import ProgressSaver

ASK_AGAIN_S: Final = 15.0
"""How often a step in memory repeats its request, if it is attached to a worker or has no ticket yet."""
_RETRY_FIRST_S, _RETRY_MAX_S = 0.05, 1.0
_RETRIES_IN_TURN: Final = 3
"""So many retries keep the step's turn. Later ones go to the end of the queue, or they could starve all other steps."""
_ABSENT: Final = Place("absent")
_STOPPED: Final = AttemptEnd("stopped")


@dataclass(slots=True)
class RunTickets:
    """The pooled steps of one run, and what they share."""

    services: RunServices
    stream: str
    fence: tuple[int, int]
    saver: ProgressSaver
    channels: Channels
    changed: Callable[[], None]
    queued: dict[PooledStep, None]
    """The steps that only wait for a slot, and so do not keep the run in memory."""
    by_id: dict[int, PooledStep] = field(default_factory=dict[int, "PooledStep"])
    is_halted: bool = False
    is_paused: bool = False

    @property
    def may_act(self) -> bool:
        """True if the run's coordinator is active, and no other node can own the run."""
        shard = self.services.region.shards[self.fence[0]]
        return not self.is_halted and bool(shard.epoch) and shard.tenure == self.fence[1] and shard.lease_is_valid()


class PooledStep:
    """The attempts of one step on a pool. Implements ``Follower``."""

    def __init__(self, run: RunTickets, job: Job, work: FunctionCall, on: Pooled, key: str) -> None:
        self._run = run
        self._links = run.services.workers
        self._job = job
        self._timeout_s = work.timeout_s
        self._on = on
        self._key = key
        self._id = self._register()
        self._is_stored = True
        """False until the history leads to this ticket. The run's next owner would not find an earlier start."""
        self.may_be_entered = job.is_replayed
        """True if the run's previous coordinator may have entered the current ticket."""
        self._locked_out = ""
        """Why the journal cannot use pools yet."""
        self.place = _ABSENT
        self.why = ""
        """The obstacle that the run's status shows, if any."""
        self._news: Place | None = None
        self._woken: asyncio.Future[None] | None = None
        self._must_ask = self._must_attach = True
        self._is_unknown = False
        self._parts = 0
        self._rejected: dict[str, RejectedChannel] = {}
        self._end: AttemptEnd | None = None

    def _register(self) -> int:
        # With the digest, changed code never takes the result of an attempt that had other arguments.
        named = f"{self._key}\n{self._on.pool}\n{self._run.saver.rewinds}\n{self._job.tickets}\n".encode()
        id = int.from_bytes(blake2b(named + self._job.step.digest, digest_size=8).digest()) >> 1
        self._run.by_id[id] = self
        return id

    @property
    def ticket(self) -> tuple[str, int] | None:
        """The pool and the id of the current ticket, or ``None`` if the pool cannot have it."""
        return None if self._locked_out else (self._on.pool, self._id)

    @property
    def wanted(self) -> str:
        """The entry of ``RunStatus.waiting_for`` while the step is queued."""
        wanted = slot_wanted(self._on.pool, self._job.step.name)
        if self.place.kind == "absent":
            wanted += f" ({self._locked_out or 'the queue is full, so the step enters it later'})"
        return storable(wanted)

    # --------------------------------------------------------------------------------------- called by the dispatcher

    async def attempt(self) -> AttemptEnd:
        """Follow one attempt to its end. Cancelling this only detaches from it; ``Job.is_stopped`` stops it."""
        job = self._job
        try:
            arguments = self._on.arguments()
            check_size(f"the input of {job.step.name}", arguments)
        except TypeError as error:
            return AttemptEnd("incurable", error=error_text(error))
        self._must_ask = True
        try:
            while not self._is_stored:
                if job.is_stopped or self._run.is_paused:
                    return _STOPPED
                await self._wait(None)
            while self._end is None:
                place, self._news = self._news or await self._ask(), None
                if self._end is not None:
                    break
                if self._move(place):
                    return AttemptEnd("lost", error=f"{place.lost} of its workers died or became unreachable")
                if place.token:
                    await self._follow(arguments)
                elif job.is_stopped or self._run.is_paused:
                    return _STOPPED
                else:
                    await self._wait_in_queue()
            return self._checked(self._end)
        finally:
            self._detach()
            self.place, self._news, self.why = _ABSENT, None, ""

    def renew(self) -> None:
        """Return the ticket of an ended attempt in the commit that counts the attempt, and prepare the next ticket."""
        job = self._job
        self.leave(with_outcome=False)
        job.tickets += 1
        job.turn = job.turn if job.failed <= _RETRIES_IN_TURN else 0
        self._id, self._is_stored, self.may_be_entered = self._register(), False, False
        self._run.saver.add_attempts(job.record(running=False), self._stored)

    def _stored(self) -> None:
        self._is_stored = True
        self._wake()

    def leave(self, *, with_outcome: bool) -> None:
        """Return the ticket with the next save, or with the save of the step's outcome."""
        del self._run.by_id[self._id]
        if (ticket := self.ticket) is not None:
            self._run.saver.return_ticket(ticket, self._job.step.key if with_outcome else "")

    def stop(self) -> None:
        """Act on ``Job.is_stopped`` or ``RunTickets.is_paused``."""
        self._must_attach = True
        self.notify(None)

    def notify(self, place: Place | None) -> None:
        """Take the pool's news about the ticket. ``None`` means that the step has to ask for them."""
        if place is not None and place.token == self.place.token:
            return
        # News can be late. That does no harm to a queued step, but a running one must not leave its worker for them.
        self._news = place if self in self._run.queued else None
        self._must_ask = self._news is None
        self._run.queued.pop(self, None)
        self._wake()

    # -------------------------------------------------------------------------------------------------------- the pool

    @property
    def pool_stream(self) -> str:
        return f"{POOL_TYPE}/{self._on.pool}"

    async def _ask(self) -> Place:
        job, on = self._job, self._on
        self._must_ask = False
        if job.is_stopped:
            return await self._call("find", self._id)
        request = self._run.stream, job.step.name, on.key, on.priority, job.turn, job.interrupted, job.avoid
        return await self._call("enter", self._id, *request)

    async def _call(self, name: str, *arguments: object) -> Place:
        """Call the pool until it answers, or until the run's coordinator is closed."""
        run, links, failures = self._run, self._links, 0
        while self._end is None:
            try:
                async with links.admission.of_stream(self.pool_stream):
                    self._locked_out = await links.enable()
                    if self._locked_out:
                        return _ABSENT
                    if run.may_act:
                        place: Place = await links.call(self._on.pool, name, *arguments, fence=run.fence)
                        self.why = ""
                        return place
            except (CallError, JournalError) as error:
                self.why = storable(f"Pool {self._on.pool} does not answer: {error}")
            failures += 1
            await asyncio.sleep(backoff_s(failures, _RETRY_FIRST_S, _RETRY_MAX_S))
        return self.place

    def _move(self, place: Place) -> bool:
        """Adopt the pool's answer. Return True if the step has lost too many workers to start again."""
        run, job = self._run, self._job
        if place.token != self.place.token:
            if self.place.token:
                run.channels.ended(job.step.key, again=True)
                self._save()
            self._detach()
            if place.token:
                self._links.followers[place.token] = self
                job.began_s = self._links.loop.time() - place.age_us / 1e6
        self.place, job.turn = place, place.turn or job.turn
        if place.lost <= job.interrupted or job.is_stopped:
            return False
        job.interrupted = place.lost
        if job.is_used_up(run.services.settings.interruptions_max):
            return True
        job.attempt = job.spent + 1
        self._save()
        return False

    def _save(self) -> None:
        self._run.saver.add_attempts(self._job.record(running=False))
        self._run.saver.is_wanted = True

    async def _wait_in_queue(self) -> None:
        if not self._must_ask:
            self._run.queued[self] = None
            self._links.loop.call_soon(self._run.changed)
            try:
                await self._wait(ASK_AGAIN_S if self.place.kind == "absent" else None)
            finally:
                self._run.queued.pop(self, None)

    # ------------------------------------------------------------------------------------------------------ the worker

    async def _follow(self, arguments: bytes) -> None:
        """Stay attached to the worker until the attempt ends, or there is a reason to ask the pool again."""
        links, place, failures, unreached_s = self._links, self.place, 0, 0.0
        while self._end is None:
            if self._must_attach and self._run.may_act:
                self._must_attach = not links.send(place.address, self._attach(arguments))
            if self._must_ask:
                return
            if links.is_connected(place.address) and not self._must_attach:
                failures, unreached_s, self.why = 0, 0.0, ""
                # The worker may have answered while the step was asking the pool.
                if not self._is_unknown and not await self._wait(ASK_AGAIN_S):
                    self._must_attach = True
                    return
            else:
                failures += 1
                pause_s = backoff_s(failures, _RETRY_FIRST_S, _RETRY_MAX_S)
                if not await self._wait(pause_s) and self._run.may_act and not links.is_connected(place.address):
                    unreached_s, self._must_attach = unreached_s + pause_s, True
                    self.why = storable(f"Worker {place.worker} cannot be reached at {place.address}.")
                if unreached_s >= UNREACHABLE_LEASES * links.cluster.settings.lease_s:
                    await self._call("lose", self._id, place.token)
                    return
            if self._is_unknown:
                # The placement has ended, or the worker has yet to hear of it.
                self._is_unknown, self._must_attach = False, True
                await self._wait(_RETRY_MAX_S / 4)
                return

    def _attach(self, arguments: bytes) -> Attach:
        job, step, place, call = self._job, self._job.step, self.place, None
        if not job.is_stopped:
            what = self._run.stream, step.name, arguments, step.digest, self._key, job.attempt
            trace = msgspec.msgpack.encode(step.trace)
            claim = prepare_claim(self._run.services, job, self._run.saver.began_seed)
            call = StepCall(*what, trace, job.progress, self._timeout_s, job.is_alone, step.reason, claim)
        rejected = tuple(self._rejected.values())
        return Attach(place.worker, place.token, place.round, call, self._parts, rejected, self._run.is_paused)

    def _detach(self) -> None:
        if self._links.followers.get(self.place.token) is self:
            del self._links.followers[self.place.token]
        self._must_attach, self._is_unknown, self._parts, self._rejected, self._end = True, False, 0, {}, None

    def connection_changed(self, address: str) -> None:
        if address == self.place.address and (not self._must_attach or self._links.is_connected(address)):
            self._must_attach = True
            self._wake()

    def reported(self, report: Report) -> None:
        if not report.is_known:
            self._is_unknown = True
            self._wake()
        elif report.first <= self._parts and self._end is None:
            # A report that has crossed an ``Attach`` is followed by one that repeats its parts.
            for channel, part in report.parts[self._parts - report.first :]:
                self._parts += 1
                self._publish(channel, part)
            self._job.progress = report.progress or self._job.progress
            if report.end is not None:
                self._end = report.end
                self._job.avoid = self.place.worker
                self._wake()

    def _publish(self, channel: str, part: bytes) -> None:
        if not self._job.is_stopped and channel not in self._rejected:
            try:
                self._run.channels.tail(channel).publish(self._job.step.key, part)
            except (ChannelBusy, TooManyParts) as error:
                self._rejected[channel] = RejectedChannel(channel, str(error), isinstance(error, ChannelBusy))
                self._must_attach = True
                self._wake()

    def _checked(self, end: AttemptEnd) -> AttemptEnd:
        """Fail an attempt that has returned before it learned that its parts were rejected."""
        for channel, rejected in self._rejected.items():
            if end.kind == "returned" and channel not in end.raised_in:
                error = (ChannelBusy if rejected.is_busy else TooManyParts)(rejected.message)
                return AttemptEnd("failed" if rejected.is_busy else "incurable", error=error_text(error))
        return end

    # --------------------------------------------------------------------------------------------------------- waiting

    async def _wait(self, timeout_s: float | None) -> bool:
        """Wait for ``_wake``. Return False after the timeout."""
        self._woken = self._links.loop.create_future()
        try:
            async with asyncio.timeout(timeout_s):
                await self._woken
        except TimeoutError:
            return False
        return True

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
