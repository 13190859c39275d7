"""The requests of ``sale``, and the record of their answers."""

import asyncio
import gzip
import re
import time
from array import array
from collections.abc import Coroutine, Iterator
from datetime import timedelta
from itertools import count
from random import Random
from typing import Any

import msgspec

from actorkit._base.ids import shard_of
from bench.http.sale_client import BROKEN, REFUSED, Answer, Backend, Balancer, get, post
from bench.http.sale_pools import FIRST_NIGHT, HOT, NIGHTS, PROBE_POOLS, SHARDS, Ledger, Write, for_each
from examples.capacity_service.http.requests import ITEMS_MAX
from examples.capacity_service.replay.bookings import command_stream, parse_bookings
from examples.capacity_service.replay.command import BOOKINGS_FILE

PROBES_MAX_PER_S = 10
STALE_S = 2.0
"""The age above which the alert for views fires."""
PROBE_MAX_S = 60.0
IN_FLIGHT_MAX = 8_000
FAILURES_KEPT = 200
CLIENTS = 64
"""The requests in flight when the load is closed-loop."""
NOT_EXECUTED = (REFUSED, 409, 429, 503)
KINDS = ("hot", "booking", "read", "probe")
DROPPED = 3
"""In place of a status: the request was due while ``IN_FLIGHT_MAX`` others were in flight."""
STATUS_NAMES = {REFUSED: "refused", BROKEN: "broken", DROPPED: "dropped"}

_DAYS = [(FIRST_NIGHT + timedelta(days=day)).isoformat() for day in range(NIGHTS + 7)]
_TOKEN = re.compile(rb"X-Consistency-Token: \S+\r\n")
_AGE = re.compile(rb'"oldest_source_ms":(\d+)')


class Series:
    """Columns of numbers, which cost the garbage collector nothing."""

    def __init__(self, *names: str) -> None:
        self._columns = {name: array("d") for name in names}

    def add(self, *row: float) -> None:
        for column, value in zip(self._columns.values(), row, strict=True):
            column.append(value)

    def since(self, began_s: float) -> list[dict[str, float]]:
        """Return the rows whose first column is at least ``began_s``."""
        rows = zip(*self._columns.values(), strict=True)
        return [dict(zip(self._columns, row, strict=True)) for row in rows if row[0] >= began_s]

    def columns(self) -> dict[str, list[float]]:
        return {name: [round(value, 4) for value in column] for name, column in self._columns.items()}


