"""Connection: one process's way to the simulated store, and all that it sees of it. Implements ``Store``."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from actorkit.errors import JournalFailed, JournalUnavailable
from actorkit.journal.protocols import (
    Acquired,
    Append,
    AppendResult,
    Capabilities,
    DuePage,
    EventPage,
    Held,
    Presence,
    Recorded,
    RefusedCall,
    RunEntry,
    Settlement,
    ShardStatus,
    StoredForms,
    StoredSnapshot,
    StreamStart,
)
from actorkit.testing.simulation.process import Process
from actorkit.testing.simulation.store import SimulatedStore, StoreRequest

__all__ = ["StoreConnection"]


class StoreConnection:
    """Every call is a request that travels; what may happen to one, ``SimulatedStore`` decides."""

    def __init__(self, store: SimulatedStore, *, node: str = "", process: Process | None = None) -> None:
        """``process`` is where answers arrive: that which is running now unless given."""
        self.node = node
        self.process = process or store.loop.current
        self.failed: JournalFailed | None = None
        """Set once the store has failed in a way after which nothing it says counts."""
        self.generation = 0
        self.shards = 0
        self._store = store
        self._open = False

    @property
    def capabilities(self) -> Capabilities:
        return Capabilities(
            durable=True,
            multi_process=True,
            gapless_positions=True,
            multi_stream_atomic=True,
            payload_max_bytes=self._store.settings.payload_max_bytes,
        )

    @property
    def local_host(self) -> str:
        return self.node

    @property
    def secret(self) -> bytes:
        return self._store.secret

    async def _ask(self, method: str, *args: Any, shifts: bool = False, **options: Any) -> Any:
        if self.failed is not None:
            raise self.failed
        if not self._open:
            raise JournalUnavailable("the journal is not open")
        loop = self._store.loop
        future = loop.create_future()
        self._store.send(StoreRequest(self, method, args, options, future, loop.now_s, shifts=shifts))
        return await future

    async def open(self, shards: int | None) -> None:
        self._open = True
        try:
            # A read first: it finds out whether the store can be reached.
            await self._ask("read_forms") if self._store.disk.created else None
            self.shards = self._store.create(shards)
        except BaseException:
            self._open = False
            raise
        self.generation = self._store.disk.generation

    async def close(self) -> None:
        self._open = False

    async def append(self, batch: Sequence[Append]) -> list[AppendResult]:
        results: list[AppendResult] = await self._ask("append", list(batch), shifts=True)
        return results

    async def read_stream(self, stream: str, *, after: int, limit: int) -> list[Recorded]:
        page: list[Recorded] = await self._ask("read_stream", stream, after=after, limit=limit)
        return page

    async def read_events(self, stream: str, *, after: int, limit: int) -> EventPage:
        page: EventPage = await self._ask("read_events", stream, after=after, limit=limit)
        return page

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        page: list[Recorded] = await self._ask("read_log", shard, after=after, limit=limit)
        return page

    async def read_logs(self, ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        records: list[Recorded] = await self._ask("read_logs", ranges)
        return records

    async def find_key(self, stream: str, key: str, *, since_us: int) -> Recorded | None:
        found: Recorded | None = await self._ask("find_key", stream, key, since_us=since_us)
        return found

    async def recent_keys(self, stream: str, *, since_us: int, limit: int) -> list[Recorded]:
        newest: list[Recorded] = await self._ask("recent_keys", stream, since_us=since_us, limit=limit)
        return newest

    async def count_keys(self, stream: str, *, since_us: int) -> int:
        count: int = await self._ask("count_keys", stream, since_us=since_us)
        return count

    async def streams(self, type: str, *, after: str, limit: int) -> list[str]:
        names: list[str] = await self._ask("streams", type, after=after, limit=limit)
        return names

    async def read_starts(self, streams: Sequence[str], *, limit: int) -> list[StreamStart]:
        starts: list[StreamStart] = await self._ask("read_starts", list(streams), limit=limit)
        return starts

    async def read_due(
        self, shards: Sequence[int], *, until_us: int, limit: int, skip: Collection[tuple[str, str, bool]]
    ) -> DuePage:
        page: DuePage = await self._ask("read_due", list(shards), until_us=until_us, limit=limit, skip=frozenset(skip))
        return page

    async def unsettled(self, settlements: Sequence[Settlement]) -> list[bool]:
        there: list[bool] = await self._ask("unsettled", list(settlements))
        return there

    async def read_refused(self, *, after: int, limit: int) -> list[RefusedCall]:
        refused: list[RefusedCall] = await self._ask("read_refused", after=after, limit=limit)
        return refused

    async def retry_refused(self, id: int) -> bool:
        found: bool = await self._ask("retry_refused", id, shifts=True)
        return found

    async def drop_refused(self, id: int) -> bool:
        found: bool = await self._ask("drop_refused", id, shifts=True)
        return found

    async def active_runs(self, shards: Sequence[int], *, after: str, limit: int) -> list[str]:
        names: list[str] = await self._ask("active_runs", list(shards), after=after, limit=limit)
        return names

    async def read_runs(
        self,
        type: str,
        phase: str,
        *,
        step: str | None = None,
        until_us: int | None = None,
        after: tuple[str, int, str] | None = None,
        limit: int,
    ) -> list[RunEntry]:
        runs: list[RunEntry] = await self._ask(
            "read_runs", type, phase, step=step, until_us=until_us, after=after, limit=limit
        )
        return runs

    async def count_runs(self) -> dict[tuple[str, str], int]:
        counts: dict[tuple[str, str], int] = await self._ask("count_runs")
        return counts

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        await self._ask("save_snapshot", snapshot, keep=keep, shifts=True)

    async def load_snapshots(
        self, stream: str, *, max_sequence: int | None = None, max_time_us: int | None = None, limit: int = 3
    ) -> list[StoredSnapshot]:
        found: list[StoredSnapshot] = await self._ask(
            "load_snapshots", stream, max_sequence=max_sequence, max_time_us=max_time_us, limit=limit
        )
        return found

    async def delete_snapshots(self, name: str, *, limit: int = 1_000) -> int:
        deleted: int = await self._ask("delete_snapshots", name, limit=limit, shifts=True)
        return deleted

    async def announce(
        self, member: str, record: bytes, *, joins: bool = False, gone: Collection[tuple[str, int]] = ()
    ) -> list[Presence]:
        members: list[Presence] = await self._ask(
            "announce", member, record, joins=joins, gone=tuple(gone), shifts=True
        )
        return members

    async def depart(self, member: str) -> None:
        await self._ask("depart", member, shifts=True)

    async def acquire(self, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
        answers: list[Acquired | Held] = await self._ask("acquire", list(shards), owner=owner, shifts=True)
        return answers

    async def release(self, epochs: Mapping[int, int], *, owner: str) -> None:
        await self._ask("release", dict(epochs), owner=owner, shifts=True)

    async def status(self, shards: Sequence[int] | None = None) -> list[ShardStatus]:
        statuses: list[ShardStatus] = await self._ask("status", None if shards is None else list(shards))
        return statuses

    async def read_forms(self) -> StoredForms:
        found: StoredForms = await self._ask("read_forms")
        return found

    async def enter_release(self, digest: str) -> int:
        number: int = await self._ask("enter_release", digest, shifts=True)
        return number

    async def forget_forms(self, type: str, event: str | None = None) -> int:
        count: int = await self._ask("forget_forms", type, event, shifts=True)
        return count
