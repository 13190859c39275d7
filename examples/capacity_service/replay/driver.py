"""Sends a stream of commands to a service. Pools run concurrently, and each pool gets its commands in order.

The driver compares each answer with the recomputation, and each pool at the end.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import BinaryIO, NamedTuple

import msgspec

from examples.capacity_service.replay.bookings import Command, Outcome, PoolFigures, Recomputation, requests_of
from examples.capacity_service.replay.client import (
    AvailabilityAnswer,
    PoolAnswer,
    ReleaseAllAnswer,
    ReleaseAnswer,
    ReserveAllAnswer,
    ReserveAnswer,
    Response,
    ServiceClient,
)
from examples.capacity_service.replay.holds import outcome_of_confirmation, wait_for_expiry
from examples.capacity_service.replay.reads import AvailabilityBody, Reads

__all__ = ["DIFFERENCES_KEPT", "Driver", "Figures"]

DIFFERENCES_KEPT = 20
"""The number of differences that are kept as text. All are counted."""

AHEAD_FACTOR = 64
"""The number of requests that may wait for each one in flight. Reading ahead finds pools that are idle."""

POOLS_PER_REQUEST = 200
"""The number of pools in one availability query. So many of the longest ids fit into a request."""

READ_MODEL_MAX_S = 10.0
"""The time that a node's view gets to catch up after the replay."""
AVAILABILITY_RETRY_S = 0.1

_ROUTES = {
    "reserve": ("/rpc/reserve", "reservations"),
    "confirm": ("/rpc/confirm", "confirmations"),
    "expire": ("/rpc/confirm", "confirmations"),
    "release": ("/rpc/release", "releases"),
}
"""The route of each operation, and the name of the list in the body of its ``-all`` route."""


class ReserveBody(msgspec.Struct, frozen=True):
    """The body of ``POST /rpc/reserve``."""

    pool_id: str
    reservation_id: str
    quantity: int = 1
    hold_s: int | msgspec.UnsetType = msgspec.UNSET


class ReleaseBody(msgspec.Struct, frozen=True):
    """The body of ``POST /rpc/release``, and of ``POST /rpc/confirm``."""

    reservation_id: str


class PoolBody(msgspec.Struct, frozen=True):
    """The body of ``POST /rpc/pools``."""

    pool_id: str
    capacity: int


class Line(msgspec.Struct, frozen=True):
    """One line of the report: one command, from when it was sent to its final answer."""

    op: str
    pool_id: str
    booking: int
    reservation_id: str
    start: float
    end: float
    attempts: int
    status: int
    outcome: str
    remaining: int | None
    """``None`` for a confirmation or an expiry, whose answer does not have it."""


class Figures:
    """The counters of a replay. ``done`` counts commands, and the other figures count requests."""

    def __init__(self) -> None:
        self.done = 0
        self.sent = 0
        self.accepted = 0
        self.rejected = 0
        self.not_sent = 0
        self.confirmed = 0
        self.expired = 0
        self.differing = 0
        self.differences: list[str] = []
        self.latencies_s: dict[str, list[float]] = {"reserve": [], "release": []}

    def differs(self, what: str) -> None:
        """Count a difference, and keep its text if it is among the first."""
        self.differing += 1
        if len(self.differences) < DIFFERENCES_KEPT:
            self.differences.append(what)


class _Read(NamedTuple):
    """A decoded answer. ``accepted`` is ``None`` if the answer is neither a success nor an expected rejection."""

    accepted: bool | None
    remaining: int | None
    name: str
    reservation_id: str
    version: int = 0
    """The pool's version, or 0 if the answer has none."""


