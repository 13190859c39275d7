"""Sends a stream of commands to a service, many at once, so that stays race for the same nights of a hotel.

A command waits only for the previous step of its own booking. The driver collects the answers, ``history`` checks them,
and the driver then compares each pool and each node's view with the result.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import BinaryIO, NamedTuple

import msgspec

from examples.capacity_service.domain import SLOTS_TAKEN_MAX
from examples.capacity_service.replay.bookings import ABANDONED_HOLD_S, WHOLE_POOL, Command, Item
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
from examples.capacity_service.replay.history import Entry, Histories, Kind, PoolFigures
from examples.capacity_service.replay.holds import is_confirmed, wait_for_expiry
from examples.capacity_service.replay.reads import AvailabilityBody, Reads

DIFFERENCES_KEPT = 20
"""The number of differences that are kept as text. All are counted."""

EXPIRING_FACTOR = 4
"""The number of abandoned holds that may wait for their expiry, for each command in flight."""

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


class ReserveBody(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of ``POST /rpc/reserve``."""

    pool_id: str
    reservation_id: str
    slots: tuple[str, ...] | None = None
    hold_s: int | None = None


class ReleaseBody(msgspec.Struct, frozen=True):
    """The body of ``POST /rpc/release``, and of ``POST /rpc/confirm``."""

    reservation_id: str


class Line(msgspec.Struct, frozen=True):
    """One line of the report: one command in one pool, from when it was sent to its final answer."""

    op: str
    pool_id: str
    slots: tuple[str, ...] | None
    booking: int
    reservation_id: str
    start: float
    end: float
    attempts: int
    status: int
    outcome: str
    remaining: int | None
    """``None``, like ``version``, if the answer does not have it."""
    version: int | None


class Figures:
    """The counters of a replay."""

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
    """An answer's part about one pool."""

    outcome: str
    """The report's word for it, such as ``reserved``, or the name of a problem."""
    reservation_id: str = ""
    entry: Entry | None = None


class _WrongAnswer(Exception):
    """No order of the commands explains this answer."""


