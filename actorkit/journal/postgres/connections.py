"""Connections to PostgreSQL that come back by themselves, and the meaning of their errors for what was asked.

A statement that the server has refused is surely not stored. One that got no answer may be, and so may one whose wait
for a synchronous standby was given up: the server then says that all is well, and only a notice tells the difference.

Of several hosts all are asked at once, and the one with the newest time line is taken: one may be gone without a word,
and one may be a former primary that does not know that a standby has replaced it. Nothing is read or written there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias, TypeVar
from urllib.parse import parse_qsl, urlencode, urlsplit

import asyncpg as _asyncpg  # type: ignore[import-untyped]
import structlog

from actorkit.errors import AppendUncertain, ConfigurationError, JournalUnavailable
from actorkit.journal.settings import PostgresSettings

__all__ = ["Connection", "Connections", "Contradiction", "Unstorable"]

_log = structlog.get_logger("actorkit.journal")
_T = TypeVar("_T")

asyncpg: Any = _asyncpg
"""The library has no types."""
Connection: TypeAlias = Any
"""An ``asyncpg.Connection``."""

_TIMELINE = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint"
_OTHERS_S: Final = 0.25
"""The time that the other hosts have to answer once one has."""
_NEVER_ASYNCHRONOUS = """SELECT set_config('synchronous_commit', 'on', false)
    WHERE current_setting('synchronous_commit') = 'off'"""
_MISTAKES = (
    asyncpg.ClientConfigurationError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InsufficientPrivilegeError,
)
_FAILURES = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)
"""All that the library raises. ``TimeoutError`` is an ``OSError``."""


class Unstorable(Exception):
    """A value does not fit into its column or index; nothing was stored."""


class Contradiction(Exception):
    """A row is there already; nothing was stored."""


class Connections:
    """A pool of at most ``most`` connections, each for one statement at a time; callers wait for a free one."""

    def __init__(
        self, url: str, schema: str, settings: PostgresSettings, *, most: int, newest: Callable[[int], int]
    ) -> None:
        """``newest`` is told of a time line, and gives the newest one of which anybody was told."""
        self.place = _without_password(url)
        self._urls = _each_host(url)
        self._schema = schema
        self._settings = settings
        self._newest = newest
        self._free = asyncio.Semaphore(most)
        self._idle: list[Connection] = []
        self._all: dict[Connection, int] = {}
        """All connections, each with the time line of its server."""
        self._waiting = 0
        self._closed = False
        self._notices: tuple[str, Callable[..., None]] | None = None
        self._alone: set[Connection] = set()
        """Connections that have committed without the standby that they should have waited for."""

    def on_notice(self, channel: str, call: Callable[[], None]) -> None:
        """Has each new connection listen to a channel of the server."""

        def told(*notice: object) -> None:
            call()

        self._notices = channel, told

    async def close(self) -> None:
        """Closes all connections, also those in use."""
        self._closed = True
        idle, self._idle = self._idle, []
        for connection in self._all.keys() - idle:
            connection.terminate()
        for connection in idle:
            try:
                await connection.close(timeout=self._settings.connect_timeout_s)
            except _FAILURES:
                connection.terminate()
        self._all.clear()

    async def prepare(self, work: Callable[[Connection], Awaitable[_T]], *, may_last: bool = False) -> _T:
        """Does work on a connection of its own, which is closed then.

        Raises ``ConfigurationError`` where trying again would not help, else ``JournalUnavailable``.
        """
        connection = await self._connect()
        try:
            async with asyncio.timeout(None if may_last else self._settings.answer_timeout_s):
                return await work(connection)
        except _MISTAKES as error:
            raise ConfigurationError(f"{self.place} refuses the journal: {error}") from error
        except _FAILURES as error:
            raise JournalUnavailable(f"{self.place}: the journal cannot be opened: {error!r}") from error
        finally:
            self._drop(connection)

    async def read(self, statement: str, *arguments: object) -> list[Any]:
        """The rows of a statement that changes nothing. Raises ``JournalUnavailable``."""
        try:
            return await self.write(statement, *arguments)
        except AppendUncertain:
            # Nothing was to be stored, and the connection may have been lost long ago.
            pass
        try:
            return await self.write(statement, *arguments)
        except AppendUncertain as error:
            raise JournalUnavailable(f"{self.place}: the read got no answer; retry") from error

    async def write(self, statement: str, *arguments: object) -> list[Any]:
        """The rows of a statement that is a transaction of its own.

        Raises ``JournalUnavailable`` if surely nothing was changed, ``AppendUncertain`` if that is not known, and
        ``Unstorable`` or ``Contradiction`` where that is due to the arguments.
        """
        # Given up, asyncpg would ask the server to cancel the statement. That ends a wait for the standby, too, and
        # shows to others what may still be lost. So the statement goes on by itself.
        return await asyncio.shield(asyncio.ensure_future(self._run(statement, arguments)))

    async def _run(self, statement: str, arguments: tuple[object, ...]) -> list[Any]:
        if self._closed:
            raise JournalUnavailable(f"{self.place}: the journal is not open")
        if self._free.locked():
            await self._wait()
        else:
            await self._free.acquire()
        try:
            return await self._ask(self._take_idle() or await self._connect(), statement, arguments)
        finally:
            self._free.release()

    async def _wait(self) -> None:
        """Returns when a connection is free for whoever has called this."""
        if self._waiting >= self._settings.waiting_max:
            raise JournalUnavailable(f"{self.place}: {self._waiting} statements are waiting already")
        self._waiting += 1
        try:
            async with asyncio.timeout(self._settings.answer_timeout_s):
                await self._free.acquire()
        except TimeoutError as error:
            raise JournalUnavailable(f"{self.place}: no connection was free in time; retry") from error
        finally:
            self._waiting -= 1

    async def _ask(self, connection: Connection, statement: str, arguments: tuple[object, ...]) -> list[Any]:
        timer = asyncio.get_running_loop().call_later(self._settings.answer_timeout_s, connection.terminate)
        usable = False
        try:
            rows: list[Any] = await connection.fetch(statement, *arguments)
            usable = connection not in self._alone and self._is_newest(connection)
        except _FAILURES as error:
            translated = self._translate(error)
            # A server that takes no writes any more has been replaced by another one.
            usable = not isinstance(translated, AppendUncertain) and not isinstance(
                error, asyncpg.ReadOnlySQLTransactionError
            )
            raise translated from error
        finally:
            timer.cancel()
            if usable and not self._closed:
                self._idle.append(connection)
            else:
                self._drop(connection)
        if not usable:
            raise AppendUncertain(f"{self.place}: no standby has it, or one took over: what was stored may be lost")
        return rows

    def _translate(self, error: Exception) -> Exception:
        """The meaning of what a statement has raised."""
        text = f"{self.place}: {error} ({type(error).__name__})"
        if isinstance(error, asyncpg.DataError | asyncpg.ProgramLimitExceededError):
            return Unstorable(str(error))
        if isinstance(error, asyncpg.IntegrityConstraintViolationError):
            return Contradiction(str(error))
        if getattr(error, "severity_en", None) == "ERROR":
            return JournalUnavailable(f"{text}: nothing was stored; retry")
        return AppendUncertain(f"{text}: whether the write is stored is unknown")

    def _take_idle(self) -> Connection | None:
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_closed() and self._is_newest(connection):
                return connection
            self._drop(connection)
        return None

    def _is_newest(self, connection: Connection) -> bool:
        """False if a standby has replaced its server since."""
        timeline = self._all.get(connection, 0)
        return timeline >= self._newest(timeline)

    def _drop(self, connection: Connection) -> None:
        connection.terminate()
        self._all.pop(connection, None)
        self._alone.discard(connection)

    async def _connect(self) -> Connection:
        """A new connection to the newest server that takes writes; raises as ``prepare`` does."""
        asked = [asyncio.ensure_future(self._connect_to(url)) for url in self._urls]
        newest: Connection = None
        try:
            late, found = set(asked), False
            while late:
                done, late = await asyncio.wait(
                    late, timeout=_OTHERS_S if found else None, return_when=asyncio.FIRST_COMPLETED
                )
                found = found or any(each.exception() is None for each in done)
                if not done:
                    break
            if not found:
                errors = [error for each in asked if (error := each.exception()) is not None]
                # Others may yet come back where one is set up wrongly.
                raise next((each for each in errors if isinstance(each, JournalUnavailable)), errors[0])
            connections = [each.result() for each in asked if each.done() and each.exception() is None]
            newest = max(connections, key=self._all.__getitem__)
            if not self._is_newest(newest):
                newest = None
                raise JournalUnavailable(f"{self.place}: only a server answers that a standby has replaced")
            return newest
        finally:
            for each in asked:
                if not each.done():
                    each.cancel()
                elif each.exception() is None and each.result() is not newest:
                    self._drop(each.result())

    async def _connect_to(self, url: str) -> Connection:
        settings = self._settings
        connection: Connection = None
        try:
            async with asyncio.timeout(settings.connect_timeout_s):
                connection = await asyncpg.connect(
                    url,
                    target_session_attrs="read-write",
                    server_settings={
                        "application_name": "actorkit",
                        "search_path": self._schema,
                        "default_transaction_isolation": "read committed",
                        # All statements are such as find their rows by an index, whatever their arguments and however
                        # few rows there were when they were planned.
                        "plan_cache_mode": "force_generic_plan",
                        "enable_seqscan": "off",
                        "enable_bitmapscan": "off",
                        "jit": "off",
                        "lock_timeout": f"{int(settings.lock_timeout_s * 1000)}",
                    },
                )
                connection.add_log_listener(self._on_notice)
                self._all[connection] = await connection.fetchval(_TIMELINE)
                await connection.execute(_NEVER_ASYNCHRONOUS)
                if self._notices is not None:
                    channel, call = self._notices
                    await connection.add_listener(channel, call)
            if self._closed:
                raise JournalUnavailable(f"{self.place}: the journal is not open")
        except BaseException as error:
            if connection is not None:
                self._drop(connection)
            if isinstance(error, _MISTAKES):
                raise ConfigurationError(f"{self.place} refuses the journal: {error}") from error
            if isinstance(error, ValueError | OverflowError):
                raise ConfigurationError(f"{self.place} is not the address of a server: {error}") from error
            if isinstance(error, _FAILURES):
                text = f"{self.place} cannot be reached: {error} ({type(error).__name__})"
                raise JournalUnavailable(text) from error
            raise
        return connection

    def _on_notice(self, connection: Connection, notice: Any) -> None:
        # The text may be in any language, and the code is that of all warnings.
        if notice.server_source_function == "SyncRepWaitForLSN":
            self._alone.add(connection)
            _log.warning("journal.standby_not_waited_for", notice=str(notice))


def _without_password(url: str) -> str:
    """The URL as it may stand in errors and logs."""
    scheme, _, rest = url.partition("://")
    return f"{scheme}://{rest.partition('?')[0].rpartition('@')[2]}"


def _each_host(url: str) -> list[str]:
    """A URL for each host that this one names, in its place or as a parameter, as libpq has them."""
    parts = urlsplit(url)
    user, at, places = parts.netloc.rpartition("@")
    if places:
        return [url.replace(parts.netloc, f"{user}{at}{place}", 1) for place in places.split(",")]
    query = dict(parse_qsl(parts.query))
    hosts, ports = query.get("host", "").split(","), query.get("port", "").split(",")
    if len(hosts) == 1:
        return [url]
    address = url.partition("?")[0]
    each = zip(hosts, ports * len(hosts), strict=False)
    return [f"{address}?{urlencode({**query, 'host': host, 'port': port})}" for host, port in each]
