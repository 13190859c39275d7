"""Clusters of the capacity service whose nodes run on virtual cores."""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from bench.compare.processes import Postgres
from bench.compare.scale.clock import VirtualClock
from bench.compare.service.deployments import SETUP_CALLERS, Nodes
from bench.compare.service.loads import creation, reservation

FLUSH_MS = 1
"""The virtual time of a flush of the WAL."""
PATIENT_SETTINGS = """\
cluster.lease_s = 600
sharding.passivate_after_s = 3600
remoting.idle_timeout_s = 120
"""
"""The database measures leases in real time, and all nodes start at once. No heartbeat becomes less frequent."""


class PacedNodes(Nodes):
    """One cluster, whose database is slowed down like its nodes."""

    module = "bench.compare.scale.patient_node"

    def __init__(
        self, processes: int, pools: int, python: Path, postgres: Postgres, parent: Path, clock: VirtualClock
    ) -> None:
        super().__init__(processes, pools, python, postgres, parent)
        self.clock = clock
        config = self._directory / "patient.toml"
        config.write_text(PATIENT_SETTINGS)
        self.options = (f"--config={config}", "--request-deadline-s=60")
        alter = f"ALTER DATABASE {urlsplit(self.database).path[1:]} SET"
        delay_us = FLUSH_MS * 1000 * clock.slowdown
        postgres.run(self.database, f"{alter} commit_siblings = 0", f"{alter} commit_delay = {delay_us}")

    def _environment(self) -> dict[str, str]:
        return super()._environment() | self.clock.environment

    def prepare(self) -> None:
        """Creates the pools, and learns their owners from one reservation in each."""
        self.wait_until_ready()
        callers = SETUP_CALLERS * self.processes
        self.play(map(creation, range(self.pools)), callers=callers)
        self.play(map(reservation, range(self.pools)), callers=callers)


@contextmanager
def in_slow_motion(clusters: Sequence[PacedNodes]) -> Iterator[None]:
    """Starts clusters that share a clock, prepares them in real time, and slows them down. Leaving kills the nodes."""
    clock = clusters[0].clock
    with ExitStack() as stack:
        stack.callback(clock.stop)
        for cluster in clusters:
            stack.enter_context(cluster.running(cluster.database, cluster.processes))
        with ThreadPoolExecutor() as threads:
            list(threads.map(PacedNodes.prepare, clusters))
        clock.start([pid for cluster in clusters for pid in cluster.pids])
        yield
