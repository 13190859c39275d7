"""The base of test stores that stand in front of another store: every operation goes through one method."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from actorkit.journal.protocols import (
    Acquired,
    Append,
    AppendResult,
    DuePage,
    EventPage,
    Feature,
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
from actorkit.journal.removal import Gap, PendingOrigin, Removal
from actorkit.journal.removed_ids import IdPage

__all__ = ["WRITES", "ForwardingStore"]

WRITES: Final = frozenset(
    {
        "append",
        "retry_refused",
        "drop_refused",
        "save_snapshot",
        "delete_snapshots",
        "announce",
        "depart",
        "acquire",
        "release",
        "enter_release",
        "forget_forms",
        "use_feature",
        "write_id_pages",
        "remove_records",
    }
)
"""The operations that change what is stored."""


class ForwardingStore(ABC):
    """Turns each operation of a ``Store`` into a call of ``_forward``. Collections are copied, as a network would."""

    @property
    def removes_records(self) -> bool:
        """True if the store behind this one is a ``RemovalStore``."""
        return True

    @property
    def counts_removals(self) -> bool:
        """True if the store behind this one is an ``IdPageStore``."""
        return True

    @abstractmethod
    async def _forward(self, method: str, /, *args: Any, **options: Any) -> Any:
        """Carries out the operation called ``method`` and returns its result."""

    async def append(self, batch: Sequence[Append]) -> list[AppendResult]:
        results: list[AppendResult] = await self._forward("append", list(batch))
        return results

    async def read_stream(self, stream: str, *, after: int, limit: int) -> list[Recorded]:
        page: list[Recorded] = await self._forward("read_stream", stream, after=after, limit=limit)
        return page

    async def read_events(self, stream: str, *, after: int, limit: int) -> EventPage:
        page: EventPage = await self._forward("read_events", stream, after=after, limit=limit)
        return page

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        page: list[Recorded] = await self._forward("read_log", shard, after=after, limit=limit)
        return page

    async def read_logs(self, ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        records: list[Recorded] = await self._forward("read_logs", ranges)
        return records

    async def find_key(self, stream: str, key: str, *, since_us: int) -> Recorded | None:
        found: Recorded | None = await self._forward("find_key", stream, key, since_us=since_us)
        return found

    async def recent_keys(self, stream: str, *, since_us: int, limit: int) -> list[Recorded]:
        newest: list[Recorded] = await self._forward("recent_keys", stream, since_us=since_us, limit=limit)
        return newest

    async def count_keys(self, stream: str, *, since_us: int) -> int:
        count: int = await self._forward("count_keys", stream, since_us=since_us)
        return count

    async def streams(self, type: str, *, after: str, limit: int) -> list[str]:
        names: list[str] = await self._forward("streams", type, after=after, limit=limit)
        return names

    async def read_starts(self, streams: Sequence[str], *, limit: int) -> list[StreamStart]:
        starts: list[StreamStart] = await self._forward("read_starts", list(streams), limit=limit)
        return starts

    async def read_due(
        self, shards: Sequence[int], *, until_us: int, limit: int, skip: Collection[tuple[str, str, bool]]
    ) -> DuePage:
        page: DuePage = await self._forward(
            "read_due", list(shards), until_us=until_us, limit=limit, skip=frozenset(skip)
        )
        return page

    async def unsettled(self, settlements: Sequence[Settlement]) -> list[bool]:
        there: list[bool] = await self._forward("unsettled", list(settlements))
        return there

    async def read_refused(self, *, after: int, limit: int) -> list[RefusedCall]:
        refused: list[RefusedCall] = await self._forward("read_refused", after=after, limit=limit)
        return refused

    async def retry_refused(self, id: int) -> bool:
        found: bool = await self._forward("retry_refused", id)
        return found

    async def drop_refused(self, id: int) -> bool:
        found: bool = await self._forward("drop_refused", id)
        return found

    async def active_runs(self, shards: Sequence[int], *, after: str, limit: int) -> list[str]:
        names: list[str] = await self._forward("active_runs", list(shards), after=after, limit=limit)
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
        runs: list[RunEntry] = await self._forward(
            "read_runs", type, phase, step=step, until_us=until_us, after=after, limit=limit
        )
        return runs

    async def count_runs(self) -> dict[tuple[str, str], int]:
        counts: dict[tuple[str, str], int] = await self._forward("count_runs")
        return counts

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        await self._forward("save_snapshot", snapshot, keep=keep)

    async def load_snapshots(
        self, stream: str, *, max_sequence: int | None = None, max_time_us: int | None = None, limit: int = 3
    ) -> list[StoredSnapshot]:
        found: list[StoredSnapshot] = await self._forward(
            "load_snapshots", stream, max_sequence=max_sequence, max_time_us=max_time_us, limit=limit
        )
        return found

    async def delete_snapshots(self, name: str, *, limit: int = 1_000) -> int:
        deleted: int = await self._forward("delete_snapshots", name, limit=limit)
        return deleted

    async def announce(
        self, member: str, record: bytes, *, joins: bool = False, gone: Collection[tuple[str, int]] = ()
    ) -> list[Presence]:
        members: list[Presence] = await self._forward("announce", member, record, joins=joins, gone=tuple(gone))
        return members

    async def depart(self, member: str) -> None:
        await self._forward("depart", member)

    async def acquire(self, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
        answers: list[Acquired | Held] = await self._forward("acquire", list(shards), owner=owner)
        return answers

    async def release(self, epochs: Mapping[int, int], *, owner: str) -> None:
        await self._forward("release", dict(epochs), owner=owner)

    async def status(self, shards: Sequence[int] | None = None) -> list[ShardStatus]:
        statuses: list[ShardStatus] = await self._forward("status", None if shards is None else list(shards))
        return statuses

    async def use_feature(self, feature: Feature) -> None:
        await self._forward("use_feature", feature)

    async def features(self) -> frozenset[Feature]:
        used: frozenset[Feature] = await self._forward("features")
        return used

    async def read_gaps(self, ranges: Mapping[int, tuple[int, int]]) -> list[Gap]:
        gaps: list[Gap] = await self._forward("read_gaps", dict(ranges))
        return gaps

    async def find_origin(self, stream: str, *, max_sequence: int, max_time_us: int) -> int:
        sequence: int = await self._forward("find_origin", stream, max_sequence=max_sequence, max_time_us=max_time_us)
        return sequence

    async def read_origins(self, type: str, *, until_us: int, after: PendingOrigin, limit: int) -> list[PendingOrigin]:
        found: list[PendingOrigin] = await self._forward(
            "read_origins", type, until_us=until_us, after=after, limit=limit
        )
        return found

    async def read_outcomes(self, stream: str, *, after: int, before: int, limit: int) -> list[Recorded]:
        found: list[Recorded] = await self._forward("read_outcomes", stream, after=after, before=before, limit=limit)
        return found

    async def read_id_pages(self, fingerprints: Sequence[int]) -> list[IdPage]:
        pages: list[IdPage] = await self._forward("read_id_pages", list(fingerprints))
        return pages

    async def write_id_pages(self, groups: Sequence[Sequence[IdPage]]) -> None:
        await self._forward("write_id_pages", list(groups))

    async def remove_records(self, removals: Sequence[Removal]) -> list[bool]:
        results: list[bool] = await self._forward("remove_records", list(removals))
        return results

    async def read_forms(self) -> StoredForms:
        found: StoredForms = await self._forward("read_forms")
        return found

    async def enter_release(self, digest: str) -> int:
        number: int = await self._forward("enter_release", digest)
        return number

    async def forget_forms(self, type: str, event: str | None = None) -> int:
        count: int = await self._forward("forget_forms", type, event)
        return count