class Load:
    """Of ten calls, three reserve in the hot pool, five replay bookings, and two ask for availability."""

    def __init__(self, balancer: Balancer, pools: int) -> None:
        self.ledger = Ledger(pools)
        self.requests = Series("due_s", "ended_s", "kind", "status")
        self.ages = Series("at_s", "age_s")
        self.probes = Series("sent_s", "acknowledged_s", "shown_s", "shard")
        self.lateness = Series("at_s", "late_s")
        self.failures: list[str] = []
        """The first failed writes other than refusals, for a diagnosis."""
        self.rate = 0.0
        """The requests per second of ``open_loop``. It may be changed at any time."""
        self.unhealthy_s = 0.0
        """When a request last failed, or reported a stale view."""
        self._balancer = balancer
        self._pools = pools
        self._ids = list(self.ledger.reserved)
        self._hotels = -(-pools // NIGHTS)
        self._random = Random(0)
        self._held: set[str] = set()
        self._numbers = count()
        self._probe_numbers = count()
        self._tasks: set[asyncio.Task[None]] = set()
        self._errors: list[str] = []
        with gzip.open(BOOKINGS_FILE, "rt") as lines:
            self._stays = {each.number: each for each in parse_bookings(lines) if 1 <= each.nights <= ITEMS_MAX}
        self._commands = command_stream(self._stays.values())
        self._bookings = self._replayed()
        self._began_s = time.monotonic()

    def now_s(self) -> float:
        return time.monotonic() - self._began_s

    async def closed_loop(self, seconds: float) -> float:
        """Return the successful requests per second with ``CLIENTS`` in flight, beside the probes."""
        began_s = self.now_s()
        succeeded = 0

        async def client() -> None:
            nonlocal succeeded
            while self.now_s() < began_s + seconds:
                status = await self._call(self.now_s())
                succeeded += status in (200, 409)

        async def prober() -> None:
            while self.now_s() < began_s + seconds:
                self._start(self._probe())
                await asyncio.sleep(1 / PROBES_MAX_PER_S)

        await asyncio.gather(prober(), *(client() for _ in range(CLIENTS)))
        return succeeded / (self.now_s() - began_s)

    async def open_loop(self) -> None:
        """Start requests and probes on schedule, whatever is in flight, until cancelled."""
        due_s = self.now_s()
        probe_due_s = due_s
        while True:
            now_s = self.now_s()
            if due_s <= now_s:
                self.lateness.add(now_s, now_s - due_s)
            while due_s <= now_s:
                if len(self._tasks) < IN_FLIGHT_MAX:
                    self._start(self._call(due_s))
                else:
                    self.requests.add(due_s, now_s, KINDS.index("booking"), DROPPED)
                due_s += 1 / self.rate
            if probe_due_s <= now_s and len(self._tasks) < IN_FLIGHT_MAX:
                self._start(self._probe())
                probe_due_s += max(1 / PROBES_MAX_PER_S, 20 / self.rate)
            await asyncio.sleep(0.005)

    async def drain(self) -> None:
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def finish(self) -> list[str]:
        """Await the requests in flight, look up each write whose outcome is unknown, and return the problems."""
        await self.drain()
        problems: list[str] = []
        if self._errors:
            problems.append(f"{len(self._errors):,} calls went wrong. The first: {self._errors[0]}")

        async def look_up(write: Write) -> None:
            done: list[bool] = []
            for pool in write.pools:
                answer = await self._insist(get(f"/rpc/reservations/{pool}~{write.reservation}"), (200, 404))
                is_held = b'"status":"held"' in answer.body
                done.append(is_held != write.is_release)
            if all(done):
                self.ledger.enter(write)
            elif any(done):
                problems.append(f"{write} took effect in only some of its pools")

        await for_each(self.ledger.unknown, look_up, CLIENTS)
        return problems

    async def view_of(self, backend: Backend) -> dict[str, tuple[int, int]]:
        """The remaining units and the version of each pool in one node's view."""
        shown: dict[str, tuple[int, int]] = {}
        for region in ("other", *(f"h{hotel}" for hotel in range(self._hotels))):
            answer = await backend.send(post("/rpc/availability", {"region": region, "limit": 10_000}))
            if answer.status == 500:
                raise RuntimeError(f"Availability was answered with 500: {answer.body!r}")
            if answer.status == 200:
                pools = msgspec.json.decode(answer.body)["pools"]
                shown |= {pool["pool_id"]: (pool["remaining"], pool["version"]) for pool in pools}
        return shown

    async def _insist(self, request: bytes, expected: tuple[int, ...]) -> Answer:
        """Send a request that is safe to repeat and is not part of the load."""
        for _ in range(20):
            answer = await self._balancer.send(request)
            if answer.status not in (REFUSED, BROKEN, 429, 503, 504):
                break
            await asyncio.sleep(0.5)
        if answer.status not in expected:
            raise RuntimeError(f"{request!r} was answered with {answer.status}: {answer.body!r}")
        return answer

    def _start(self, call: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.create_task(call)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._errors.append(repr(error))

    def _replayed(self) -> Iterator[Write]:
        """The bookings and cancellations in their order, again and again, spread over the hotels."""
        for lap in count():
            for command in self._commands:
                stay = self._stays[command.booking]
                reservation = f"b{lap}-{stay.number}"
                is_release = command.op == "release"
                if is_release and reservation not in self._held:
                    continue
                self._held.discard(reservation)
                first = hash((lap, stay.number)) % self._hotels * NIGHTS + (stay.arrival - FIRST_NIGHT.date()).days
                pools = [self._ids[(first + night) % self._pools] for night in range(stay.nights)]
                yield Write(pools, reservation, is_release)

    async def _call(self, due_s: float) -> int:
        number = next(self._numbers)
        kind = ("hot", "booking", "read", "booking", "hot", "booking", "read", "booking", "hot", "booking")[number % 10]
        if kind == "hot":
            answer = await self._write(Write([HOT], f"r{number}"))
        elif kind == "read":
            answer = await self._read(by_label=number % 10 == 2)
        else:
            write = next(self._bookings)
            answer = await self._write(write)
            if answer.status == 200 and not write.is_release:
                self._held.add(write.reservation)
        self.requests.add(due_s, self.now_s(), KINDS.index(kind), answer.status)
        if answer.status not in (200, 409):
            self.unhealthy_s = self.now_s()
        return answer.status

    async def _write(self, write: Write) -> Answer:
        """Send a write once, and enter its outcome in the ledger."""
        pool_id = write.pools[0] if len(write.pools) == 1 else ""
        answer = await self._balancer.send(write.request(), pool_id)
        if answer.status == 409 and b"insufficient-capacity" not in answer.body:
            raise RuntimeError(f"{write} was rejected, although its id is new: {answer.body!r}")
        if answer.status not in (200, 409, 429) and len(self.failures) < FAILURES_KEPT:
            self.failures.append(f"{self.now_s():.1f} s, {len(write.pools)} pools: {answer.body.decode()}")
        if answer.status == 200:
            self.ledger.enter(write)
        elif answer.status not in NOT_EXECUTED:
            self.ledger.unknown.append(write)
        return answer

    async def _read(self, *, by_label: bool) -> Answer:
        """Ask for a week at one hotel."""
        hotel, night = divmod(self._random.randrange(self._pools), NIGHTS)
        body: dict[str, Any] = {"ends_after": _DAYS[night], "starts_before": _DAYS[night + 7], "min_remaining": 1}
        if by_label:
            body["labels"] = {"hotel": f"h{hotel}"}
        else:
            body["region"] = f"h{hotel}"
        answer = await self._balancer.send(post("/rpc/availability", body))
        age = _AGE.search(answer.body[-60:])
        if age is not None:
            age_s = int(age[1]) / 1000
            self.ages.add(self.now_s(), age_s)
            if age_s > STALE_S:
                self.unhealthy_s = self.now_s()
        return answer

    async def _probe(self) -> None:
        """Write, and then wait with the write's token at every ready node."""
        number = next(self._probe_numbers)
        pool = PROBE_POOLS[number % len(PROBE_POOLS)]
        sent_s = self.now_s()
        answer = await self._write(Write([pool], f"p{number}"))
        acknowledged_s = self.now_s()
        self.requests.add(sent_s, acknowledged_s, KINDS.index("probe"), answer.status)
        token = _TOKEN.search(answer.head)
        if answer.status != 200 or token is None:
            return
        request = post("/rpc/availability", {"pool_ids": [pool]}, token[0])
        version = msgspec.json.decode(answer.body)["version"]

        async def shown_s(backend: Backend) -> float | None:
            """``None``: the node has left the balancer, so no reader sees its view."""
            while backend.is_ready:
                asked_s = self.now_s()
                if asked_s > acknowledged_s + PROBE_MAX_S:
                    return asked_s
                read = await backend.send(request)
                if read.status == 200:
                    if [each["version"] >= version for each in msgspec.json.decode(read.body)["pools"]] != [True]:
                        raise RuntimeError(f"The token of {pool} at version {version} was answered with {read.body!r}")
                    return self.now_s()
                if read.status == 500:
                    self.requests.add(asked_s, self.now_s(), KINDS.index("probe"), 500)
                await asyncio.sleep(0.02)
            return None

        times_s = [each for each in await asyncio.gather(*map(shown_s, self._balancer.ready())) if each is not None]
        if times_s:
            self.probes.add(sent_s, acknowledged_s, max(times_s), shard_of(f"pool/{pool}", SHARDS))
