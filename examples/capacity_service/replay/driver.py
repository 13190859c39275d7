"""Drives a stream of commands into a service: each pool's in order, the pools side by side, so many in flight.

Every answer is compared with the recomputation on the way, and every pool in the end.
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
from examples.capacity_service.replay.reads import AvailabilityBody, Reads

__all__ = ["DIFFERENCES_KEPT", "Driver", "Figures"]

DIFFERENCES_KEPT = 20
"""How many differences are kept as text; all are counted."""

AHEAD_FACTOR = 64
"""How many commands may wait for their pools, for each one in flight: enough to find pools that are free."""

POOLS_PER_REQUEST = 200
"""How many pools are asked for at once: their ids fit into a request, whatever they are."""

READ_MODEL_MAX_S = 10.0
"""How long a node may take to show what others have written; it promises a fraction of that."""
AVAILABILITY_RETRY_S = 0.1


class ReserveBody(msgspec.Struct, frozen=True):
    """The body of ``POST /rpc/reserve``."""

    pool_id: str
    reservation_id: str
    quantity: int = 1


class ReleaseBody(msgspec.Struct, frozen=True):
    """The body of ``POST /rpc/release``."""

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
    remaining: int


class Figures:
    """What is counted on the way. ``done`` counts commands, and the other figures count requests."""

    def __init__(self) -> None:
        self.done = 0
        self.sent = 0
        self.accepted = 0
        self.rejected = 0
        self.not_sent = 0
        self.differing = 0
        self.differences: list[str] = []
        self.latencies_s: dict[str, list[float]] = {"reserve": [], "release": []}

    def differs(self, what: str) -> None:
        """Counts a difference and keeps the first ones."""
        self.differing += 1
        if len(self.differences) < DIFFERENCES_KEPT:
            self.differences.append(what)


class _Read(NamedTuple):
    """An answer, understood. ``accepted`` is ``None`` for one that nobody expects."""

    accepted: bool | None
    remaining: int
    name: str
    reservation_id: str
    version: int = 0
    """Of the pool; 0 where the answer has none."""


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
        """Creates every pool with its capacity, or sets the capacity of those that exist."""

        async def create(pool: str, figures: PoolFigures) -> None:
            body = PoolBody(self._pool_name(pool), figures.capacity)
            answer = await self._client.post("/rpc/pools", body, key=key, pool_id=body.pool_id)
            if not answer.ok:
                raise RuntimeError(f"pool {pool} was not created: {_described(answer)}")

        await self._each(create, self._expected.pools)

    async def drive(self) -> None:
        """Sends all commands; returns once each has its final answer. Raises ``GaveUp`` in an exception group."""
        async with asyncio.TaskGroup() as group:
            workers = [group.create_task(self._work()) for _ in range(self._concurrency)]
            await self._feed()
            await self._ready.join()
            for worker in workers:
                worker.cancel()

    async def compare_pools(self) -> None:
        """Asks for every pool, strongly consistent, and counts those that are not as recomputed."""

        async def compare(pool: str, expected: PoolFigures) -> None:
            pool_id = self._pool_name(pool)
            answer = await self._client.get(f"/rpc/pools/{pool_id}", pool_id=pool_id)
            if not answer.ok:
                self.figures.differs(f"pool {pool}: {_described(answer)}")
                return
            read = msgspec.json.decode(answer.body, type=PoolAnswer)
            found = PoolFigures(read.capacity, read.reserved, read.remaining)
            if found != expected:
                self.figures.differs(f"pool {pool}: the service has {found}, recomputed {expected}")

        await self._each(compare, self._expected.pools)

    async def compare_availability(self, url: str) -> bool:
        """Asks one node's read model for every pool, until it shows what was recomputed, or has had time enough; counts
        the pools that it then shows otherwise. ``False``: the node cannot be reached."""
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
        """Capacity and what remains, by pool."""
        shown: dict[str, tuple[int, int]] = {}
        for first in range(0, len(pools), POOLS_PER_REQUEST):
            ids = [self._pool_name(pool) for pool in pools[first : first + POOLS_PER_REQUEST]]
            answer = await self._client.ask(url, "/rpc/availability", AvailabilityBody(ids))
            if answer is None:
                return None
            if not answer.ok:
                self.figures.differs(f"availability at {url}: {_described(answer)}")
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
        """Hands out the requests in the stream's order; one is ready when it is the first in each of its pools."""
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
        """Sends the commands of one request and compares their outcomes with what they should be."""
        first = commands[0]
        places = [(command.booking, command.pool) for command in commands]
        full_ids = [""] * len(commands)
        bodies: Sequence[ReserveBody | ReleaseBody]
        if first.op == "reserve":
            bodies = [ReserveBody(self._pool_name(command.pool), f"b{command.booking}") for command in commands]
        elif all(place in self._reservation_ids for place in places):
            # Taken out: memory holds only what is still held.
            full_ids = [self._reservation_ids.pop(place) for place in places]
            bodies = [ReleaseBody(full_id) for full_id in full_ids]
        else:
            self.figures.not_sent += 1
            if expected[0].accepted is not None:
                self.figures.differs(f"{first}: nothing is held, recomputed {expected[0]}")
            return
        if self._atomic:
            member = "reservations" if first.op == "reserve" else "releases"
            answer = await self._client.post(f"/rpc/{first.op}-all", {member: bodies}, key=first.key)
        else:
            pool_id = self._pool_name(first.pool)
            answer = await self._client.post(f"/rpc/{first.op}", bodies[0], key=first.key, pool_id=pool_id)
        reads = _read(first.op, answer, full_ids, atomic=self._atomic)
        self._count(first.op, answer, reads[0])
        self._compare(commands, answer, reads, expected)
        for command, place, read in zip(commands, places, reads, strict=True):
            if first.op == "reserve" and read.accepted:
                self._reservation_ids[place] = read.reservation_id
            self._write_line(command, answer, read)
            if self._reads is not None and read.version:
                self._reads.note(self._pool_name(command.pool), read.version, read.remaining)
        if self._reads is not None:
            await self._reads.ask()

    def _count(self, op: str, answer: Response, read: _Read) -> None:
        figures = self.figures
        figures.sent += 1
        figures.accepted += read.accepted is True
        figures.rejected += read.accepted is False
        figures.latencies_s[op].append(answer.ended_s - answer.started_s)

    def _compare(
        self, commands: Sequence[Command], answer: Response, reads: Sequence[_Read], expected: Sequence[Outcome]
    ) -> None:
        compared = list(zip(commands, reads, expected, strict=True))
        if self._atomic and expected[0].accepted is False:
            # A rejection describes one pool, which must be the stay's first full night.
            compared = [each for each in compared if each[2].remaining == 0][:1]
            full = compared[0][0]
            if answer.problem.pool_id != self._pool_name(full.pool):
                self.figures.differs(f"{full}: {_described(answer)}, recomputed a rejection by this pool")
                return
        for command, read, outcome in compared:
            if (read.accepted, read.remaining) != outcome:
                self.figures.differs(f"{command}: {_described(answer)}, recomputed {outcome}")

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


def _described(answer: Response) -> str:
    return f"{answer.status} {answer.body[:200].decode(errors='replace')}"
