"""A journal in PostgreSQL, for processes on any number of machines.

Durable means what the server means by it: on its disk, and on that of a synchronous standby where it has one. Appends
have a connection of their own, and so has the member, so that it announces itself whatever else is asked; the rest
shares a few.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import starmap
from typing import Any, Final

import structlog

from actorkit.errors import ConfigurationError, JournalError, JournalUnavailable, NamespaceMismatch
from actorkit.journal.checks import INT64_MAX, STARTS_MAX_BYTES, check_finished, runs_after, shards_of_new
from actorkit.journal.positions import POSITION_BITS, POSITION_MASK
from actorkit.journal.postgres import events, forms, inbox, members, outbox, runs, snapshots
from actorkit.journal.postgres import rows as postgres_rows
from actorkit.journal.postgres.append import PostgresAppender
from actorkit.journal.postgres.connections import Connection, Connections, Contradiction
from actorkit.journal.postgres.migrations import STEPS
from actorkit.journal.postgres.schema import FUNCTIONS, NAMES, is_schema_name
from actorkit.journal.protocols import (
    Acquired,
    Append,
    AppendResult,
    Capabilities,
    DuePage,
    EventForm,
    EventPage,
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
from actorkit.journal.settings import PostgresSettings

__all__ = ["PostgresJournal"]

_log = structlog.get_logger("actorkit.journal")

_SERVER_OLDEST: Final = 14
_APPENDS_WAITING_MAX: Final = 64
_SECRET_BYTES: Final = 32
_MAY_CREATE = """SELECT CASE WHEN to_regnamespace($1) IS NULL THEN has_database_privilege(current_database(), 'CREATE')
    ELSE has_schema_privilege($1, 'CREATE') END"""
_MAY_NOT = """
    SELECT privilege || ' on ' || relname FROM pg_class, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) AS privilege
        WHERE relnamespace = $1::regnamespace AND relname = ANY($2::text[]) AND NOT has_table_privilege(oid, privilege)
    UNION ALL SELECT 'EXECUTE on ' || proname FROM pg_proc WHERE pronamespace = $1::regnamespace
        AND proname = ANY($2::text[]) AND NOT has_function_privilege(oid, 'EXECUTE')
    LIMIT 5"""
_LOOPBACK = "127.0.0.1"


def _address_on_the_way_to(server: str | None) -> str:
    """Returns the address from which this machine reaches the server; a server of ``None`` is on this machine."""
    if server is None or ip_address(server).is_loopback:
        return _LOOPBACK
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            # Nothing is sent: the system only chooses the way.
            probe.connect((server, 9))
        except OSError:
            return _LOOPBACK
        host: str = probe.getsockname()[0]
    return f"[{host}]" if family == socket.AF_INET6 else host


class PostgresJournal:
    """A whole ``Store`` in one schema of a database. It may be opened again after ``close``."""

    def __init__(
        self,
        url: str,
        *,
        schema: str = "actorkit",
        settings: PostgresSettings = PostgresSettings(),  # noqa: B008 - frozen
    ) -> None:
        if not is_schema_name(schema):
            raise ConfigurationError(f"the schema {schema!r} is not written in small letters, digits and _")
        self._url = url
        self._schema = schema
        self._settings = settings
        self.capabilities = Capabilities(
            durable=True,
            multi_process=True,
            gapless_positions=True,
            multi_stream_atomic=True,
            payload_max_bytes=settings.payload_max_bytes,
        )
        self.shards = 0
        self.secret = b""
        self.local_host = _LOOPBACK
        self._generation = 0
        self._timeline = 1
        self._rest = self._members = self._appends = self._inbox = self._connections(1)
        self._appender: PostgresAppender | None = None
        self._append_lock = asyncio.Lock()
        self._appends_waiting = 0

    def _connections(self, most: int) -> Connections:
        return Connections(self._url, self._schema, self._settings, most=most, newest=self._newest)

    def _newest(self, timeline: int) -> int:
        """The newest time line of which anybody has heard."""
        if self.secret and timeline > self._timeline:
            _log.warning("journal.promoted", timeline=timeline, hint="a standby has taken over")
        self._timeline = max(timeline, self._timeline)
        return self._timeline

    @property
    def generation(self) -> int:
        """Grows while the journal is open, too: by each standby that was promoted."""
        return self._generation + self._timeline - 1

    async def open(self, shards: int | None, *, copy_of: int = 0) -> None:
        """Opens it as the protocol says; raises ``ConfigurationError`` for what is no journal, or a newer one."""
        await self.close()
        rest = self._connections(self._settings.connections_max)
        meta = await rest.prepare(lambda connection: self._prepare(connection, shards))
        check_finished(rest.place, meta["generation"], copy_of)
        self.shards, self._generation, self.secret = meta["shards"], meta["generation"], meta["secret"]
        # Two for the member: an acquisition may wait for appends, its announcements may not.
        self._rest, self._members, self._appends = rest, self._connections(2), self._connections(1)
        self._inbox = self._connections(1)
        self._appender = PostgresAppender(self._appends, shards=self.shards, settings=self._settings)
        self._append_lock = asyncio.Lock()
        self._appends_waiting = 0

    async def _prepare(self, connection: Connection, shards: int | None) -> dict[str, Any]:
        """Creates the tables unless they are there, and returns what they say of themselves."""
        place, schema = self._rest.place, self._schema
        if connection.get_server_version().major < _SERVER_OLDEST:
            raise ConfigurationError(f"{place}: PostgreSQL {_SERVER_OLDEST} or newer is needed")
        if await connection.fetchval("SHOW fsync") == "off":
            _log.warning(
                "journal.not_durable", place=place, hint="the server runs with fsync=off: a power cut loses data"
            )
        async with connection.transaction():
            if not await self._find(connection):
                await self._create(connection, shards_of_new(shards))
            meta: dict[str, Any] = dict(await connection.fetch("SELECT name, value FROM meta"))
        self._check_version(meta["schema"])
        if meta["schema"] < len(STEPS):
            raise ConfigurationError(
                f"{place} has version {meta['schema']} of the journal in {schema}, and this program needs {len(STEPS)}"
                ": run `actorkit journal upgrade` with this URL; nodes that run go on meanwhile"
            )
        if missing := await connection.fetch(_MAY_NOT, schema, NAMES):
            raise ConfigurationError(
                f"{place}: the role {await connection.fetchval('SELECT current_user')} lacks "
                f"{', '.join(row[0] for row in missing)} in {schema}: grant it SELECT, INSERT, UPDATE and DELETE on "
                "all its tables, and EXECUTE on its functions"
            )
        if shards is not None and meta["shards"] != shards:
            raise NamespaceMismatch("shards", meta["shards"], shards)
        meta["secret"] = await connection.fetchval("SELECT secret FROM secret")
        self.local_host = _address_on_the_way_to(await connection.fetchval("SELECT host(inet_server_addr())"))
        return meta

    async def _find(self, connection: Connection) -> bool:
        """True if there is a journal. Whoever comes second finds what the first has made: that one is waited for."""
        await connection.execute(f"SELECT pg_advisory_xact_lock(hashtext('actorkit {self._schema}'))")
        return bool(await connection.fetchval("SELECT to_regclass($1) IS NOT NULL", f"{self._schema}.meta"))

    def _check_version(self, version: int) -> None:
        if version > len(STEPS):
            raise ConfigurationError(
                f"{self._rest.place} has version {version} of the journal in {self._schema}, and this program knows "
                f"only {len(STEPS)}: install the newer version of actorkit that has upgraded it"
            )

    async def _create(self, connection: Connection, shards: int) -> None:
        if not await connection.fetchval(_MAY_CREATE, self._schema):
            raise ConfigurationError(
                f"{self._rest.place} has no journal in {self._schema}, and the role "
                f"{await connection.fetchval('SELECT current_user')} may not create one: run `actorkit journal init` "
                "as one that may"
            )
        # Who may not create schemas may have been given one.
        if not await connection.fetchval("SELECT to_regnamespace($1) IS NOT NULL", self._schema):
            await connection.execute(f"CREATE SCHEMA {self._schema}")
        await connection.execute("".join(STEPS) + FUNCTIONS)
        await connection.execute(f"""
            INSERT INTO meta VALUES ('schema', {len(STEPS)}), ('shards', {shards}), ('generation', 1),
                ('joined', 0);
            INSERT INTO shard SELECT n, 0, 0 FROM generate_series(0, {shards - 1}) AS n;
            INSERT INTO lease SELECT n, 0, '' FROM generate_series(0, {shards - 1}) AS n""")  # noqa: S608 - numbers
        await connection.execute("INSERT INTO secret VALUES ($1)", os.urandom(_SECRET_BYTES))

    async def find(self) -> None:
        if not await self._connections(1).prepare(self._find):
            raise ConfigurationError(
                f"there is no journal in {self._schema} of {self._rest.place}: `actorkit journal init` makes one"
            )

    async def upgrade(self) -> None:
        """Brings the tables to this program's version, in one transaction; nodes of the version before may run."""

        async def upgrade(connection: Connection) -> None:
            async with connection.transaction():
                await self._find(connection)
                version = await connection.fetchval("SELECT value FROM meta WHERE name = 'schema'")
                self._check_version(version)
                if version < len(STEPS):
                    await connection.execute("".join(STEPS[version:]) + FUNCTIONS)
                    await connection.execute("UPDATE meta SET value = $1 WHERE name = 'schema'", len(STEPS))

        await self._connections(1).prepare(upgrade, may_last=True)

    async def close(self) -> None:
        self._appender = None
        for connections in (self._appends, self._members, self._inbox, self._rest):
            await connections.close()

    # ------------------------------------------------------------------------------------------------------ journal

    async def append(self, batch: Sequence[Append]) -> list[AppendResult]:
        if self._appends_waiting >= _APPENDS_WAITING_MAX:
            raise JournalUnavailable(f"{self._appends.place}: {self._appends_waiting} batches are waiting already")
        self._appends_waiting += 1
        try:
            async with self._append_lock:
                if self._appender is None:
                    raise JournalUnavailable(f"{self._appends.place}: the journal is not open")
                return await self._appender.append(batch)
        finally:
            self._appends_waiting -= 1

    async def read_stream(self, stream: str, *, after: int, limit: int) -> list[Recorded]:
        rows = await self._rest.read(events.READ_STREAM, _bytes(stream), max(after, 0), max(limit, 0))
        return [events.recorded(row) for row in rows]

    async def read_events(self, stream: str, *, after: int, limit: int) -> EventPage:
        arguments = _bytes(stream), max(after, 0), max(limit, 0), self._settings.replay_max_bytes
        return events.events_of(await self._rest.read(events.READ_EVENTS, *arguments))

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        start = shard << POSITION_BITS
        rows = await self._rest.read(events.READ_LOG, start + max(after, 0), start + POSITION_MASK, max(limit, 0))
        return [events.recorded(row) for row in rows]

    async def read_logs(self, ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        wanted = [(shard << POSITION_BITS, *ends) for shard, ends in sorted(ranges.items()) if ends[0] < ends[1]]
        first = [start + max(after, 0) for start, after, _ in wanted]
        last = [start + until for start, _, until in wanted]
        return [events.recorded(row) for row in await self._rest.read(events.READ_LOGS, first, last)]

    async def find_key(self, stream: str, key: str, *, since_us: int) -> Recorded | None:
        rows = await self._rest.read(events.FIND_KEY, _bytes(stream), since_us, _bytes(key))
        return events.recorded(rows[0]) if rows else None

    async def recent_keys(self, stream: str, *, since_us: int, limit: int) -> list[Recorded]:
        rows = await self._rest.read(events.RECENT_KEYS, _bytes(stream), since_us, max(limit, 0))
        return [events.recorded(row) for row in rows]

    async def count_keys(self, stream: str, *, since_us: int) -> int:
        rows = await self._rest.read(events.COUNT_KEYS, _bytes(stream), since_us)
        count: int = rows[0][0]
        return count

    async def streams(self, type: str, *, after: str, limit: int) -> list[str]:
        first, end = _range_of(type)
        names = _bytes(first), _bytes(end), _bytes(after)
        return [row[0].decode() for row in await self._rest.read(events.STREAMS, *names, max(limit, 0))]

    async def read_starts(self, streams: Sequence[str], *, limit: int) -> list[StreamStart]:
        names = [_bytes(stream) for stream in streams]
        rows = await self._rest.read(events.READ_STARTS, names, max(limit, 0), STARTS_MAX_BYTES)
        return events.starts_of(len(streams), rows)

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
                await self._rest.write("SELECT tidy($1, $2)", [row[2] for row in empty], [row[3] for row in empty])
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
        return bool((await self._rest.write("SELECT retry_refused($1)", id))[0][0])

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

    async def count_runs(self) -> dict[tuple[str, str], int]:
        rows = await self._rest.read(runs.COUNT_RUNS)
        return {(type.decode(), phase.decode()): count for type, phase, count in rows}

    # ---------------------------------------------------------------------------------------------------- snapshots

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        arguments = _bytes(snapshot.stream), snapshot.sequence, snapshot.time_us, snapshot.payload, max(keep, 0)
        await self._rest.write("SELECT save_snapshot($1, $2, $3, $4, $5)", *arguments)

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
            "SELECT * FROM announce($1, $2, $3, $4, $5)", _bytes(member), record, joins, *still
        )
        return [Presence(name.decode(), *rest) for name, *rest in rows]

    async def depart(self, member: str) -> None:
        await self._members.write("DELETE FROM member WHERE member = $1", _bytes(member))

    async def acquire(self, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
        rows = await self._members.write("SELECT * FROM acquire($1, $2)", list(shards), _bytes(owner))
        answers: dict[int, Acquired | Held] = {}
        for shard, taken, epoch, head, holder in rows:
            answers[shard] = Acquired(shard, epoch, head) if taken else Held(shard, epoch, holder.decode())
        return [answers[shard] for shard in shards]

    async def release(self, epochs: Mapping[int, int], *, owner: str) -> None:
        await self._members.write("SELECT release($1, $2, $3)", list(epochs), list(epochs.values()), _bytes(owner))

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
        number: int = (await self._rest.write("SELECT enter_release($1)", _bytes(digest)))[0][0]
        return number

    async def forget_forms(self, type: str, event: str | None = None) -> int:
        names = _bytes(type), None if event is None else _bytes(event)
        return len(await self._rest.write(forms.FORGET_FORMS, *names))

    # ------------------------------------------------------------------------------------------------------- copies

    async def read_rows(self, table: str, *, after: Row, limit: int) -> Sequence[Row]:
        return [tuple(row) for row in await self._rest.read(postgres_rows.READ[table], *after, limit)]

    async def add_rows(self, table: str, rows: Sequence[Row]) -> None:
        try:
            await self._rest.write(postgres_rows.ADD[table], *map(list, zip(*rows, strict=True)))
        except Contradiction as error:
            raise JournalUnavailable(f"{self._rest.place}: somebody else is copying into it: {error}") from error

    async def clear_rows(self) -> None:
        await self._rest.write(postgres_rows.CLEAR)

    # -------------------------------------------------------------------------------------------------------- inbox

    def watch_inbox(self, wake: Callable[[], None]) -> None:
        self._inbox.on_notice(f"{self._schema}.inbox", wake)

    async def last_posted(self) -> int:
        number: int = (await self._inbox.read("SELECT coalesce(max(number), 0) FROM inbox"))[0][0]
        return number

    async def read_inbox(self, *, after: int, limit: int) -> list[Posted]:
        return list(starmap(Posted, await self._inbox.read(inbox.READ_INBOX, after, limit)))

    async def take_in(self, taken: Sequence[Taken], *, time_us: int) -> None:
        numbers, shards, streams, calls, refusals = map(list, zip(*taken, strict=True))
        names = [_bytes(stream) for stream in streams]
        await self._inbox.write(
            "SELECT take_in($1, $2, $3, $4, $5, $6)", numbers, shards, names, calls, refusals, time_us
        )


def _range_of(type: str) -> tuple[str, str]:
    """Returns the half-open range of the names of this type's streams: "0" comes after "/"."""
    return f"{type}/", f"{type}0"


def _bytes(text: str) -> bytes:
    """A name as it is stored. One that is no Unicode text cannot have been, and finds nothing."""
    return text.encode(errors="surrogatepass")
