"""What the tests of entities share: virtual time, a journal that does as it is told, a few actors, nodes."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from actorkit import ActorSystem, SystemSettings
from actorkit._base.ids import NodeId, Trace
from actorkit.cluster.member import Member
from actorkit.cluster.settings import ClusterSettings
from actorkit.errors import AppendUncertain, JournalFailed, JournalUnavailable
from actorkit.journal.engine.features import SUPPORTED
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import Append, StoredSnapshot
from actorkit.journal.records import AppendResult, EventPage
from actorkit.journal.settings import WriterSettings
from actorkit.persistence.calls import NO_TRACE, Call
from actorkit.persistence.settings import PersistenceSettings
from actorkit.sharding.settings import ShardingSettings
from tests.support.tuning import tuned
from tests.support.waiting import spin_until

__all__ = [
    "LoopClock",
    "Nodes",
    "ScriptedJournal",
    "late",
    "lost_for_lack_of_space",
    "lost_in_doubt",
    "never_answered",
    "outcome",
    "sent",
    "settings",
    "spin_until",
    "start",
    "stored_in_doubt",
    "stored_without_answer",
    "take_over",
    "turns",
]

_LONG_AFTER_S = 1.0
"""The time limit of appends, ``append_timeout_s``, is half a second in these tests."""


class LoopClock:
    """The clocks of one process, tied to its loop's time; either may be moved as a pause or a jump would move it."""

    def __init__(self) -> None:
        self.wall_offset_us = 1_700_000_000_000_000
        self.lease_offset_s = 1_000.0

    def wall_us(self) -> int:
        return self.wall_offset_us + int(asyncio.get_running_loop().time() * 1e6)

    def lease_s(self) -> float:
        return self.lease_offset_s + asyncio.get_running_loop().time()


async def turns(count: int = 50) -> None:
    """Lets everything that is ready run; on virtual time, without the clock advancing."""
    for _ in range(count):
        await asyncio.sleep(0)


def start(call: Any) -> asyncio.Future[Any]:
    """Awaits a call in a task of its own."""
    task: asyncio.Future[Any] = asyncio.ensure_future(call)
    return task


async def outcome(call: Awaitable[Any]) -> Any:
    """The reply, or the exception."""
    try:
        return await call
    except Exception as error:  # noqa: BLE001 - whatever it is, the test looks at it
        return error


def sent(
    system: ActorSystem, call: Awaitable[Any], *, command_id: str = "", attempt: int = 1, trace: Trace = NO_TRACE
) -> asyncio.Future[Any]:
    """Begins a call as another node may have sent it: under that id, for the n-th time."""
    assert isinstance(call, Call)
    call.command_id, call.attempt, call.trace = command_id, attempt, trace
    return system.region.begin(call)


async def take_over(store: Any, *shards: int, owner: str = "another") -> list[int]:
    """Makes ``owner`` a member that has these shards, and says under which epochs. Whoever had them is gone."""
    for status in await store.status(shards):
        if status.owner not in ("", owner):
            await store.leave(status.owner)
    record = msgspec.msgpack.encode((Member(NodeId(owner, "1"), "", supports=tuple(SUPPORTED.values())), {}))
    await store.heartbeat(owner, record, joins=True)
    return [answer.epoch for answer in await store.acquire(shards, owner=owner)]


Step = Callable[["ScriptedJournal", Sequence[Append]], Awaitable[list[AppendResult]]]


