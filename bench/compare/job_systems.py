"""The job queues that are compared, and the settings that each one tries."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

Settings = dict[str, Any]
"""``callers`` is the number of jobs under way, and ``workers`` that of worker processes. The program reads the rest."""


@dataclass(frozen=True)
class JobSystem:
    name: str
    title: str
    environment: str
    settings: Settings
    changes: tuple[Settings, ...]
    """Each is tried on top of the fastest settings so far."""
    for_latency: Settings
    """The change of ``settings`` for the idle pool."""
    setup: str

    @property
    def module(self) -> str:
        return f"{self.environment}_jobs"

    @property
    def is_peer(self) -> bool:
        return self.environment != "actorkit"


ISOLATED = JobSystem(
    "isolated",
    "actorkit, a process per slot",
    "actorkit",
    {"callers": 256, "workers": 1, "slots": 16, "slots_per_process": 1},
    ({"slots": 32},),
    {"slots": 4},
    "The producer is a node with the default settings, and the worker is `actorkit worker`. Each running job has a "
    "process to itself, which is the default. Neither peer isolates its jobs.",
)
SHARED = JobSystem(
    "shared",
    "actorkit, slots in one process",
    "actorkit",
    {"callers": 256, "workers": 1, "slots": 128, "slots_per_process": 512},
    ({"slots": 512}, {"callers": 512}),
    {},
    "The same, with `--slots-per-process`. The running jobs share a process, as those of the peers do.",
)
DBOS = JobSystem(
    "dbos",
    "DBOS queues",
    "dbos",
    {"callers": 128, "workers": 1, "pool_size": 8, "polling_s": 0.01, "async": False},
    ({"polling_s": 0.1}, {"pool_size": 20}, {"async": True}, {"workers": 2}),
    {"polling_s": 0.001},
    "`DBOSClient` enqueues a workflow without steps, on a queue without a concurrency limit. Workers poll, by default "
    "once a second. The shorter intervals here cost CPU while the queue is empty.",
)
PROCRASTINATE = JobSystem(
    "procrastinate",
    "procrastinate",
    "procrastinate",
    {"callers": 64, "workers": 1, "pool_size": 4, "concurrency": 16, "listen_notify": False, "polling_s": 0.01},
    ({"workers": 2}, {"workers": 4}, {"pool_size": 12, "concurrency": 64}, {"listen_notify": True}),
    {"listen_notify": True, "polling_s": 5},
    "An asynchronous task, on a psycopg pool with autocommit and no connection checks. It stores that a job "
    "succeeded, but no result, and the jobs have no id that deduplicates. Its `batch_defer`, which enqueues many jobs "
    "in one call, is not measured.",
)
SYSTEMS = (ISOLATED, SHARED, DBOS, PROCRASTINATE)