class Driver:
    """One replay of one stream. If ``atomic``, each night is a pool, and each command is a transaction."""

    def __init__(
        self,
        client: ServiceClient,
        stream: Sequence[Command],
        histories: Histories,
        *,
        concurrency: int,
        speed: float | None = None,
        report: BinaryIO | None = None,
        reads: Reads | None = None,
        figures: Figures | None = None,
        atomic: bool = False,
    ) -> None:
        self.figures = figures or Figures()
        self._client = client
        self._stream = stream
        self._histories = histories
        self._concurrency = concurrency
        self._speed = speed
        self._report = report
        self._reads = reads
        self._atomic = atomic
        self._reservation_ids: dict[int, list[str]] = {}
        """The reservations of each booking that holds its rooms."""
        self._last_steps: dict[int, asyncio.Task[None]] = {}
        """The latest step of each booking, until it has its answer."""
        self._newest: dict[str, int] = {}
        """The newest answered version of each new pool. A used pool repeats the answers of an earlier replay."""
        self._expected: dict[str, PoolFigures] = {}

    async def create_pools(self, *, key: str) -> None:
        """Create every pool with its capacities, or set the capacities of those that exist."""

        async def create(pool: str) -> None:
            slots = self._histories.capacities[pool]
            body: dict[str, object] = {"pool_id": pool, "slots": slots}
            if self._atomic:
                body = {"pool_id": pool, "capacity": slots[WHOLE_POOL]}
            answer = await self._client.post("/rpc/pools", body, key=key, pool_id=pool)
            if not answer.ok:
                raise RuntimeError(f"pool {pool} was not created: {answer.described}")
            if msgspec.json.decode(answer.body, type=PoolAnswer).version == 1:
                self._newest[pool] = 1

        await self._for_each_pool(create)

    async def drive(self) -> None:
        """Send all commands, and wait for their final answers. Raises ``GaveUp`` in an exception group."""
        in_flight = asyncio.Semaphore(self._concurrency)
        expiring = asyncio.Semaphore(self._concurrency * EXPIRING_FACTOR)
        started_s = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for command in self._stream:
                if self._speed is not None:
                    due_s = started_s + (command.at_us - self._stream[0].at_us) / 1e6 / self._speed
                    await asyncio.sleep(max(0.0, due_s - time.perf_counter()))
                room = in_flight
                if command.op == "expire":
                    room = expiring
                await room.acquire()
                previous = self._last_steps.get(command.booking)
                self._last_steps[command.booking] = group.create_task(self._step(command, previous, room))

    async def compare_pools(self) -> None:
        """Check all answers, and then compare each pool at its owner with what they add up to."""
        self._expected = self._histories.check(self.figures.differs)

        async def compare(pool: str) -> None:
            answer = await self._client.get(f"/rpc/pools/{pool}", pool_id=pool)
            difference = answer.described
            if answer.ok:
                found = msgspec.json.decode(answer.body, type=PoolAnswer)
                difference = _difference(found, self._expected[pool], list(self._expected[pool].slots))
            if difference:
                self.figures.differs(f"pool {pool}: its look-up has {difference}")

        await self._for_each_pool(compare)

    async def compare_availability(self, url: str) -> bool:
        """After ``compare_pools``, wait for one node's view to match, and count the pools that still differ.

        Return ``False`` if the node is unreachable.
        """
        until_s = time.perf_counter() + READ_MODEL_MAX_S
        unreachable = asyncio.Event()

        async def compare(pool: str) -> None:
            difference = await self._difference_in_view(url, pool)
            while difference and time.perf_counter() < until_s:
                await asyncio.sleep(AVAILABILITY_RETRY_S)
                difference = await self._difference_in_view(url, pool)
            if difference is None:
                unreachable.set()
            elif difference:
                self.figures.differs(f"pool {pool}: availability at {url} shows {difference}")

        await self._for_each_pool(compare)
        return not unreachable.is_set()

    async def _difference_in_view(self, url: str, pool: str) -> str | None:
        """Return what a node shows wrongly of a pool, or ``None`` if the node is unreachable."""
        slots = tuple(self._histories.capacities[pool])
        for first in range(0, len(slots), SLOTS_TAKEN_MAX):
            asked = slots[first : first + SLOTS_TAKEN_MAX]
            answer = await self._client.ask(url, "/rpc/availability", AvailabilityBody([pool], _named(asked)))
            if answer is None:
                return None
            if not answer.ok:
                return answer.described
            shown = msgspec.json.decode(answer.body, type=AvailabilityAnswer).pools
            if not shown:
                return "nothing"
            difference = _difference(shown[0], self._expected[pool], asked)
            if difference:
                return difference
        return ""

    async def _for_each_pool(self, act: Callable[[str], Awaitable[None]]) -> None:
        pools = iter(self._histories.capacities)

        async def work() -> None:
            for pool in pools:
                await act(pool)

        async with asyncio.TaskGroup() as group:
            for _ in range(self._concurrency):
                group.create_task(work())

    async def _step(self, command: Command, previous: asyncio.Task[None] | None, room: asyncio.Semaphore) -> None:
        if previous is not None:
            await previous
        if command.op == "reserve" or command.booking in self._reservation_ids:
            await self._execute(command)
        else:
            self.figures.not_sent += 1
        self.figures.done += 1
        if self._last_steps[command.booking] is asyncio.current_task():
            del self._last_steps[command.booking]
        room.release()

    async def _execute(self, command: Command) -> None:
        """Send one command, and add its answer to the histories of its pools."""
        items = command.items(atomic=self._atomic)
        if command.op == "expire":
            await self._await_expiry(command, items)
        known = [self._newest.get(item.pool, 0) for item in items]
        answer = await self._post(command, items)
        self._count(command.op, answer)
        try:
            reads = self._read(command, items, answer)
        except (_WrongAnswer, msgspec.DecodeError, ValueError) as error:
            self.figures.differs(f"{command.key} at {command.hotel} got {answer.described}: {error}")
            reads = [_Read(answer.problem.name or "wrong answer")] * len(items)
        for item, read, version in zip(items, reads, known, strict=True):
            if read.entry is not None:
                self._record(item.pool, read.entry, version)
            self._write_line(command, item, answer, read)
        if self._reads is not None:
            await self._reads.ask()

    async def _post(self, command: Command, items: Sequence[Item]) -> Response:
        bodies: Sequence[ReserveBody | ReleaseBody]
        if command.op == "reserve":
            part = f"b{command.booking}"
            bodies = [ReserveBody(item.pool, part, _named(item.slots), command.hold_s) for item in items]
        else:
            bodies = [ReleaseBody(full_id) for full_id in self._reservation_ids[command.booking]]
        route, member = _ROUTES[command.op]
        if self._atomic:
            return await self._client.post(f"{route}-all", {member: bodies}, key=command.key)
        return await self._client.post(route, bodies[0], key=command.key, pool_id=command.hotel)

    def _read(self, command: Command, items: Sequence[Item], answer: Response) -> list[_Read]:
        """Return one part for each item. Raises ``_WrongAnswer``, or the error of a malformed answer."""
        match command.op:
            case "reserve" if answer.ok:
                return self._read_grant(command, items, answer)
            case "reserve":
                return self._read_rejection(command, items, answer)
            case "release":
                return self._read_release(command, items, answer)
            case "confirm":
                return self._read_confirmation(command, items, answer)
            case "expire":
                return self._read_late_confirmation(command, answer)

    def _read_grant(self, command: Command, items: Sequence[Item], answer: Response) -> list[_Read]:
        if self._atomic:
            grants = msgspec.json.decode(answer.body, type=ReserveAllAnswer).reservations
        else:
            grants = [msgspec.json.decode(answer.body, type=ReserveAnswer)]
        kind = Kind.RESERVED
        if command.hold_s == ABANDONED_HOLD_S:
            kind = Kind.ABANDONED
        reads: list[_Read] = []
        for item, grant in zip(items, grants, strict=True):
            if (grant.slots or None) != _named(item.slots):
                raise _WrongAnswer("the stay has other nights")
            entry = Entry(grant.version, kind, grant.remaining, item.slots, command.booking)
            reads.append(_Read("reserved", grant.reservation_id, entry))
        self._reservation_ids[command.booking] = [grant.reservation_id for grant in grants]
        return reads

    def _read_rejection(self, command: Command, items: Sequence[Item], answer: Response) -> list[_Read]:
        problem = answer.problem
        if problem.name != "insufficient-capacity":
            raise _WrongAnswer("only a full night may reject a stay")
        full_pool = problem.pool_id or command.hotel
        reads = [_Read(problem.name)] * len(items)
        for index, item in enumerate(items):
            if item.pool == full_pool and problem.slot in item.slots:
                entry = Entry(problem.version, Kind.REJECTED, problem.remaining, (problem.slot,), command.booking)
                reads[index] = _Read(problem.name, entry=entry)
                return reads
        raise _WrongAnswer("that is no night of the stay")

    def _read_release(self, command: Command, items: Sequence[Item], answer: Response) -> list[_Read]:
        full_ids = self._reservation_ids.pop(command.booking)
        if not answer.ok:
            raise _WrongAnswer("the stay was granted")
        if self._atomic:
            releases = msgspec.json.decode(answer.body, type=ReleaseAllAnswer).releases
        else:
            releases = [msgspec.json.decode(answer.body, type=ReleaseAnswer)]
        reads: list[_Read] = []
        for item, full_id, release in zip(items, full_ids, releases, strict=True):
            if release.released != 1:
                raise _WrongAnswer("the stay has one room")
            entry = Entry(release.version, Kind.RELEASED, release.remaining, item.slots, command.booking)
            reads.append(_Read("released", full_id, entry))
        return reads

    def _read_confirmation(self, command: Command, items: Sequence[Item], answer: Response) -> list[_Read]:
        full_ids = self._reservation_ids[command.booking]
        if not is_confirmed(answer, full_ids, atomic=self._atomic):
            raise _WrongAnswer("the hold was paid in time")
        self.figures.confirmed += 1
        for item in items:
            self._histories.add_confirmation(item.pool)
        return [_Read("confirmed", full_id) for full_id in full_ids]

    def _read_late_confirmation(self, command: Command, answer: Response) -> list[_Read]:
        full_ids = self._reservation_ids.pop(command.booking)
        if answer.ok or answer.problem.name != "reservation-expired":
            raise _WrongAnswer("the hold has expired")
        self.figures.expired += 1
        return [_Read(answer.problem.name, full_id) for full_id in full_ids]

    async def _await_expiry(self, command: Command, items: Sequence[Item]) -> None:
        for item, full_id in zip(items, self._reservation_ids[command.booking], strict=True):
            version = await wait_for_expiry(self._client, full_id, item.pool)
            self._histories.add(item.pool, Entry(version, Kind.EXPIRED, 0, item.slots, command.booking))

    def _record(self, pool: str, entry: Entry, known_version: int) -> None:
        """``known_version`` had been answered before the command was sent, so the command cannot precede it."""
        self._histories.add(pool, entry)
        if entry.version < known_version:
            self.figures.differs(f"pool {pool}: {entry}, but it was sent after version {known_version} was answered")
        if pool in self._newest:
            self._newest[pool] = max(self._newest[pool], entry.version)
        if self._reads is not None:
            self._reads.note(pool, entry.version)

    def _count(self, op: str, answer: Response) -> None:
        figures = self.figures
        figures.sent += 1
        if answer.ok:
            figures.accepted += 1
        else:
            figures.rejected += 1
        figures.latencies_s.setdefault(op, []).append(answer.ended_s - answer.started_s)

    def _write_line(self, command: Command, item: Item, answer: Response, read: _Read) -> None:
        if self._report is None:
            return
        remaining = version = None
        if read.entry is not None:
            remaining = read.entry.remaining
            version = read.entry.version
        line = Line(
            op=command.op,
            pool_id=item.pool,
            slots=_named(item.slots),
            booking=command.booking,
            reservation_id=read.reservation_id,
            start=answer.started_s,
            end=answer.ended_s,
            attempts=answer.attempts,
            status=answer.status,
            outcome=read.outcome,
            remaining=remaining,
            version=version,
        )
        self._report.write(msgspec.json.encode(line) + b"\n")


def _named(slots: tuple[str, ...]) -> tuple[str, ...] | None:
    """Return the slots as a request names them."""
    if slots == (WHOLE_POOL,):
        return None
    return slots


def _difference(found: PoolAnswer, expected: PoolFigures, slots: Sequence[str]) -> str:
    """Describe the first difference in the version or in these slots. Return an empty text if there is none."""
    figures = {slot: (each.capacity, each.remaining) for slot, each in found.slots.items()}
    figures[WHOLE_POOL] = (found.capacity, found.remaining)
    for slot in slots:
        if figures.get(slot) != expected.slots[slot]:
            name = slot or "the pool"
            return f"{figures.get(slot)} as capacity and remaining of {name}, recomputed {expected.slots[slot]}"
    if found.version != expected.version:
        return f"version {found.version}, but the answers add up to {expected.version}"
    return ""