async def lost_in_doubt(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """EIO, and it was not stored."""
    raise AppendUncertain("input/output error")


async def stored_in_doubt(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """EIO, and it was stored."""
    await journal.inner.append(batch)
    raise AppendUncertain("input/output error")


async def lost_for_lack_of_space(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """ENOSPC: surely not stored."""
    raise JournalUnavailable("no space left on device")


async def sync_failed(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """The store knows that it may not be relied on, and says nothing any more."""
    journal.reads_fail = journal.leases_fail = JournalFailed("fsync: input/output error")
    raise journal.reads_fail


async def stored_without_answer(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """It is committed, and the answer is lost."""
    await journal.inner.append(batch)
    await asyncio.sleep(_LONG_AFTER_S)
    raise AppendUncertain("nobody listens any more")


async def never_answered(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """It is not committed, and no answer comes."""
    await asyncio.sleep(_LONG_AFTER_S)
    raise AppendUncertain("nobody listens any more")


def late(arrives: asyncio.Event) -> Step:
    """It gets no answer in time, and reaches the store later."""

    async def step(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
        await arrives.wait()
        await journal.arrive_late(batch)
        raise AppendUncertain("nobody listens any more")

    return step


class ScriptedJournal:
    """One process's connection to a store. Appends may be held, and fail as the script says; reads, too."""

    def __init__(self, inner: Any = None) -> None:
        self.inner: Any = MemoryJournal() if inner is None else inner
        self.open_gate = asyncio.Event()
        self.open_gate.set()
        self.script: deque[Step | None] = deque()
        """What happens to the next appends, in order; ``None``: nothing special."""
        self.appends: list[list[Append]] = []
        """All batches that were sent."""
        self.reads_fail: Exception | None = None
        self.leases_fail: Exception | None = None
        self.snapshots_fail: Exception | None = None
        self.reads_gate: asyncio.Event | None = None
        self.late_results: list[list[AppendResult]] = []
        self.is_open = False

    def hold(self) -> None:
        """Appends wait from now on."""
        self.open_gate.clear()

    def let_go(self) -> None:
        self.open_gate.set()

    @property
    def held(self) -> int:
        """How many appends were sent, all told: with ``hold``, how many wait."""
        return sum(map(len, self.appends))

    async def arrive_late(self, batch: Sequence[Append]) -> None:
        self.late_results.append(await self.inner.append(batch))

    async def open(self, shards: int | None) -> None:
        await self.inner.open(shards)
        self.is_open = True

    async def close(self) -> None:
        """The store itself stays open: others use it."""
        self.is_open = False

    async def append(self, batch: Sequence[Append]) -> list[AppendResult]:
        batch = list(batch)
        self.appends.append(batch)
        await self.open_gate.wait()
        step = self.script.popleft() if self.script else None
        if step is not None:
            return await step(self, batch)
        results: list[AppendResult] = await self.inner.append(batch)
        return results

    async def _reading(self) -> None:
        if self.reads_gate is not None:
            await self.reads_gate.wait()
        if self.reads_fail is not None:
            raise self.reads_fail

    async def read_stream(self, stream: str, **how: Any) -> Any:
        await self._reading()
        return await self.inner.read_stream(stream, **how)

    async def read_events(self, stream: str, **how: Any) -> Any:
        page = await self.read_stream(stream, **how)
        events = [(event.sequence, event.type, event.version, event.payload, event.time_us) for event in page]
        return EventPage.of(events, more=len(page) >= how["limit"])

    @property
    def recent(self):
        return self

    async def read_tails(self, streams, **how):
        await self._reading()
        return await self.inner.read_tails(streams, **how)

    async def find_keys(self, asked):
        await self._reading()
        return await self.inner.find_keys(asked)

    async def read_fingerprints(self, cursors, **how):
        await self._reading()
        return await self.inner.read_fingerprints(cursors, **how)

    async def skim_events(self, stream, **how):
        await self._reading()
        return await self.inner.skim_events(stream, **how)

    async def save_snapshots(self, snapshots, *, keep):
        if self.snapshots_fail is not None:
            raise self.snapshots_fail
        await self.inner.save_snapshots(snapshots, keep=keep)

    async def read_starts(self, streams: Sequence[str], **how: Any) -> Any:
        await self._reading()
        return await self.inner.read_starts(streams, **how)

    async def unacknowledged(self, settlements: Sequence[Any]) -> Any:
        await self._reading()
        return await self.inner.unacknowledged(settlements)

    async def find_key(self, stream: str, key: str, **how: Any) -> Any:
        await self._reading()
        return await self.inner.find_key(stream, key, **how)

    async def recent_keys(self, stream: str, **how: Any) -> Any:
        await self._reading()
        return await self.inner.recent_keys(stream, **how)

    async def load_snapshots(self, stream: str, **how: Any) -> Any:
        await self._reading()
        return await self.inner.load_snapshots(stream, **how)

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        if self.snapshots_fail is not None:
            raise self.snapshots_fail
        await self.inner.save_snapshot(snapshot, keep=keep)

    async def acquire(self, *args: Any, **how: Any) -> Any:
        if self.leases_fail is not None:
            raise self.leases_fail
        return await self.inner.acquire(*args, **how)

    async def heartbeat(self, *args: Any, **how: Any) -> Any:
        if self.leases_fail is not None:
            raise self.leases_fail
        return await self.inner.heartbeat(*args, **how)

    async def status(self, *args: Any, **how: Any) -> Any:
        if self.leases_fail is not None:
            raise self.leases_fail
        return await self.inner.status(*args, **how)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


def settings(**changes: Any) -> SystemSettings:
    """The defaults, with changes given by name to whichever part has a setting of that name."""
    parts: dict[str, Any] = {
        "cluster": ClusterSettings,
        "persistence": PersistenceSettings,
        "sharding": ShardingSettings,
        "writer": WriterSettings,
    }
    changes = {"append_timeout_s": 0.5, "drain_timeout_s": 1.0, **changes}
    chosen: dict[str, Any] = {}
    for part, cls in parts.items():
        mine = {name: changes.pop(name) for name in list(changes) if hasattr(cls, name)}
        chosen[part] = tuned(cls, **mine)
    assert not changes, f"no such settings: {changes}"
    return SystemSettings(**chosen)


class Nodes:
    """Starts nodes, and stops at the end of the test what is still running."""

    def __init__(self) -> None:
        self.clock = LoopClock()
        self.fatal: list[JournalFailed] = []
        self._running: list[ActorSystem] = []

    def journal(self, inner: Any = None) -> ScriptedJournal:
        return ScriptedJournal(inner)

    async def start(
        self,
        journal: Any = None,
        *,
        clock: LoopClock | None = None,
        shards: int | None = None,
        entities: Sequence[type[Any]] = (),
        **changes: Any,
    ) -> ActorSystem:
        store = self.journal() if journal is None else journal
        number = len(self._running)
        system = ActorSystem(
            store,
            name=f"node{number}",
            # What only this process can open is reached nowhere, but two of its systems must not be taken for one.
            listen=None if store.capabilities.multi_process else f"127.0.0.1:{1 + number}",
            shards=shards,
            entities=entities,
            clock=clock or self.clock,
            settings=settings(**changes),
            on_fatal=self.fatal.append,
        )
        system.__awaits_views__ = False  # So a test can act before the node has its shards.
        await system.start()
        self._running.append(system)
        return system

    @asynccontextmanager
    async def running(self, journal: Any = None, **how: Any) -> AsyncIterator[ActorSystem]:
        system = await self.start(journal, **how)
        try:
            yield system
        finally:
            await system.stop()

    async def stop(self) -> None:
        for system in self._running:
            store: Any = system.store
            if isinstance(store, ScriptedJournal):
                store.let_go()
                if store.reads_gate is not None:
                    store.reads_gate.set()
            await system.stop()
