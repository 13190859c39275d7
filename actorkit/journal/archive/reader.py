"""Completes a store's reads with archived records.

Every method starts from what the database has answered, and consults the index only if something may be missing.
The order matters: a segment is listed before its rows are deleted, so a record that the first read missed is in the
index by the time of the second. Records that retention has removed are filtered out here until ``cleaning`` replaces
their segment. A journal from an old backup may list a segment that has been deleted since. It reads the replacement
instead, and fails only where it needs a record that the replacement lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from operator import attrgetter
from typing import Final

from actorkit.journal.archive.index import ArchiveIndex, Block
from actorkit.journal.archive.loading import Loader, Substitute, archive_is_skipped
from actorkit.journal.archive.segments import SegmentName, fingerprint
from actorkit.journal.bulk import UNDECIDED, AskedKey
from actorkit.journal.positions import POSITION_MASK
from actorkit.journal.protocols import EventPage, Recorded, Store, StreamStart
from actorkit.journal.removal import gaps_in
from actorkit.journal.settings import ArchiveSettings

__all__ = ["ArchiveReader"]

_BLOCKS_AT_ONCE_MAX: Final = 8
_PAGE_MAX_BYTES: Final = 4 << 20


class ArchiveReader:
    """The archive of one open store."""

    def __init__(self, store: Store, index: ArchiveIndex, settings: ArchiveSettings) -> None:
        self.index = index
        self.settings = settings
        self.loader = Loader(settings, store.shards)
        self._store = store

    # ------------------------------------------------------------------------------------------------------ streams

    async def stream(self, found: list[Recorded], stream: str, after: int, limit: int) -> list[Recorded]:
        if not found or found[-1].sequence == max(after, 0) + len(found):
            return found
        archived = await self._events(stream, after, limit, None)
        last = archived[-1].sequence if archived else 0
        return (archived + [record for record in found if record.sequence > last])[:limit]

    async def events(self, found: EventPage, stream: str, after: int, limit: int) -> EventPage:
        if _follows(found, after) or not (archived := await self._events(stream, after, limit, _PAGE_MAX_BYTES)):
            return found
        return EventPage.of([(e.sequence, e.type, e.version, e.payload, e.time_us) for e in archived], more=True)

    @staticmethod
    def starts(found: list[StreamStart]) -> list[StreamStart]:
        """Leaves streams with missing events to recover alone, so that the others do not wait for the archive."""
        return [
            each if not each.events or _follows(each.events, 0) else StreamStart(None, each.keyed) for each in found
        ]

    async def outcomes(self, found: list[Recorded], stream: str, after: int, before: int, limit: int) -> list[Recorded]:
        """Completes the stream's records without a sequence between two positions."""
        records = {record.position: record for record in found}
        if limit > 0 and await self.index.is_used():
            count = 0
            async with aclosing(self._blocks(stream, -1)) as blocks:
                async for some in blocks:
                    wanted = {
                        each.position: each for each in some if not each.sequence and after < each.position < before
                    }
                    records |= wanted
                    count += len(wanted)
                    if count >= limit or (some and some[-1].position >= before):
                        break
        return [records[position] for position in sorted(records)[:limit]]

    async def _events(self, stream: str, after: int, limit: int, max_bytes: int | None) -> list[Recorded]:
        """The first archived events after a sequence."""
        events: list[Recorded] = []
        size_bytes, after = 0, max(after, 0)
        if not archive_is_skipped() and await self.index.is_used():
            async with aclosing(self._blocks(stream, after)) as blocks:
                async for records in blocks:
                    wanted = [record for record in records if record.sequence > after]
                    events += wanted
                    size_bytes += sum(len(record.payload) for record in wanted)
                    if len(events) >= limit or (max_bytes is not None and size_bytes >= max_bytes):
                        break
        return events[:limit]

    async def _blocks(self, stream: str, after_sequence: int) -> AsyncGenerator[list[Recorded]]:
        """Yields the stream's records segment by segment. The longer the caller reads, the more load at once."""
        after_segment, count = 0, 1
        while blocks := await self.index.blocks(
            stream, after_sequence=after_sequence, after_segment=after_segment, limit=count
        ):
            loads = [asyncio.ensure_future(self._records(stream, block)) for block in blocks]
            try:
                for load in loads:
                    yield await load
            finally:
                for load in loads:
                    load.cancel()
                await asyncio.gather(*loads, return_exceptions=True)
            after_segment, count = blocks[-1].segment, min(2 * count, _BLOCKS_AT_ONCE_MAX)

    async def _records(self, stream: str, block: Block) -> list[Recorded]:
        loaded = await self.loader.block(block)
        records = [each for each in loaded if each.stream == stream]
        if isinstance(loaded, Substitute):
            _, shard, first, last = SegmentName.of(block.name)
            if await self._lacks(loaded, shard, first - 1, last) and not await self._is_untrimmed(records, block):
                raise self.loader.outlived(block.location, block.name)
        return await self._not_removed(records)

    async def _lacks(self, records: list[Recorded], shard: int, after: int, until: int) -> bool:
        gaps = await gaps_in(self._store, {shard: (after, until)})
        present = (each.position for each in records if after < each.position <= until)
        return gaps.first_lost(shard, after, until, present) is not None

    async def _is_untrimmed(self, records: list[Recorded], block: Block) -> bool:
        """True if a substitute has all of a stream's events in the block. Retention removes the oldest ones first."""
        if not records:
            return False
        first = min((each.sequence for each in records if each.sequence), default=0)
        if first == 1:
            return True
        # The block of the event before the first one, or else the next block that has any event.
        after_sequence, after_segment = (first - 2, 0) if first else (0, block.segment - 1)
        found = await self.index.blocks(
            records[0].stream, after_sequence=after_sequence, after_segment=after_segment, limit=1
        )
        return not found or found[0].segment != block.segment

    async def _not_removed(self, records: list[Recorded]) -> list[Recorded]:
        """Filters records of one shard, which are sorted by position."""
        if not records:
            return records
        shard = records[0].shard
        gaps = await gaps_in(self._store, {shard: (records[0].position - 1, records[-1].position)})
        return [each for each in records if gaps.at(shard, each.position) is None] if gaps.all else records

    # --------------------------------------------------------------------------------------------------------- logs

    async def log(self, shard: int, after: int, limit: int) -> list[Recorded]:
        found, after = await self.index.read_log(shard, after=after, limit=limit), max(after, 0)
        is_whole = limit <= 0 or (len(found) == limit and found[-1].position == after + limit)
        if is_whole or not await self.index.is_used():
            return found
        return (await self._log(found, shard, after, POSITION_MASK, limit))[:limit]

    async def logs(self, found: list[Recorded], ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        wanted = {shard: max(until - max(after, 0), 0) for shard, (after, until) in ranges.items()}
        if len(found) == sum(wanted.values()) or not await self.index.is_used():
            return found
        by_shard: dict[int, list[Recorded]] = {shard: [] for shard in sorted(ranges)}
        for record in found:
            by_shard[record.shard].append(record)
        records: list[Recorded] = []
        for shard, some in by_shard.items():
            after, until = ranges[shard]
            is_whole = len(some) == wanted[shard]
            records += some if is_whole else await self._log(some, shard, max(after, 0), until, wanted[shard])
        return records

    async def check_segments(self, shard: int) -> None:
        """Reads the segments that a read of the whole log may skip, because the database still has their records.

        Those rows are deleted later, in the trust that the segment has them. Raises ``JournalError``.
        """
        after = 0
        while await self.index.is_used() and (segments := await self.index.segments(shard, after=after, limit=1)):
            segment, before = segments[0], segments[0].first - 1
            rows = await self.index.read_log(shard, after=before, limit=1)
            # If a record before the first row is in the segment alone, reading the log has needed the segment.
            if (
                rows
                and rows[0].position <= segment.last
                and not await self._lacks(rows, shard, before, rows[0].position)
            ):
                await self.loader.log(await self.index.location() or "", segment, before, segment.last)
            after = segment.last

    async def _log(self, found: list[Recorded], shard: int, after: int, until: int, limit: int) -> list[Recorded]:
        """Replaces the archived part of ``found``. Only the first ``limit`` records are sure to have no hole."""
        records: list[Recorded] = []
        present = [record.position for record in found]
        while after < until and len(records) < limit:
            segments = await self.index.segments(shard, after=after, limit=1)
            if not segments:
                break
            end = min(until, segments[0].last, after + limit)
            gaps = await gaps_in(self._store, {shard: (after, end)})
            if gaps.first_lost(shard, after, end, present) is None:
                records += [record for record in found if after < record.position <= end]
            else:
                location = await self.index.location() or ""
                archived = await self.loader.log(location, segments[0], after, end)
                if isinstance(archived, Substitute):
                    if await self._lacks(archived, shard, after, end):
                        raise self.loader.outlived(location, segments[0].name)
                    archived = [each for each in archived if after < each.position <= end]
                records += [each for each in archived if not gaps.all or gaps.at(shard, each.position) is None]
            after = max(end, gaps.all[-1].last) if gaps.all else end
        return records + [record for record in found if record.position > after]

    # --------------------------------------------------------------------------------------------------------- keys

    async def key(self, found: Recorded | None, stream: str, key: str, since_us: int) -> Recorded | None:
        after = 0 if found is None else found.position
        for block in await self.index.keyed_blocks(
            stream, since_us=since_us, after=after, fingerprint=fingerprint(key)
        ):
            for record in reversed(await self._records(stream, block)):
                if record.key == key and record.time_us >= since_us and record.position > after:
                    return record
        return found

    async def keys(self, found: list[bytes | None], asked: Sequence[AskedKey]) -> list[bytes | None]:
        """Makes the keys ``UNDECIDED`` whose fingerprints are in the index. Reads no segment."""
        by_stream: dict[tuple[str, int], dict[int, list[int]]] = {}
        for n, (stream, key, since_us) in enumerate(asked):
            wanted = by_stream.setdefault((stream, since_us), {})
            wanted.setdefault(memoryview(fingerprint(key)).cast("I")[0], []).append(n)
        groups = list(by_stream.values())
        for group, fingerprints in await self.index.fingerprints(list(by_stream)):
            for match in set(groups[group]).intersection(memoryview(fingerprints).cast("I")):
                for n in groups[group][match]:
                    found[n] = UNDECIDED
        return found

    async def recent_keys(self, found: Sequence[Recorded], stream: str, since_us: int, limit: int) -> list[Recorded]:
        records, count = {record.position: record for record in found}, 0
        for block in await self.index.keyed_blocks(stream, since_us=since_us, after=0, fingerprint=b""):
            if count >= limit:
                break
            keyed = await self._keyed(stream, block, since_us)
            records |= {record.position: record for record in keyed}
            count += len(keyed)
        return sorted(records.values(), key=attrgetter("time_us", "position"), reverse=True)[: max(limit, 0)]

    async def count_keys(self, found: int, stream: str, since_us: int) -> int:
        if not await self.index.keyed_blocks(stream, since_us=since_us, after=0, fingerprint=b""):
            return found
        positions = set(await self.index.keyed_positions(stream, since_us=since_us))
        for block in await self.index.keyed_blocks(stream, since_us=since_us, after=0, fingerprint=b""):
            positions.update(record.position for record in await self._keyed(stream, block, since_us))
        return len(positions)

    async def _keyed(self, stream: str, block: Block, since_us: int) -> list[Recorded]:
        return [
            each for each in await self._records(stream, block) if each.key is not None and each.time_us >= since_us
        ]


def _follows(page: EventPage, after: int) -> bool:
    """True if no event is missing between ``after`` and the end of the page."""
    return not page.sequences or page.sequences[-1] == max(after, 0) + len(page.sequences)
