"""A synchronous standby whose acknowledgements are delayed, as those from a second zone would be."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.compare.processes import ANSWER_MAX_S, PeerFailed, Postgres, server_cpu_s
from bench.compare.service.distance import Way, way_to
from tests.support.postgres import PostgresServer

_SMALLEST_WRITE = "SELECT pg_logical_emit_message(true, '', '')"


class Standby:
    """A second server, on the same disk and cores. Create it before the first start of the primary."""

    def __init__(self, primary: Postgres, directory: Path) -> None:
        directory.mkdir()
        self._primary = primary
        self._server = PostgresServer(directory, copy_of=primary.server)
        self._server.options |= primary.server.options | {"listen_addresses": "", "wal_receiver_create_temp_slot": "on"}
        self._database = f"postgresql://postgres@127.0.0.1:{primary.port}/postgres"
        self._way = Way()

    @contextmanager
    def following(self, delay_ms: float) -> Iterator[None]:
        """During the block, every commit of the running primary waits until the standby has synced it."""
        with way_to(self._primary.port, delay_ms, self._server.directory) as way:
            self._way = way
            self._server.options["primary_conninfo"] = way.url(self._database)
            try:
                self._server.start()
                self._become_synchronous()
                yield
            finally:
                self._server.stop()

    def _become_synchronous(self) -> None:
        self._primary.run(self._database, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()")
        until_s = time.monotonic() + ANSWER_MAX_S
        while self._primary.run(self._database, "SELECT sync_state FROM pg_stat_replication") != ["sync"]:
            if time.monotonic() > until_s:
                log = (self._server.directory / "log").read_text(errors="replace")
                raise PeerFailed(f"the standby did not become synchronous: {log[-500:]}")
            time.sleep(0.1)

    def commit_ms(self) -> float:
        """The median time of the smallest commit."""
        return Way().round_trip_ms(self._database, _SMALLEST_WRITE)

    def cpu_s(self) -> float:
        return server_cpu_s(self._server)

    def proxy_cpu_s(self) -> float:
        return self._way.cpu_s()
