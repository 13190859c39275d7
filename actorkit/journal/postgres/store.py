"""A journal in PostgreSQL, for processes on any number of machines.

Durable means what the server means by it: on its disk, and on that of a synchronous standby where it has one. All
statements share one small pool, in which appends and heartbeats go first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from actorkit._postgres.address import check_schema_name, parse_address
from actorkit._postgres.advertising import LOOPBACK, local_host
from actorkit._postgres.dsn import PasswordSource
from actorkit._postgres.pool import Pool
from actorkit._postgres.servers import Servers
from actorkit.errors import ConfigurationError, JournalError, JournalUnavailable, NamespaceMismatch
from actorkit.journal.archive.index import without_mark
from actorkit.journal.archive.reader import ArchiveReader
from actorkit.journal.bulk import AskedKey, Skimmed
from actorkit.journal.checks import INT64_MAX, STARTS_MAX_BYTES, check_finished, runs_after, shards_of_new
from actorkit.journal.features import FeatureMarker, Heartbeats, features_in
from actorkit.journal.listing import ScannedStream, live_streams
from actorkit.journal.packed_gaps import all_rows, with_packed
from actorkit.journal.positions import POSITION_BITS, log_ranges
from actorkit.journal.postgres import (
    archive,
    events,
    forms,
    inbox,
    members,
    outbox,
    removal,
    removed_ids,
    runs,
    snapshots,
    standby,
)
from actorkit.journal.postgres import rows as postgres_rows
from actorkit.journal.postgres.append import PostgresAppender
from actorkit.journal.postgres.browsing import PostgresBrowser
from actorkit.journal.postgres.connections import Connection, Connections, Contradiction
from actorkit.journal.postgres.gap_pages import PostgresGapTables
from actorkit.journal.postgres.links import build_index
from actorkit.journal.postgres.setup import Setup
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
    Posted,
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
    Taken,
)
from actorkit.journal.removal import Gap, PendingOrigin, Removal
from actorkit.journal.removed_ids import IdPage
from actorkit.journal.settings import PostgresSettings
from actorkit.journal.standby import StandbyState

__all__ = ["PostgresJournal"]

_APPENDS_WAITING_MAX: Final = 64


class PostgresJournal:
    """A `Store` in one schema of a PostgreSQL database. It may be opened again after `close`.

    Args:
        url: A `postgresql://` URL or a libpq connection string.
        schema: The schema. Overrides `?schema=` in the URL; the default is `actorkit`.
        settings: Pool sizes, timeouts and limits.
        password: A function that returns the password for each new connection, for passwords that rotate.
    """

    removes_records = True
    counts_removals = True

    def __init__(
        self,
        url: str,
        *,
        schema: str | None = None,
        settings: PostgresSettings = PostgresSettings(),  # noqa: B008 - frozen
        password: PasswordSource | None = None,
    ) -> None:
        self._address = parse_address(url)
        self._schema = (self._address.schema or "actorkit") if schema is None else check_schema_name(schema)
        if self._address.read_only and len(self._address.hosts) > 1:
            raise ConfigurationError(
                f"{self._address.place} has read_only=true and several hosts, which may be at different positions. "
                "Name only one host."
            )
        self._settings = settings
        self._password = password
        self.capabilities = Capabilities(
            durable=True,
            multi_process=True,
            gapless_positions=True,
            multi_stream_atomic=True,
            payload_max_bytes=settings.payload_max_bytes,
        )
        self.shards = 0
        self.secret = b""
        self.identity = 0
        """The identity of the journal that this one is a copy of, or 0. Known once it is open."""
        self._has_id_pages = False
        self.revision = 0
        """The number of ``migrations.REVISIONS`` that the journal had when it was opened."""
        self.local_host = LOOPBACK
        self._channel = ""
        self._has_origins = False
        self._pool = self._new_pool()
        self._pool.is_closed = True
        self._rest = self._browsing = self._members = self._leases = self._appends = self._connections(1)
        self.archive = self._new_archive()
        self.gap_tables = PostgresGapTables(self._rest.read, self._rest.write)
        self._appender: PostgresAppender | None = None
        self._append_lock = asyncio.Lock()
        self._appends_waiting = 0
        self._features = FeatureMarker(self, self._mark)

    def _new_pool(self) -> Pool:
        servers, size = (
            Servers(self._address, self._schema, self._settings, self._password),
            self._settings.connections_max,
        )
        return Pool(servers, self._settings, size=size, most=size + 2)

    def _connections(self, most: int, *, urgent: bool = False) -> Connections:
        return Connections(self._pool, self._settings, most=most, urgent=urgent)

    def _new_archive(self) -> ArchiveReader:
        return ArchiveReader(self, archive.PostgresArchiveIndex(self._rest), self._settings.archive)

    def _setup(self, connection: Connection) -> Setup:
        return Setup(connection, self._address.place, self._schema)

    @property
    def generation(self) -> int:
        """Increases with each promotion, restore or major upgrade, even while the journal is open."""
        return self._pool.servers.succession.generation

    async def open(self, shards: int | None, *, copy_of: int = 0) -> None:
        """Opens the store as `KeptStore.open` describes, with `shards` and `copy_of`.

        Raises:
            ConfigurationError: The schema holds something other than a journal, or a journal of another version.
        """
        await self.close()
        self._has_origins = False
        pool = self._pool = self._new_pool()
        self._rest = self._connections(max(self._settings.connections_max - 1, 1))
        self._browsing = self._connections(1)
        try:
            created, server = await self._rest.prepare(lambda connection: self._prepare(connection, shards, copy_of))
            if created:
                # The first write records where the journal lives, so that even the earliest dump says so.
                await self._rest.write("SELECT 1")
            assert pool.servers.host is not None
            self.local_host = await local_host(pool.servers.host, server, timeout_s=self._settings.connect_timeout_s)
        except BaseException:
            await pool.close()
            raise
        # An acquisition may wait for appends, and a heartbeat must not wait for it.
        self._appends, self._leases = self._connections(1, urgent=True), self._connections(1, urgent=True)
        self._members = self._connections(2, urgent=True)
        self.archive = self._new_archive()
        self.gap_tables = PostgresGapTables(self._rest.read, self._rest.write)
        self._appender = PostgresAppender(self._appends, shards=self.shards, settings=self._settings)
        self._append_lock = asyncio.Lock()
        self._appends_waiting = 0
        self._features = FeatureMarker(self, self._mark)

    async def _prepare(self, connection: Connection, shards: int | None, copy_of: int) -> tuple[bool, str | None]:
        """Creates or checks the tables. Returns whether it has created them, and the server's own address."""
        setup, read_only = self._setup(connection), self._address.read_only
        if created := not await setup.find():
            if read_only:
                raise self._no_journal()
            await setup.create(shards_of_new(shards))
        meta = await setup.check(read_only=read_only)
        if shards is not None and meta["shards"] != shards:
            raise NamespaceMismatch("shards", meta["shards"], shards)
        check_finished(self._address.place, meta["generation"], copy_of)
        self.shards, self.revision = meta["shards"], meta.get("revision", 0)
        self.identity = meta.get("identity", 0)
        self.secret = await connection.fetchval("SELECT secret FROM secret")
        self._channel = await connection.fetchval(inbox.CHANNEL, self._schema)
        server = await connection.fetchval("SELECT host(inet_server_addr())")
        if not read_only:
            self.revision = await setup.try_to_revise(self.revision)
        return created, server

    def _no_journal(self) -> ConfigurationError:
        return ConfigurationError(
            f"There is no journal in {self._schema} of {self._address.place}. Check the URL, or create one with "
            "`actorkit journal init`."
        )

    async def find(self) -> None:
        if not await self._connections(1).prepare(lambda connection: self._setup(connection).find()):
            raise self._no_journal()

    async def upgrade(self) -> None:
        """Migrates the tables in one transaction. Nodes of the previous version may keep running."""

        async def upgrade(connection: Connection) -> None:
            setup = self._setup(connection)
            if not await setup.find():
                raise self._no_journal()
            await setup.upgrade()

        await self._connections(1).prepare(upgrade, may_last=True)
        await self._connections(1).maintain(lambda connection: build_index(connection, self._schema))

    async def close(self) -> None:
        self._appender = None
        self.archive.loader.close()
        await self._pool.close()

    # ----------------------------------------------------------------------------------------------------- standbys

    @property
    def read_only(self) -> bool:
        return self._address.read_only

    def allow_standby(self) -> None:
        if len(self._address.hosts) == 1:
            self._address = replace(self._address, read_only=True)
            self._pool = self._new_pool()
            self._pool.is_closed = True

    async def standby_state(self) -> StandbyState:
        return await standby.read_state(self._rest, self._schema)

    async def require_standby(self, required: bool) -> None:
        await self._rest.prepare(lambda connection: standby.set_requirement(connection, self._schema, required))

    # ------------------------------------------------------------------------------------------------------ journal

    async def append(self, batch: Sequence[Append]) -> list[AppendResult]:
        if self._appends_waiting >= _APPENDS_WAITING_MAX:
            raise JournalUnavailable(
                f"{self._appends_waiting} batches are waiting for {self._appends.place} already. Retry later."
            )
        self._appends_waiting += 1
        try:
            async with self._append_lock:
                if self._appender is None:
                    raise JournalUnavailable(f"The journal at {self._appends.place} is not open.")
                return await self._appender.append(batch)
        finally:
            self._appends_waiting -= 1

    async def read_stream(self, stream: str, *, after: int, limit: int) -> list[Recorded]:
        rows = await self._rest.read(events.READ_STREAM, _bytes(stream), max(after, 0), max(limit, 0))
        return await self.archive.stream([events.recorded(row) for row in rows], stream, after, limit)

    async def read_events(self, stream: str, *, after: int, limit: int) -> EventPage:
        arguments = _bytes(stream), max(after, 0), max(limit, 0), self._settings.replay_max_bytes
        page = events.events_of(await self._rest.read(events.READ_EVENTS, *arguments))
        return await self.archive.events(page, stream, after, limit)

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        return await self.archive.log(shard, after, limit)

    async def read_logs(self, ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        wanted = [(shard << POSITION_BITS, *ends) for shard, ends in sorted(ranges.items()) if ends[0] < ends[1]]
        first = [start + max(after, 0) for start, after, _ in wanted]
        last = [start + until for start, _, until in wanted]
        rows = await self._rest.read(events.READ_LOGS, first, last)
        return await self.archive.logs([events.recorded(row) for row in rows], ranges)

    async def find_key(self, stream: str, key: str, *, since_us: int) -> Recorded | None:
        rows, archived = without_mark(await self._rest.read(archive.FIND_KEY, _bytes(stream), since_us, _bytes(key)))
        found = events.recorded(rows[0]) if rows else None
        return await self.archive.key(found, stream, key, since_us) if archived else found

    async def find_keys(self, asked: Sequence[AskedKey]) -> list[bytes | None]:
        streams, keys = [_bytes(stream) for stream, _, _ in asked], [_bytes(key) for _, key, _ in asked]
        times = [since_us for _, _, since_us in asked]
        rows, archived = without_mark(await self._rest.read(archive.FIND_KEYS, streams, keys, times))
        found: list[bytes | None] = [None] * len(asked)
        for n, outcome in rows:
            found[n - 1] = outcome
        return await self.archive.keys(found, asked) if archived else found

    async def skim_events(self, stream: str, *, first: int, last: int) -> Skimmed:
        ((times_us, metadata),) = await self._rest.read(events.SKIM_EVENTS, _bytes(stream), first, last)
        return Skimmed(times_us or [], metadata or b"")

    async def recent_keys(self, stream: str, *, since_us: int, limit: int) -> list[Recorded]:
        rows, archived = without_mark(
            await self._rest.read(archive.RECENT_KEYS, _bytes(stream), since_us, max(limit, 0))
        )
        found = [events.recorded(row) for row in rows]
        return await self.archive.recent_keys(found, stream, since_us, limit) if archived else found

    async def count_keys(self, stream: str, *, since_us: int) -> int:
        rows, archived = without_mark(await self._rest.read(archive.COUNT_KEYS, _bytes(stream), since_us))
        found: int = rows[0][0] if rows else 0
        return await self.archive.count_keys(found, stream, since_us) if archived else found

    async def streams(self, type: str, *, after: str, limit: int) -> list[str]:
        return await live_streams(self, type, after=after, limit=limit)

    async def scan_streams(self, type: str, *, after: str, limit: int) -> list[ScannedStream]:
        first, end = _range_of(type)
        names = _bytes(first), _bytes(end), _bytes(after)
        rows = await self._rest.read(events.SCAN_STREAMS, *names, max(limit, 0))
        return [ScannedStream(name.decode(), *rest) for name, *rest in rows]

    async def read_starts(self, streams: Sequence[str], *, limit: int) -> list[StreamStart]:
        names = [_bytes(stream) for stream in streams]
        rows = await self._rest.read(events.READ_STARTS, names, max(limit, 0), STARTS_MAX_BYTES)
        return self.archive.starts(events.starts_of(len(streams), rows))

    # --------------------------------------------------------------------------------------- messages and reminders

    async def read_due(
        self, shards: Sequence[int], *, until_us: int, limit: int, skip: Collection[tuple[str, str, bool]]
    ) -> DuePage:
        skipped = [
            [_bytes(stream) for stream, _, _ in skip],
            [_bytes(name) for _, name, _ in skip],
            [lane for _, _, lane in skip],
        ]
        limit = max(limit, 0)
        rows = await self._rest.read(outbox.FIND_DUE, list(shards), until_us, limit, *skipped)
        chosen, next_us, empty = outbox.chosen_of(rows, until_us, limit)
        if empty:
            with suppress(JournalError):
                await self._rest.write(
                    "SELECT {schema}.tidy($1, $2) WHERE {guard}", [row[2] for row in empty], [row[3] for row in empty]
                )
        if not chosen:
            return DuePage([], next_us)
        columns = [[row[column] for row in chosen] for column in (2, 3, 4)]
        return outbox.due_of(
            chosen, next_us, await self._rest.read(outbox.READ_CALLS, *columns, self._settings.replay_max_bytes)
        )

    async def unsettled(self, settlements: Sequence[Settlement]) -> list[bool]:
        columns = (
            [_bytes(each.sender) for each in settlements],
            [each.number for each in settlements],
            [None if each.name is None else _bytes(each.name) for each in settlements],
        )
        return [row[0] for row in await self._rest.read(outbox.UNSETTLED, *columns)]

    async def read_refused(self, *, after: int, limit: int) -> list[RefusedCall]:
        rows = await self._rest.read(outbox.READ_REFUSED, after, max(limit, 0))
        return [RefusedCall(id, sender.decode(), target.decode(), *rest) for id, sender, target, *rest in rows]

    async def retry_refused(self, id: int) -> bool:
        return bool((await self._rest.write("SELECT {schema}.retry_refused($1) WHERE {guard}", id))[0][0])

    async def drop_refused(self, id: int) -> bool:
        return bool(await self._rest.write("DELETE FROM refused WHERE id = $1 RETURNING id", id))

    # --------------------------------------------------------------------------------------------------------- runs

    async def active_runs(self, shards: Sequence[int], *, after: str, limit: int) -> list[str]:
        rows = await self._rest.read(runs.ACTIVE_RUNS, list(shards), _bytes(after), max(limit, 0))
        return [row[0].decode() for row in rows]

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
        after_step, after_us, after_stream = runs_after(step, after)
        rows = await self._rest.read(
            runs.READ_RUNS,
            _bytes(type),
            _bytes(phase),
            None if step is None else _bytes(step),
            INT64_MAX if until_us is None else until_us,
            _bytes(after_step),
            after_us,
            _bytes(after_stream),
            max(limit, 0),
        )
        return [runs.run_of(row) for row in rows]

    def browser(self) -> PostgresBrowser:
        """Searches and counts for the console and the command line. They use one connection at a time."""
        return PostgresBrowser(self._browsing.read)

    async def count_runs(self) -> dict[tuple[str, str], int]:
        rows = await self._rest.read(runs.COUNT_RUNS)
        return {(type.decode(), phase.decode()): count for type, phase, count in rows}

    # ---------------------------------------------------------------------------------------------------- snapshots

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        arguments = _bytes(snapshot.stream), snapshot.sequence, snapshot.time_us, snapshot.payload, max(keep, 0)
        await self._rest.write("SELECT {schema}.save_snapshot($1, $2, $3, $4, $5) WHERE {guard}", *arguments)

    async def load_snapshots(
        self, stream: str, *, max_sequence: int | None = None, max_time_us: int | None = None, limit: int = 3
    ) -> list[StoredSnapshot]:
        rows = await self._rest.read(snapshots.READ_SNAPSHOTS, _bytes(stream), max_sequence, max_time_us, max(limit, 0))
        return [StoredSnapshot(stream, *row) for row in rows]

    async def delete_snapshots(self, name: str, *, limit: int = 1_000) -> int:
        first, end = (name, f"{name}\0") if "/" in name else _range_of(name) if name else ("", None)
        ends = _bytes(first), None if end is None else _bytes(end)
        return len(await self._rest.write(snapshots.DELETE_SNAPSHOTS, *ends, max(limit, 0)))

    # ------------------------------------------------------------------------------------------- members and leases

    async def announce(
        self, member: str, record: bytes, *, joins: bool = False, gone: Collection[tuple[str, int]] = ()
    ) -> list[Presence]:
        still = [_bytes(other) for other, _ in gone], [beats for _, beats in gone]
        rows = await self._members.write(
            "SELECT * FROM {schema}.announce($1, $2, $3, $4, $5) WHERE {guard}", _bytes(member), record, joins, *still
        )
        return [Presence(name.decode(), *rest) for name, *rest in rows]

    async def depart(self, member: str) -> None:
        await self._members.write("DELETE FROM member WHERE member = $1", _bytes(member))

    async def acquire(self, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
        rows = await self._leases.write(
            "SELECT * FROM {schema}.acquire($1, $2) WHERE {guard}", list(shards), _bytes(owner)
        )
        answers: dict[int, Acquired | Held] = {}
        for shard, taken, epoch, head, holder in rows:
            answers[shard] = Acquired(shard, epoch, head) if taken else Held(shard, epoch, holder.decode())
        return [answers[shard] for shard in shards]

    async def release(self, epochs: Mapping[int, int], *, owner: str) -> None:
        await self._leases.write(
            "SELECT {schema}.release($1, $2, $3) WHERE {guard}", list(epochs), list(epochs.values()), _bytes(owner)
        )

    async def status(self, shards: Sequence[int] | None = None) -> list[ShardStatus]:
        rows = await self._members.read(members.STATUS, None if shards is None else list(shards))
        found = {shard: ShardStatus(shard, owner.decode(), epoch, head) for shard, owner, epoch, head in rows}
        return [found[shard] for shard in (found if shards is None else shards)]

    # -------------------------------------------------------------------------------------------------------- forms

    async def read_forms(self) -> StoredForms:
        found = await self._rest.read(forms.READ_FORMS)
        releases = await self._rest.read(forms.READ_RELEASES)
        return StoredForms(
            [
                EventForm(type.decode(), event.decode(), version, form.decode(), release)
                for type, event, version, form, release in found
            ],
            {digest.decode(): number for digest, number in releases},
        )

    async def enter_release(self, digest: str) -> int:
        number: int = (await self._rest.write("SELECT {schema}.enter_release($1) WHERE {guard}", _bytes(digest)))[0][0]
        return number

    async def forget_forms(self, type: str, event: str | None = None) -> int:
        names = _bytes(type), None if event is None else _bytes(event)
        return len(await self._rest.write(forms.FORGET_FORMS, *names))

    # ----------------------------------------------------------------------------------------------------- features

    async def use_feature(self, feature: Feature) -> None:
        await self._features.use(feature, self.generation)

    async def _mark(self, feature: Feature, stopped: Heartbeats) -> None:
        self.revision = await self._rest.prepare(lambda connection: self._setup(connection).mark(feature, stopped))

    async def features(self) -> frozenset[Feature]:
        return features_in(self._address.place, (name for (name,) in await self._rest.read("SELECT name FROM meta")))

    # ------------------------------------------------------------------------------------------------------ removal

    async def _may_have_origins(self) -> bool:
        """False if the journal has never used deletion or retention. Their tables may then be missing."""
        if not self._has_origins:
            self._has_origins = not {"deletion", "retention"}.isdisjoint(await self.features())
        return self._has_origins

    async def _read_removal(self, statement: str, *arguments: object) -> list[Any]:
        return await self._rest.read(statement, *arguments) if await self._may_have_origins() else []

    async def read_gaps(self, ranges: Mapping[int, tuple[int, int]]) -> list[Gap]:
        if not await self._may_have_origins():
            return []
        wanted = log_ranges(ranges)
        rows = await self._rest.read(removal.READ_GAPS, [each[0] for each in wanted], [each[1] for each in wanted])
        return await with_packed(self.gap_tables, [Gap(*row) for row in rows], ranges)

    async def find_origin(self, stream: str, *, max_sequence: int, max_time_us: int) -> int:
        rows = await self._read_removal(removal.FIND_ORIGIN, _bytes(stream), max_sequence, max_time_us)
        return rows[0][0] if rows else 0

    async def read_origins(self, type: str, *, until_us: int, after: PendingOrigin, limit: int) -> list[PendingOrigin]:
        place = after.time_us, _bytes(after.stream), after.sequence
        rows = await self._read_removal(removal.READ_ORIGINS, _bytes(type), until_us, *place, limit)
        return [PendingOrigin(time_us, stream.decode(), sequence) for time_us, stream, sequence in rows]

    async def read_outcomes(self, stream: str, *, after: int, before: int, limit: int) -> list[Recorded]:
        rows = await self._rest.read(removal.READ_OUTCOMES, _bytes(stream), after, before, limit)
        return await self.archive.outcomes([events.recorded(row) for row in rows], stream, after, before, limit)

    async def read_id_pages(self, fingerprints: Sequence[int]) -> list[IdPage]:
        # Another process may run the revision at any time.
        self._has_id_pages = self._has_id_pages or (await self._rest.read(removed_ids.HAS_TABLE))[0][0]
        rows = await self._rest.read(removed_ids.READ, list(fingerprints)) if self._has_id_pages else []
        return [IdPage(*row) for row in rows]

    async def write_id_pages(self, groups: Sequence[Sequence[IdPage]]) -> None:
        await self._rest.write(removed_ids.WRITE, *removed_ids.arguments_of(groups))

    async def remove_records(self, removals: Sequence[Removal]) -> list[bool]:
        return [row[0] for row in await self._rest.write(removal.REMOVE, *removal.arguments_of(removals))]

    # ------------------------------------------------------------------------------------------------------- copies

    async def read_rows(self, table: str, *, after: Row, limit: int) -> Sequence[Row]:
        if table == "gap":
            return await all_rows(self.gap_tables, after=after[0], limit=limit)
        return [tuple(row) for row in await self._rest.read(postgres_rows.READ[table], *after, limit)]

    async def add_rows(self, table: str, rows: Sequence[Row]) -> None:
        try:
            await self._rest.write(postgres_rows.ADD[table], *map(list, zip(*rows, strict=True)))
        except Contradiction as error:
            raise JournalUnavailable(
                f"Another process is copying into {self._rest.place} ({error}). Run only one copy at a time."
            ) from error

    async def clear_rows(self) -> None:
        await self._rest.write(postgres_rows.CLEAR + (", origin" if await self._may_have_origins() else ""))

    # -------------------------------------------------------------------------------------------------------- inbox

    def watch_inbox(self, wake: Callable[[], None]) -> None:
        self._rest.on_notice(self._channel, wake)

    async def last_posted(self) -> int:
        number: int = (await self._rest.read("SELECT coalesce(max(number), 0) FROM inbox"))[0][0]
        return number

    async def read_inbox(self, *, after: int, limit: int) -> list[Posted]:
        return await inbox.read_inbox(self._rest, after, limit)

    async def take_in(self, taken: Sequence[Taken], *, time_us: int) -> None:
        numbers, shards, streams, calls, refusals = map(list, zip(*taken, strict=True))
        names = [_bytes(stream) for stream in streams]
        await self._rest.write(
            "SELECT {schema}.take_in($1, $2, $3, $4, $5, $6) WHERE {guard}",
            numbers,
            shards,
            names,
            calls,
            refusals,
            time_us,
        )


def _range_of(type: str) -> tuple[str, str]:
    """Returns the half-open range of the names of this type's streams: "0" comes after "/"."""
    return f"{type}/", f"{type}0"


def _bytes(text: str) -> bytes:
    """A name as it is stored. One that is no Unicode text cannot have been, and finds nothing."""
    return text.encode(errors="surrogatepass")
