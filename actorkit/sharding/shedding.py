"""Load shedding: a busy node lets new work wait, and an overloaded one refuses it before it costs much.

Only new work waits: the application's calls, and the requests of an HTTP server. Everything else runs at once, and so
goes first: calls in progress, later hops of transactions, messages, workflows, heartbeats, hand-offs and health checks.

A node becomes *busy* after a long turn of its event loop, or when most of its calls are slow. It stays so until nothing
has had to wait for half a second. ``pace.py`` and ``in_flight.py`` decide how much work starts meanwhile, and
``_util/backlog.py`` which is refused. A node that is not busy looks only at a sample of its calls.

Three kinds of work wait apart. The more has been spent on a kind already, the sooner it starts:

- Calls from other nodes count against their senders' limits. Under this node's limit too, two nodes could deadlock.
- This node's own calls often belong to a request that it has admitted.
- Requests are the cheapest to refuse.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from math import ceil, inf
from typing import Any, Final

import structlog

from actorkit._util.backlog import CALM_S, DEADLINE_SETTING, HOPELESS_SHARE, Backlog
from actorkit._util.sockets import unread_s
from actorkit._util.strain import Strain
from actorkit.errors import OutcomeUnknown, Overloaded, Unavailable
from actorkit.persistence.calls import Call
from actorkit.sharding.in_flight import InFlight, Round
from actorkit.sharding.pace import SLOT_MIN_S, Pace

_log = structlog.get_logger("actorkit.sharding")

_STRIDE_MAX: Final = 64
_SAMPLE_S: Final = 0.02
"""A node that is not busy looks at a call about this often, but skips no more calls than a stride."""
_FIRST_QUOTA: Final = 16
_WATCH_S: Final = 0.05
_LONG_TURN_S: Final = 0.1
_BUSY_S: Final = 0.5
_LATE_S: Final = 0.003
"""A timer that is later than this has waited for other work. An idle loop may round it up by a millisecond."""
_AVERAGED_S: Final = 0.5
_CALLS_PER_REQUEST: Final = 4
_SOCKET_WAIT_S: Final = 0.05
"""A shorter wait in a socket is not worth the system call that measures it."""
_LOG_INTERVAL_S: Final = 60.0


class LoadShedder:
    """Paces the new calls and requests of one node."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        name: str,
        start: Callable[[Call[Any]], None],
        waiting_max: int,
        strain: Strain,
    ) -> None:
        """``start`` routes a call that has waited. ``waiting_max`` limits each kind of work that waits."""
        self._loop = loop
        self._name = name
        self._start = start
        self._waiting_max = waiting_max
        self._stride = _FIRST_QUOTA
        self._sampled_s = loop.time()
        self.countdown: int = self._stride
        """Subtract 1 for each new call. If it is then not positive, pass the call to ``holds_back``."""
        self._remote_calls: Backlog[Call[Any]] = Backlog(start=self._start_call, refuse=self._refuse_call)
        self._own_calls: Backlog[Call[Any]] = Backlog(start=self._start_call, refuse=self._refuse_call)
        self._requests: Backlog[asyncio.Future[bool]] = Backlog(start=_start_request, refuse=_refuse_request)
        self._strain = strain
        self._refused_transaction_s = -inf
        self._in_flight = InFlight(strain.note_calls)
        self._limited: list[Backlog[Any]] = []
        """The backlogs for which the limit on calls in flight is tighter than the present slot's quota."""
        self._pace: Pace | None = None
        """``None`` unless the node is busy."""
        self._timer: asyncio.TimerHandle | None = None
        self._context = Context()
        self._ticked_s = 0.0
        self._has_had_work = False
        self._busy_until_s = 0.0
        self._caught_up_s = -inf
        """The last time at which a request had not waited in its socket."""
        self._logged_s = -inf
        self._is_closed = False
        self.busy_share = 0.0
        """The share of the recent time in which timers were late. It is measured only while work arrives."""
        self.refused_calls = 0
        self.refused_requests = 0

    @property
    def waiting_calls(self) -> int:
        return len(self._remote_calls) + len(self._own_calls)

    @property
    def waiting_requests(self) -> int:
        return len(self._requests)

    def close(self) -> None:
        """Refuse the requests that wait. The calls that wait must have ended."""
        self._is_closed = True
        self._cancel_timer()
        self._pace = None
        self._remote_calls.take_all()
        self._own_calls.take_all()
        for request in self._requests.take_all():
            _refuse_request(request)

    # --------------------------------------------------------------------------------------------------------- calls

    def holds_back(self, call: Call[Any]) -> bool:
        """Return True if a new call must wait or is refused, and False if it may start now."""
        if not self._is_busy():
            self._sample(call)
            return False
        backlog = self._own_calls if call.remote is None else self._remote_calls
        if backlog.take_room():
            self._follow(call, 1)
            return False
        if len(backlog) >= self._waiting_max:
            if not backlog.is_one_burst:
                self.refused_calls += 1
                call.fail(self._overloaded("calls", len(backlog), setting="ShardingSettings.calls_max"))
                return True
            # A node that is not busy would have taken the whole burst.
            backlog.start_oldest()
        call.context = copy_context()
        arrived_s = call.begun_s + call.age_s
        backlog.add(call, since_s=arrived_s, within_s=call.deadline - arrived_s)
        return True

    def _sample(self, call: Call[Any]) -> None:
        self._follow(call, self._stride)
        now_s = self._loop.time()
        if now_s - self._sampled_s > _SAMPLE_S:
            self._stride = max(self._stride // 2, 1)
        else:
            self._stride = min(self._stride * 2, _STRIDE_MAX)
        self._sampled_s = now_s
        self.countdown = self._stride

    def _start_call(self, call: Call[Any]) -> bool:
        if call.progress != "queued":
            return False
        self._follow(call, 1)
        assert call.context is not None
        call.context.run(self._start, call)
        return True

    def _refuse_call(self, call: Call[Any]) -> None:
        if call.attempt > 1:
            # An earlier attempt may have run, so a refusal would leave the outcome unknown.
            self._start_call(call)
        elif call.progress == "queued":
            self.refused_calls += 1
            call.fail(self._overloaded("calls", self.waiting_calls + 1))

    def refuse_transaction(self, call: Call[Any], waiting: int) -> None:
        """End a transaction that ``Admission`` has refused."""
        self._refused_transaction_s = self._loop.time()
        self.refused_calls += 1
        call.fail(self._overloaded("transactions", waiting))

    def _follow(self, call: Call[Any], weight: int) -> None:
        """Count one of this node's own calls as in flight, until it ends. It stands for ``weight`` calls."""
        if call.remote is None:
            now_s = self._loop.time()
            its_round = self._in_flight.started(now_s, weight)
            ended = partial(self._call_ended, call, weight, its_round, now_s)
            call.future.add_done_callback(ended, context=self._context)

    def _call_ended(self, call: Call[Any], weight: int, its_round: Round | None, started_s: float, _: object) -> None:
        now_s = self._loop.time()
        if call.handler.kind.is_transaction and now_s < self._refused_transaction_s + CALM_S:
            # Their own queues limit them. If those waits lowered this limit too, the node would run too few calls.
            self._in_flight.unanswered(weight, its_round, was_refused=False)
            return
        if call.error_class in (Overloaded, Unavailable, OutcomeUnknown) or call.future.cancelled():
            self._in_flight.unanswered(weight, its_round, was_refused=call.error_class is Overloaded)
            return
        within_s = call.deadline - call.begun_s
        self._in_flight.ended(now_s, weight, its_round, took_s=now_s - started_s, within_s=within_s)

    # ------------------------------------------------------------------------------------------------------ requests

    async def admit(self, deadline_s: float, transport: asyncio.BaseTransport | None, weight: int = 1) -> float:
        """Implement ``ActorSystem.admit``."""
        waited_s = 0.0
        now_s = self._loop.time()
        if transport is not None:
            if now_s > self._caught_up_s + _SOCKET_WAIT_S:
                waited_s = unread_s(transport)
            if waited_s <= _SOCKET_WAIT_S:
                waited_s = 0.0
                self._caught_up_s = now_s
        is_admitted = waited_s <= HOPELESS_SHARE * deadline_s
        if is_admitted and self._is_busy() and not self._requests.take_room(weight):
            is_admitted = await self._wait_for_slot(now_s - waited_s, deadline_s, weight)
            waited_s += self._loop.time() - now_s
        if self._is_closed:
            raise Unavailable(self._name, "its node is stopping")
        if not is_admitted:
            self.refused_requests += weight
            raise self._overloaded("requests", len(self._requests) + weight)
        if waited_s > _SOCKET_WAIT_S and transport is not None and transport.is_closing():
            raise Unavailable(self._name, "its client has closed the connection")
        return max(deadline_s - waited_s, (1 - HOPELESS_SHARE) * deadline_s)

    async def _wait_for_slot(self, since_s: float, deadline_s: float, weight: int) -> bool:
        if len(self._requests) >= self._waiting_max:
            return False
        is_admitted: asyncio.Future[bool] = self._loop.create_future()
        self._requests.add(is_admitted, since_s=since_s, within_s=deadline_s, weight=weight)
        return await is_admitted

    def _overloaded(self, kind: str, waiting: int, setting: str = DEADLINE_SETTING) -> Overloaded:
        now_s = self._loop.time()
        if now_s >= self._logged_s + _LOG_INTERVAL_S:
            self._logged_s = now_s
            hint = "Work arrives faster than this node finishes it. Add nodes, or find out what makes calls slow."
            _log.warning("node.overloaded", refuses=kind, waiting=waiting, hint=hint)
        return Overloaded(f"the backlog of new {kind} on node {self._name}", limit=waiting, setting=setting)

    # --------------------------------------------------------------------------------------------------------- slots

    def _is_busy(self) -> bool:
        """Return whether the node is busy. If it is not, watch the loop's turns for as long as work arrives."""
        self._has_had_work = True
        if self._timer is None:
            self._watch()
        # A late timer would run only after everything that has arrived during the long turn.
        if self._pace is None and not self._is_closed and (self._is_timer_late() or self._in_flight.is_full):
            self._become_busy()
        return self._pace is not None

    def _watch(self) -> None:
        self._has_had_work = False
        if not self._is_closed:
            self._call_later(_WATCH_S, self._check_timer)

    def _is_timer_late(self) -> bool:
        return self._loop.time() - self._ticked_s >= _WATCH_S + _LONG_TURN_S

    def _measure_lateness(self, delay_s: float) -> None:
        lasted_s = self._loop.time() - self._ticked_s
        is_late = lasted_s > delay_s + _LATE_S
        self.busy_share += (is_late - self.busy_share) * min(lasted_s / _AVERAGED_S, 1)

    def _check_timer(self) -> None:
        self._timer = None
        self._measure_lateness(_WATCH_S)
        if self._is_timer_late():
            self._become_busy()
        elif self._has_had_work:
            self._watch()

    def _become_busy(self) -> None:
        self._cancel_timer()
        self.countdown = 0
        self._pace = Pace(_FIRST_QUOTA)
        self._busy_until_s = self._loop.time() + _BUSY_S
        self._begin_slot(self._pace, lasted_s=0.0)

    def _end_slot(self) -> None:
        self._timer = None
        assert self._pace is not None
        self._measure_lateness(SLOT_MIN_S)
        now_s = self._loop.time()
        lasted_s = now_s - self._ticked_s
        is_overloaded = self._own_calls.is_overloaded or self._requests.is_overloaded
        if self.waiting_calls or self._requests:
            # Load shedding keeps the admitted calls quick, so their time alone would hide an overload.
            backlogs = (self._remote_calls, self._own_calls, self._requests)
            self._strain.note_backlog(max(each.wait_s for each in backlogs))
        self._in_flight.is_overloaded = is_overloaded
        self._in_flight.other_work_s = self._pace.other_work_s
        if self.waiting_calls or self._requests or is_overloaded or lasted_s >= _LONG_TURN_S:
            self._busy_until_s = now_s + _BUSY_S
        if now_s >= self._busy_until_s:
            self._pace = None
            self._in_flight.other_work_s = 0.0
            self._watch()
            return
        lacks_quota = self._remote_calls.lacks_quota
        for backlog in (self._own_calls, self._requests):
            if backlog.lacks_quota and backlog in self._limited:
                self._in_flight.note_waiting()
            elif backlog.lacks_quota:
                lacks_quota = True
        self._pace.slot_ended(lasted_s, was_used_up=lacks_quota)
        self._begin_slot(self._pace, lasted_s)

    def _begin_slot(self, pace: Pace, lasted_s: float) -> None:
        # The timer comes first, because a handler may raise `SystemExit`, and the process may survive that.
        self._call_later(SLOT_MIN_S, self._end_slot)
        self._remote_calls.begin_slot(self._ticked_s, lasted_s=lasted_s, quota=round(pace.quota))
        self._limited.clear()
        room = self._in_flight.room(self._ticked_s)
        self._begin_limited_slot(self._own_calls, lasted_s, quota=round(pace.quota), room=room)
        room = self._in_flight.room_for_requests(self._ticked_s)
        self._begin_limited_slot(self._requests, lasted_s, quota=ceil(pace.quota / _CALLS_PER_REQUEST), room=room)

    def _begin_limited_slot(self, backlog: Backlog[Any], lasted_s: float, *, quota: int, room: float) -> None:
        if room <= quota:
            quota = ceil(room)
            self._limited.append(backlog)
        backlog.begin_slot(self._ticked_s, lasted_s=lasted_s, quota=quota)

    def _call_later(self, delay_s: float, tick: Callable[[], None]) -> None:
        self._ticked_s = self._loop.time()
        # Not in the present caller's context, because the tick serves other callers too.
        self._timer = self._loop.call_later(delay_s, tick, context=self._context)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _start_request(is_admitted: asyncio.Future[bool]) -> bool:
    if is_admitted.cancelled():
        return False
    is_admitted.set_result(True)
    return True


def _refuse_request(is_admitted: asyncio.Future[bool]) -> None:
    if not is_admitted.cancelled():
        is_admitted.set_result(False)
