"""A journal in one SQLite file, for all processes of one machine.

Writes are synced (WAL, ``synchronous=FULL``) and go through one thread (``writer``), batch by batch; reads go
through a second connection, so that they never wait for a commit. Only local file systems will do.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import threading
from collections.abc import Awaitable, Collection, Mapping, Sequence
from itertools import starmap
from operator import attrgetter
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiosqlite

from actorkit.errors import AppendUncertain, ConfigurationError, JournalUnavailable
from actorkit.journal.archive.index import without_mark
from actorkit.journal.archive.reader import ArchiveReader
from actorkit.journal.bulk import UNDECIDED, AskedKey, Skimmed
from actorkit.journal.checks import INT64_MAX, STARTS_MAX_BYTES, check_finished, runs_after
from actorkit.journal.features import FeatureMarker, Heartbeats, features_in
from actorkit.journal.listing import ScannedStream, live_streams
from actorkit.journal.packed_gaps import all_rows, with_packed
from actorkit.journal.positions import POSITION_BITS, log_ranges
from actorkit.journal.protocols import (
    Acquired,
    Append,
    AppendResult,
    Capabilities,
    DuePage,
    EventForm,
    EventPage,
    Feature,
    Held,
    Presence,
    Recorded,
    RefusedCall,
    Row,
    RunEntry,
    Settlement,
    ShardStatus,
    StoredForms,
    StoredSnapshot,
    StreamStart,
)
from actorkit.journal.removal import Gap, PendingOrigin, Removal
from actorkit.journal.removed_ids import IdPage
from actorkit.journal.settings import SqliteSettings
from actorkit.journal.sqlite import (
    archive,
    due,
    events,
    features,
    forms,
    members,
    outbox,
    removal,
    removed_ids,
    rows,
    snapshots,
)
from actorkit.journal.sqlite.append import SqliteAppender
from actorkit.journal.sqlite.browsing import SqliteBrowser
from actorkit.journal.sqlite.errors import read_error
from actorkit.journal.sqlite.gap_pages import SqliteGapTables
from actorkit.journal.sqlite.migrations import Progress
from actorkit.journal.sqlite.process import AppendHelper
from actorkit.journal.sqlite.runs import ACTIVE_RUNS, COUNT_RUNS, READ_RUNS
from actorkit.journal.sqlite.schema import touch
from actorkit.journal.sqlite.statements import look_up
from actorkit.journal.sqlite.upgrade import outdated_schema, upgrade
from actorkit.journal.sqlite.writer import SqliteWriter

__all__ = ["SqliteJournal"]

_SQLITE_OLDEST = (3, 37, 1)
"""In earlier versions ``group_concat`` stops at a zero byte, so events could be stored but not read."""

_SNAPSHOTS_AT_ONCE = 256


class SqliteJournal:
    """A `Store` in a SQLite file. It may be opened again after `close`.

    Args:
        file: The database file. It is created if it does not exist.
        settings: Timeouts and limits.
    """

    removes_records = True
    counts_removals = True

    def __init__(
        self,
        file: str | Path,
        *,
        settings: SqliteSettings = SqliteSettings(),  # noqa: B008 - frozen
    ) -> None:
        self._file = Path(file).absolute()
        self._settings = settings
        self.capabilities = Capabilities(
            durable=True,
            multi_process=True,
            gapless_positions=True,
            multi_stream_atomic=True,
            payload_max_bytes=settings.payload_max_bytes,
        )
        self.shards = 0
        self.generation = 0
        self.secret = b""
        self.identity = 0
        """The identity of the journal that this one is a copy of, or 0. Known once it is open."""
        self.local_host = "127.0.0.1"
        self._writer: SqliteWriter | None = None
        self._reader: aiosqlite.Connection | None = None
        self._reads = 0
        self._inode: tuple[int, int] | None = None
        self._appender = SqliteAppender(shards=0, settings=settings)
        self._helper = AppendHelper(str(self._file), settings)
        self._snapshots: _SnapshotGroup | None = None
        self._snapshots_lock = asyncio.Lock()
        self.gap_tables = SqliteGapTables(self._read, self._open_writer)
        self.archive = self._new_archive()
        self._features = FeatureMarker(self, self._mark)

    @property
    def file(self) -> Path:
        """The database file.

        Next to it are SQLite's `-wal` and `-shm` files, and actorkit's `-lock`, `-lock-gate` and `-member-*` files.
        """
        return self._file

    @property
    def is_replaced(self) -> bool:
        """True if the open file is not the one at the journal's path any more, as after a restore."""
        return self._inode_at_path() != self._inode

    def _inode_at_path(self) -> tuple[int, int] | None:
        try:
            found = self._file.stat()
        except FileNotFoundError:
            return None
        return found.st_dev, found.st_ino

    async def open(self, shards: int | None, *, copy_of: int = 0) -> None:
        """Opens the store as `KeptStore.open` describes, with `shards` and `copy_of`.

        Raises:
            ConfigurationError: The file is not a journal, or a newer release wrote it.
            JournalUnavailable: The file cannot be opened.
        """
        if sqlite3.sqlite_version_info < _SQLITE_OLDEST:
            raise ConfigurationError(
                f"SQLite {sqlite3.sqlite_version} is too old. Use a Python that has SQLite 3.37.1 or newer."
            )
        if not self._file.parent.is_dir():
            raise JournalUnavailable(
                f"The journal {self._file} cannot be created, because there is no directory {self._file.parent}. "
                "Create it first."
            )
        await self.upgrade()
        writer = SqliteWriter(self._file, self._settings)
        # What an earlier loop has left behind will never end.
        self._snapshots = None
        self._features = FeatureMarker(self, self._mark)
        try:
            self.shards, self.generation, self.secret = await writer.open(shards)
            check_finished(str(self._file), self.generation, copy_of)
            self._appender = SqliteAppender(shards=self.shards, settings=self._settings)
            writer.connection.on_rollback(self._appender.forget)
            self.archive = self._new_archive()
            self._reader = await self._connect_reader()
            self._inode = self._inode_at_path()
            self.identity = await self._read_identity(self._reader)
            await self._helper.open(writer.connection.failed_elsewhere)
        except BaseException:
            reader, self._reader = self._reader, None
            try:
                if reader is not None:
                    await reader.close()
            finally:
                await writer.close()
            raise
        self._writer = writer

    async def find(self) -> None:
        if not self._file.exists():
            raise ConfigurationError(
                f"There is no journal {self._file}. Check the path, or create one with `actorkit journal init`."
            )

    async def upgrade(self, progress: Progress | None = None) -> None:
        """Migrates an older journal, after copying it to `<file>.schema-<number>.bak`. `open` does this too.

        Args:
            progress: Called with the current stage, the amount done and the total.
        """
        await upgrade(self._file, busy_timeout_s=self._settings.busy_timeout_s, progress=progress)

    def outdated_schema(self) -> int | None:
        """The journal's schema if opening would migrate it, otherwise ``None``."""
        try:
            return outdated_schema(self._file, self._settings.busy_timeout_s)
        except sqlite3.Error:
            # ``open`` reports what is wrong with the file.
            return None

    async def _connect_reader(self) -> aiosqlite.Connection:
        made: list[aiosqlite.Connection] = []

        def make() -> None:
            made.append(
                aiosqlite.connect(
                    f"file:{quote(os.fsencode(self._file))}?mode=ro",
                    uri=True,
                    isolation_level=None,
                    timeout=self._settings.busy_timeout_s,
                )
            )

        # A connection's thread is a daemon if the one is that has made it. Else a process that ends without close()
        # would wait for it for ever.
        maker = threading.Thread(target=make, daemon=True)
        maker.start()
        maker.join()
        (connection,) = made
        try:
            return await connection
        except sqlite3.Error as error:
            raise read_error(error, str(self._file)) from error

    async def _read_identity(self, reader: aiosqlite.Connection) -> int:
        try:
            found = list(await reader.execute_fetchall("SELECT value FROM meta WHERE name = 'identity'"))
        except sqlite3.Error as error:
            raise read_error(error, str(self._file)) from error
        return int(found[0][0]) if found else 0

    async def close(self) -> None:
        """Closes the connections, the writer's last: the last one to close makes a checkpoint."""
        reader, self._reader = self._reader, None
        writer, self._writer = self._writer, None
        self.archive.loader.close()
        try:
            await self._helper.close()
        finally:
            try:
                if reader is not None:
                    await reader.close()
            finally:
                if writer is not None:
                    await writer.close()

    def _new_archive(self) -> ArchiveReader:
        return ArchiveReader(self, archive.SqliteArchiveIndex(self._read, self._open_writer), self._settings.archive)

    def _open_writer(self) -> SqliteWriter:
        if self._writer is None:
            raise JournalUnavailable(f"The journal {self._file} is not open.")
        return self._writer

    async def _read(self, statement: str, parameters: tuple[Any, ...]) -> list[Any]:
        """Rows as of every commit before this call. Settles first what a failed commit has left open."""
        writer = self._open_writer()
        if writer.connection.failed is not None:
            raise writer.connection.failed.with_traceback(None)
        if writer.connection.unsettled:
            try:
                await writer.run(touch)
            except AppendUncertain as error:
                text = (
                    f"{self._file} cannot be read yet, because a commit has failed and none has succeeded since. Retry "
                    "later."
                )
                raise JournalUnavailable(text) from error
        if self._reader is None:
            raise JournalUnavailable(f"The journal {self._file} is not open.")
        if self._reads >= self._settings.reads_max:
            raise JournalUnavailable(
                f"{self._reads} reads are waiting for {self._file} already. Retry later, or raise "
                "SqliteSettings.reads_max."
            )
        self._reads += 1
        try:
            return list(await self._reader.execute_fetchall(statement, parameters))
        except UnicodeEncodeError:
            # A name or key that is no UTF-8 is asked for. It cannot have been stored: appends refuse it.
            return []
        except sqlite3.Error as error:
            raise read_error(error, str(self._file)) from error
        finally:
            self._reads -= 1

    # ------------------------------------------------------------------------------------------------------ journal

    def append(self, batch: Sequence[Append]) -> Awaitable[list[AppendResult]]:
        writer = self._writer
        if writer is not None and writer.connection.failed is None:
            process = self._helper.ready_for(len(batch))
            if process is not None:
                return process.append(batch)
        return self._append(batch)

    async def _append(self, batch: Sequence[Append]) -> list[AppendResult]:
        appender = self._appender
        return await self._open_writer().run(lambda db: appender.append(db, batch), pages=lambda: appender.pages)

    async def read_stream(self, stream: str, *, after: int, limit: int) -> list[Recorded]:
        rows = await self._read(events.READ_STREAM, (stream, after, max(limit, 0)))
        return await self.archive.stream(list(starmap(Recorded, rows)), stream, after, limit)

    async def read_events(self, stream: str, *, after: int, limit: int) -> EventPage:
        rows = await self._read(events.READ_EVENTS, (stream, after, max(limit, 0), self._settings.replay_max_bytes))
        return await self.archive.events(events.page_of(stream, rows), stream, after, limit)

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        return await self.archive.log(shard, after, limit)

    async def read_logs(self, ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        wanted = [(shard << POSITION_BITS, *ends) for shard, ends in sorted(ranges.items())]
        keys = [(start + max(after, 0), start + max(until, 0)) for start, after, until in wanted]
        records: list[Recorded] = []
        for _, statement, parameters in look_up(events.READ_LOGS, keys):
            records += events.records_of((await self._read(statement, tuple(parameters)))[0])
        if len(records) < sum(max(last - first, 0) for first, last in keys):
            # Some are large, or not there yet.
            for _, statement, parameters in look_up(events.READ_LARGE, keys):
                records += starmap(Recorded, await self._read(statement, tuple(parameters)))
        return await self.archive.logs(sorted(records, key=attrgetter("shard", "position")), ranges)

    async def find_key(self, stream: str, key: str, *, since_us: int) -> Recorded | None:
        rows, archived = without_mark(await self._read(archive.FIND_KEY, (stream, since_us, key)))
        found = Recorded(*rows[0]) if rows else None
        return await self.archive.key(found, stream, key, since_us) if archived else found

    async def find_keys(self, asked: Sequence[AskedKey]) -> list[bytes | None]:
        found: list[bytes | None] = [None] * len(asked)
        archived = False
        for first, statement, parameters in look_up(archive.FIND_KEYS, asked):
            rows, archived = without_mark(await self._read(statement, tuple(parameters)))
            if not rows:
                # One of the names is not valid Unicode, so the statement has not run.
                return [UNDECIDED] * len(asked)
            for n, outcome in events.outcomes_of(rows[0]):
                found[first + n] = outcome
        return await self.archive.keys(found, asked) if archived else found

    async def skim_events(self, stream: str, *, first: int, last: int) -> Skimmed:
        return events.skimmed(await self._read(events.SKIM_EVENTS, (stream, first, last)))

    async def recent_keys(self, stream: str, *, since_us: int, limit: int) -> list[Recorded]:
        rows, archived = without_mark(await self._read(archive.RECENT_KEYS, (stream, since_us, limit)))
        found = [Recorded(*row) for row in rows]
        return await self.archive.recent_keys(found, stream, since_us, limit) if archived else found

    async def count_keys(self, stream: str, *, since_us: int) -> int:
        rows, archived = without_mark(await self._read(archive.COUNT_KEYS, (stream, since_us)))
        found: int = rows[0][0] if rows else 0
        return await self.archive.count_keys(found, stream, since_us) if archived else found

    async def streams(self, type: str, *, after: str, limit: int) -> list[str]:
        return await live_streams(self, type, after=after, limit=limit)

    async def scan_streams(self, type: str, *, after: str, limit: int) -> list[ScannedStream]:
        # "0" is the character after "/", so this is the range of all names that begin with "type/".
        rows = await self._read(events.SCAN_STREAMS, (max(f"{type}/", after), f"{type}0", after, max(limit, 0)))
        return [ScannedStream(name, bool(is_deleted), bool(has_leftovers)) for name, is_deleted, has_leftovers in rows]

    async def read_starts(self, streams: Sequence[str], *, limit: int) -> list[StreamStart]:
        starts: list[StreamStart] = []
        left_bytes = STARTS_MAX_BYTES
        for first, statement, parameters in look_up(events.READ_STARTS, [(stream,) for stream in streams]):
            rows = await self._read(statement, (*parameters, max(limit, 0), left_bytes))
            some, size = events.starts_of(streams[first:], rows)
            starts += some
            left_bytes -= size
        return self.archive.starts(starts)

    # --------------------------------------------------------------------------------------- messages and reminders

    async def read_due(
        self, shards: Sequence[int], *, until_us: int, limit: int, skip: Collection[tuple[str, str, bool]]
    ) -> DuePage:
        rows = await self._read(due.FIND_DUE, due.find_parameters(shards, until_us, limit, skip))
        found = due.found_in(rows[0], limit)
        if not found.rows:
            return DuePage([], found.next_us)
        chosen = json.dumps([row[0] for row in found.rows])
        (calls,) = await self._read(due.READ_CALLS, (chosen, self._settings.replay_max_bytes))
        return due.page_of(found, calls)

    async def unsettled(self, settlements: Sequence[Settlement]) -> list[bool]:
        there = [False] * len(settlements)
        keys = [(each.sender, each.number, each.name) for each in settlements]
        for first, statement, parameters in look_up(due.READ_UNSETTLED, keys):
            for row in await self._read(statement, tuple(parameters)):
                for number in json.loads(row[0]):
                    there[first + number] = True
        return there

    async def read_refused(self, *, after: int, limit: int) -> list[RefusedCall]:
        return [RefusedCall(*row) for row in await self._read(outbox.READ_REFUSED, (after, max(limit, 0)))]

    async def retry_refused(self, id: int) -> bool:
        return await self._open_writer().run(lambda db: outbox.retry_refused(db, id))

    async def drop_refused(self, id: int) -> bool:
        return await self._open_writer().run(lambda db: outbox.drop_refused(db, id))

    # --------------------------------------------------------------------------------------------------------- runs

    async def active_runs(self, shards: Sequence[int], *, after: str, limit: int) -> list[str]:
        return [row[0] for row in await self._read(ACTIVE_RUNS, (json.dumps(list(shards)), after, max(limit, 0)))]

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
        until_us = INT64_MAX if until_us is None else until_us
        asked = type, phase, step, until_us, *runs_after(step, after), max(limit, 0)
        return list(starmap(RunEntry, await self._read(READ_RUNS, asked)))

    def browser(self) -> SqliteBrowser:
        """Searches and counts for the console and the command line."""
        self._open_writer()
        return SqliteBrowser(self._file, self._read)

    async def count_runs(self) -> dict[tuple[str, str], int]:
        return {(type, phase): count for type, phase, count in await self._read(COUNT_RUNS, ())}

    # ---------------------------------------------------------------------------------------------------- snapshots

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        """Snapshots that wait together are stored in one transaction."""
        group = self._snapshots
        if group is None:
            group = self._snapshots = _SnapshotGroup()
        if len(group.snapshots) >= _SNAPSHOTS_AT_ONCE:
            raise JournalUnavailable(
                f"{_SNAPSHOTS_AT_ONCE} snapshots are waiting for {self._file} already. Retry later."
            )
        # Before there is a task, which begins at once where the loop's tasks do.
        group.snapshots.append((snapshot, keep))
        if group.task is None:
            group.task = asyncio.create_task(self._save_snapshots(group))
            group.task.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.shield(group.task)

    async def _save_snapshots(self, group: _SnapshotGroup) -> None:
        async with self._snapshots_lock:
            self._snapshots = None
            await self._open_writer().run(
                lambda db: snapshots.save_snapshots(db, group.snapshots),
                pages=lambda: sum(8 + len(snapshot.payload) // 4000 for snapshot, _ in group.snapshots),
            )

    async def load_snapshots(
        self, stream: str, *, max_sequence: int | None = None, max_time_us: int | None = None, limit: int = 3
    ) -> list[StoredSnapshot]:
        rows = await self._read(snapshots.READ_SNAPSHOTS, (stream, max_sequence, max_time_us, limit))
        return [StoredSnapshot(*row) for row in rows]

    async def delete_snapshots(self, name: str, *, limit: int = 1_000) -> int:
        return await self._open_writer().run(
            lambda db: snapshots.delete_snapshots(db, name, limit), pages=lambda: 8 * limit
        )

    # ------------------------------------------------------------------------------------------- members and leases

    async def announce(
        self, member: str, record: bytes, *, joins: bool = False, gone: Collection[tuple[str, int]] = ()
    ) -> list[Presence]:
        writer = self._open_writer()
        return await writer.run(lambda db: writer.members.announce(db, member, record, joins=joins, gone=gone))

    async def depart(self, member: str) -> None:
        writer = self._open_writer()
        await writer.run(lambda db: writer.members.depart(db, member))

    async def acquire(self, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
        return await self._open_writer().run(lambda db: members.acquire(db, shards, owner=owner))

    async def release(self, epochs: Mapping[int, int], *, owner: str) -> None:
        await self._open_writer().run(lambda db: members.release(db, epochs, owner=owner))

    async def status(self, shards: Sequence[int] | None = None) -> list[ShardStatus]:
        asked = None if shards is None else json.dumps(list(shards))
        found = {row[0]: ShardStatus(*row) for row in json.loads((await self._read(members.STATUS, (asked,)))[0][0])}
        return [found[shard] for shard in (sorted(found) if shards is None else shards)]

    # -------------------------------------------------------------------------------------------------------- forms

    async def read_forms(self) -> StoredForms:
        found = await self._read(forms.READ_FORMS, ())
        releases = await self._read(forms.READ_RELEASES, ())
        return StoredForms(list(starmap(EventForm, found)), dict(releases))

    async def enter_release(self, digest: str) -> int:
        return await self._open_writer().run(lambda db: forms.enter_release(db, digest))

    async def forget_forms(self, type: str, event: str | None = None) -> int:
        return await self._open_writer().run(lambda db: forms.forget_forms(db, type, event))

    # ----------------------------------------------------------------------------------------------------- features

    async def use_feature(self, feature: Feature) -> None:
        await self._features.use(feature, self.generation)

    async def _mark(self, feature: Feature, stopped: Heartbeats) -> None:
        await self._open_writer().run(lambda db: features.mark(db, feature, stopped))

    async def features(self) -> frozenset[Feature]:
        return features_in(str(self._file), (name for (name,) in await self._read("SELECT name FROM meta", ())))

    # ------------------------------------------------------------------------------------------------------ removal

    async def read_gaps(self, ranges: Mapping[int, tuple[int, int]]) -> list[Gap]:
        gaps: list[Gap] = []
        for _, statement, parameters in look_up(removal.READ_GAPS, log_ranges(ranges)):
            gaps += starmap(Gap, await self._read(statement, tuple(parameters)))
        return await with_packed(self.gap_tables, gaps, ranges)

    async def find_origin(self, stream: str, *, max_sequence: int, max_time_us: int) -> int:
        rows = await self._read(removal.FIND_ORIGIN, (stream, max_sequence, max_time_us))
        return rows[0][0] if rows else 0

    async def read_origins(self, type: str, *, until_us: int, after: PendingOrigin, limit: int) -> list[PendingOrigin]:
        return list(starmap(PendingOrigin, await self._read(removal.READ_ORIGINS, (type, until_us, *after, limit))))

    async def read_outcomes(self, stream: str, *, after: int, before: int, limit: int) -> list[Recorded]:
        rows = await self._read(removal.READ_OUTCOMES, (stream, after, before, limit))
        return await self.archive.outcomes(list(starmap(Recorded, rows)), stream, after, before, limit)

    async def read_id_pages(self, fingerprints: Sequence[int]) -> list[IdPage]:
        return list(starmap(IdPage, await self._read(removed_ids.READ, (json.dumps(list(fingerprints)),))))

    async def write_id_pages(self, groups: Sequence[Sequence[IdPage]]) -> None:
        await self._open_writer().run(lambda db: removed_ids.write(db, groups), pages=lambda: 4 * len(groups))

    async def remove_records(self, removals: Sequence[Removal]) -> list[bool]:
        pages = sum(8 + 4 * (gap.last - gap.first + 1) for each in removals for gap in each.gaps)
        return await self._open_writer().run(lambda db: removal.remove(db, removals), pages=lambda: pages)

    # ------------------------------------------------------------------------------------------------------- copies

    async def read_rows(self, table: str, *, after: Row, limit: int) -> Sequence[Row]:
        if table == "gap":
            return await all_rows(self.gap_tables, after=after[0], limit=limit)
        return await self._read(rows.READ[table], (*after, limit))

    async def add_rows(self, table: str, rows_: Sequence[Row]) -> None:
        await self._open_writer().run(lambda db: rows.add(db, table, rows_), pages=lambda: len(rows_))

    async def clear_rows(self) -> None:
        await self._open_writer().run(rows.clear)


class _SnapshotGroup:
    """Snapshots that will be stored together."""

    __slots__ = ("snapshots", "task")

    def __init__(self) -> None:
        self.snapshots: list[tuple[StoredSnapshot, int]] = []
        self.task: asyncio.Task[None] | None = None
