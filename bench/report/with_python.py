"""Event sourcing without a framework: the examples' rules and a SQLite log. Ray's actors use the same class."""

import sqlite3
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, Final, get_args

from msgspec import msgpack

from bench.report.driver import Actors
from bench.report.workloads import APPLICATIONS, Request, Workload

# The same durability as actorkit's SQLite journal.
_SETUP: Final = """
PRAGMA journal_mode=WAL;
PRAGMA synchronous=FULL;
PRAGMA fullfsync=1;
CREATE TABLE IF NOT EXISTS events (actor TEXT, version INTEGER, kind TEXT, payload BLOB, PRIMARY KEY (actor, version))
    WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS snapshots (actor TEXT, version INTEGER, state BLOB, PRIMARY KEY (actor, version))
    WITHOUT ROWID;
"""


class LoggedActors:
    """Actors that share one log. A reply counts only after the next ``commit``."""

    def __init__(self, application: str, path: Path, snapshot_interval: int) -> None:
        self._application = APPLICATIONS[application]
        self._interval = snapshot_interval
        self._decoders = {kind.__name__: msgpack.Decoder(kind) for kind in get_args(self._application.event)}
        self._states: defaultdict[str, Any] = defaultdict(self._application.state)
        self._versions: Counter[str] = Counter()
        self._events: list[tuple[str, int, str, bytes]] = []
        self._snapshots: list[tuple[str, int, bytes]] = []
        self._db = sqlite3.connect(path)
        self._db.executescript(_SETUP)

    def handle(self, request: Request) -> Any:
        actor, state = request.actor, self._states[request.actor]
        reply, event = self._application.handle(state, request)
        if event is not None:
            version = self._versions[actor] = self._versions[actor] + 1
            self._events.append((actor, version, type(event).__name__, msgpack.encode(event)))
            if self._interval and version % self._interval == 0:
                self._snapshots.append((actor, version, msgpack.encode(state)))
        return reply

    def commit(self) -> None:
        """Stores the new events and snapshots in one transaction, with one disk flush."""
        if self._events:
            with self._db:
                self._db.executemany("INSERT INTO events VALUES (?, ?, ?, ?)", self._events)
                self._db.executemany("INSERT INTO snapshots VALUES (?, ?, ?)", self._snapshots)
            self._events, self._snapshots = [], []

    def recover(self, actor: str, version: int) -> Any:
        snapshot = self._db.execute(
            "SELECT version, state FROM snapshots WHERE actor = ? AND version <= ? ORDER BY version DESC LIMIT 1",
            (actor, version),
        ).fetchone()
        if snapshot is None:
            after, state = 0, self._application.state()
        else:
            after, state = snapshot[0], msgpack.decode(snapshot[1], type=self._application.state)
        for kind, payload in self._db.execute(
            "SELECT kind, payload FROM events WHERE actor = ? AND version > ? AND version <= ? ORDER BY version",
            (actor, after, version),
        ):
            self._application.apply(state, self._decoders[kind].decode(payload))
        return state

    def snapshots(self) -> int:
        return self._db.execute("SELECT count(*) FROM snapshots").fetchone()[0]

    def close(self) -> None:
        self._db.close()


class _InProcess:
    def __init__(self, live: LoggedActors, second: LoggedActors) -> None:
        self._live = live
        self._second = second

    async def send(self, requests: list[Request]) -> list[Any]:
        replies = [self._live.handle(request) for request in requests]
        self._live.commit()
        return replies

    async def recover(self, actor: str, version: int) -> Any:
        return self._second.recover(actor, version)

    async def snapshots(self) -> int:
        return self._second.snapshots()


@asynccontextmanager
async def start(workload: Workload, directory: Path) -> AsyncGenerator[Actors]:
    arguments = workload.application, directory / "log.db", workload.snapshot_interval
    with closing(LoggedActors(*arguments)) as live, closing(LoggedActors(*arguments)) as second:
        yield _InProcess(live, second)