class Driver:
    """One replay of one stream. If ``atomic``, the commands for all nights of a stay share one request."""

    def __init__(
        self,
        client: ServiceClient,
        stream: Sequence[Command],
        expected: Recomputation,
        *,
        concurrency: int,
        speed: float | None = None,
        report: BinaryIO | None = None,
        pool_name: Callable[[str], str] = str,
        reads: Reads | None = None,
        figures: Figures | None = None,
        atomic: bool = False,
    ) -> None:
        self.figures = figures or Figures()
        self._client = client
        self._stream = stream
        self._expected = expected
        self._concurrency = concurrency
        self._speed = speed
        self._report = report
        self._pool_name = pool_name
        self._reads = reads
        self._atomic = atomic
        self._reservation_ids: dict[tuple[int, str], str] = {}
        self._waiting: dict[str, deque[range]] = {}
        self._ahead = asyncio.Semaphore(concurrency * AHEAD_FACTOR)
        self._ready: asyncio.Queue[range] = asyncio.Queue()

    async def create_pools(self, *, key: str) -> None:
        """Create every pool with its capacity, or set the capacity of those that exist."""

        async def create(pool: str, figures: PoolFigures) -> None:
            body = PoolBody(self._pool_name(pool), figures.capacity)
            answer = await self._client.post("/rpc/pools", body, key=key, pool_id=body.pool_id)
            if not answer.ok:
                raise RuntimeError(f"pool {pool} was not created: {answer.described}")

        await self._each(create, self._expected.pools)

    async def drive(self) -> None:
        """Send all commands, and wait for their final answers. Raises ``GaveUp`` in an exception group."""
        async with asyncio.TaskGroup() as group:
            workers = [group.create_task(self._work()) for _ in range(self._concurrency)]
            await self._feed()
            await self._ready.join()
            for worker in workers:
                worker.cancel()

    async def compare_pools(self) -> None:
        """Read each pool from its owner, and count the pools that differ from the recomputation."""

        async def compare(pool: str, expected: PoolFigures) -> None:
            pool_id = self._pool_name(pool)
            answer = await self._client.get(f"/rpc/pools/{pool_id}", pool_id=pool_id)
            if not answer.ok:
                self.figures.differs(f"pool {pool}: {answer.described}")
                return
            read = msgspec.json.decode(answer.body, type=PoolAnswer)
            found = PoolFigures(read.capacity, read.reserved, read.remaining)
            if found != expected:
                self.figures.differs(f"pool {pool}: the service has {found}, recomputed {expected}")

        await self._each(compare, self._expected.pools)

    async def compare_availability(self, url: str) -> bool:
        """Wait for one node's view to match the recomputation, and count the pools that still differ.

        Return ``False`` if the node is unreachable.
        """
        differing = dict(self._expected.pools)
        until_s = time.perf_counter() + READ_MODEL_MAX_S
        while True:
            shown = await self._shown(url, list(differing))
            if shown is None:
                return False
            differing = {
                pool: expected
                for pool, expected in differing.items()
                if shown.get(self._pool_name(pool)) != (expected.capacity, expected.remaining)
            }
            if not differing or time.perf_counter() > until_s:
                break
            await asyncio.sleep(AVAILABILITY_RETRY_S)
        for pool, expected in differing.items():
            found = shown.get(self._pool_name(pool), "nothing")
            wanted = (expected.capacity, expected.remaining)
            self.figures.differs(f"pool {pool}: availability at {url} shows {found}, recomputed {wanted}")
        return True

    async def _shown(self, url: str, pools: list[str]) -> dict[str, tuple[int, int]] | None:
        """Return each pool's capacity and remaining units, or ``None`` if the node is unreachable."""
        shown: dict[str, tuple[int, int]] = {}
        for first in range(0, len(pools), POOLS_PER_REQUEST):
            ids = [self._pool_name(pool) for pool in pools[first : first + POOLS_PER_REQUEST]]
            answer = await self._client.ask(url, "/rpc/availability", AvailabilityBody(ids))
            if answer is None:
                return None
            if not answer.ok:
                self.figures.differs(f"availability at {url}: {answer.described}")
                continue
            read = msgspec.json.decode(answer.body, type=AvailabilityAnswer)
            shown |= {pool.pool_id: (pool.capacity, pool.remaining) for pool in read.pools}
        return shown

    async def _each(self, act: Callable[[str, PoolFigures], Awaitable[None]], pools: Mapping[str, PoolFigures]) -> None:
        remaining = iter(pools.items())

        async def work(items: Iterable[tuple[str, PoolFigures]]) -> None:
            for pool, figures in items:
                await act(pool, figures)

        async with asyncio.TaskGroup() as group:
            for _ in range(self._concurrency):
                group.create_task(work(remaining))

    async def _feed(self) -> None:
        """Queue the requests in the stream's order. A request is ready when it is the first in each of its pools."""
        started_s = time.perf_counter()
        for request in requests_of(self._stream, atomic=self._atomic):
            if self._speed is not None:
                due_s = started_s + (self._stream[request.start].at_us - self._stream[0].at_us) / 1e6 / self._speed
                await asyncio.sleep(max(0.0, due_s - time.perf_counter()))
            await self._ahead.acquire()
            for index in request:
                self._waiting.setdefault(self._stream[index].pool, deque()).append(request)
            self._offer(request)

    def _offer(self, request: range) -> None:
        if all(self._waiting[self._stream[index].pool][0] is request for index in request):
            self._ready.put_nowait(request)

    async def _work(self) -> None:
        while True:
            request = await self._ready.get()
            commands = self._stream[request.start : request.stop]
            await self._execute(commands, self._expected.outcomes[request.start : request.stop])
            self.figures.done += len(commands)
            self._ahead.release()
            for command in commands:
                waiting = self._waiting[command.pool]
                waiting.popleft()
                if waiting:
                    self._offer(waiting[0])
                else:
                    del self._waiting[command.pool]
            self._ready.task_done()

    async def _execute(self, commands: Sequence[Command], expected: Sequence[Outcome]) -> None:
        """Send the commands of one request, and compare their outcomes with the expected ones."""
        first = commands[0]
        places = [(command.booking, command.pool) for command in commands]
        full_ids = [""] * len(commands)
        bodies: Sequence[ReserveBody | ReleaseBody]
        if first.op == "reserve":
            hold_s = first.hold_s or msgspec.UNSET
            bodies = [ReserveBody(self._pool_name(each.pool), f"b{each.booking}", hold_s=hold_s) for each in commands]
        elif all(place in self._reservation_ids for place in places):
            full_ids = [self._reservation_ids[place] for place in places]
            if first.op != "confirm":  # This is the booking's last step.
                for place in places:
                    del self._reservation_ids[place]
            bodies = [ReleaseBody(full_id) for full_id in full_ids]
        else:
            self.figures.not_sent += 1
            if expected[0].accepted is not None:
                self.figures.differs(f"{first}: nothing is held, recomputed {expected[0]}")
            return
        if first.op == "expire":
            for command, full_id in zip(commands, full_ids, strict=True):
                await wait_for_expiry(self._client, full_id, self._pool_name(command.pool))
        answer = await self._post(first, bodies)
        if first.op in ("confirm", "expire"):
            reads = self._check_confirmation(first, answer, full_ids)
        else:
            reads = _read(first.op, answer, full_ids, atomic=self._atomic)
            self._compare(commands, answer, reads, expected)
        self._count(first.op, answer, reads[0])
        for command, place, read in zip(commands, places, reads, strict=True):
            if first.op == "reserve" and read.accepted:
                self._reservation_ids[place] = read.reservation_id
            self._write_line(command, answer, read)
            if self._reads is not None and read.version and read.remaining is not None:
                self._reads.note(self._pool_name(command.pool), read.version, read.remaining)
        if self._reads is not None:
            await self._reads.ask()

    async def _post(self, first: Command, bodies: Sequence[ReserveBody | ReleaseBody]) -> Response:
        route, member = _ROUTES[first.op]
        if self._atomic:
            return await self._client.post(f"{route}-all", {member: bodies}, key=first.key)
        return await self._client.post(route, bodies[0], key=first.key, pool_id=self._pool_name(first.pool))

    def _check_confirmation(self, first: Command, answer: Response, full_ids: Sequence[str]) -> list[_Read]:
        """Check that a confirmation has succeeded or, after the expiry, that it was rejected."""
        outcome = outcome_of_confirmation(answer, full_ids, atomic=self._atomic)
        if first.op == "confirm" and outcome == "confirmed":
            self.figures.confirmed += 1
        elif first.op == "expire" and outcome == "reservation-expired":
            self.figures.expired += 1
        else:
            self.figures.differs(f"{first}: the confirmation got {answer.described}")
        return [_Read(answer.ok, None, outcome, full_id) for full_id in full_ids]

    def _count(self, op: str, answer: Response, read: _Read) -> None:
        figures = self.figures
        figures.sent += 1
        figures.accepted += read.accepted is True
        figures.rejected += read.accepted is False
        figures.latencies_s.setdefault(op, []).append(answer.ended_s - answer.started_s)

    def _compare(
        self, commands: Sequence[Command], answer: Response, reads: Sequence[_Read], expected: Sequence[Outcome]
    ) -> None:
        compared = list(zip(commands, reads, expected, strict=True))
        if self._atomic and expected[0].accepted is False:
            # A rejection describes one pool, which must be the stay's first full night.
            compared = [each for each in compared if each[2].remaining == 0][:1]
            full = compared[0][0]
            if answer.problem.pool_id != self._pool_name(full.pool):
                self.figures.differs(f"{full}: {answer.described}, recomputed a rejection by this pool")
                return
        for command, read, outcome in compared:
            if (read.accepted, read.remaining) != outcome:
                self.figures.differs(f"{command}: {answer.described}, recomputed {outcome}")

    def _write_line(self, command: Command, answer: Response, read: _Read) -> None:
        if self._report is not None:
            line = Line(
                op=command.op,
                pool_id=self._pool_name(command.pool),
                booking=command.booking,
                reservation_id=read.reservation_id,
                start=answer.started_s,
                end=answer.ended_s,
                attempts=answer.attempts,
                status=answer.status,
                outcome=read.name,
                remaining=read.remaining,
            )
            self._report.write(msgspec.json.encode(line) + b"\n")


def _read(op: str, answer: Response, full_ids: Sequence[str], *, atomic: bool) -> list[_Read]:
    """Return one item for each command of the request. All commands of a rejected request share its problem."""
    if not answer.ok:
        problem = answer.problem
        refused = op == "reserve" and problem.name == "insufficient-capacity"
        return [_Read(False if refused else None, problem.remaining, problem.name, full_id) for full_id in full_ids]
    decode, body = msgspec.json.decode, answer.body
    try:
        if op == "reserve":
            granted = decode(body, type=ReserveAllAnswer).reservations if atomic else [decode(body, type=ReserveAnswer)]
            return [
                _Read(True, each.remaining, "reserved", each.reservation_id, each.version)
                for each, _ in zip(granted, full_ids, strict=True)
            ]
        freed = decode(body, type=ReleaseAllAnswer).releases if atomic else [decode(body, type=ReleaseAnswer)]
        return [
            _Read(True if each.released == 1 else None, each.remaining, "released", full_id, each.version)
            for each, full_id in zip(freed, full_ids, strict=True)
        ]
    except (msgspec.DecodeError, ValueError) as error:
        return [_Read(None, 0, f"undecodable: {error}", full_id) for full_id in full_ids]
