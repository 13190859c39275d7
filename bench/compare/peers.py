"""The peers: how each is installed and started, how its setup differs, and what it does better than actorkit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from os import pathsep
from pathlib import Path

from bench.compare.environments import (
    actorkit_requirements,
    compiled_python,
    has_compiler,
    pekko_class_path,
    python_with,
)

UVLOOP = "uvloop==0.24.0"
REQUIREMENTS = {
    "actorkit": actorkit_requirements(),
    "fastapi": ["fastapi", "uvicorn[standard]", *actorkit_requirements()],
    "eventsourcing": ["eventsourcing[postgres]==9.5.6", "psycopg[binary]", UVLOOP],
    "casty": ["casty==0.30.2", UVLOOP],
    "ray": ["ray==2.61.0", *actorkit_requirements()],
    "dbos": ["dbos==3.9.0", UVLOOP],
    "procrastinate": ["procrastinate==3.10.0", "psycopg[binary]", UVLOOP],
    "temporal": ["temporalio==1.38.0", UVLOOP],
}
"""By environment. ``requirements.lock`` pins what has no version here."""
UNIQUE_KEY = "A unique index on the key. After a violation, the program reads the first reply."
JVM_OPTIONS = ("-XX:+UseParallelGC", "-Xms2g")


def interpreter(environment: str) -> Path:
    return python_with(environment, REQUIREMENTS[environment])


def _python(environment: str, module: str) -> Callable[[], list[str | Path]]:
    return lambda: [interpreter(environment), "-m", f"bench.compare.programs.{module}"]


def _java() -> list[str | Path]:
    options = f"-Doptions={' '.join(JVM_OPTIONS)}"
    return ["java", *JVM_OPTIONS, options, "-cp", pathsep.join(pekko_class_path()), "Harness"]


@dataclass(frozen=True)
class Peer:
    name: str
    """For the command line and the results file."""
    title: str
    group: str
    """``commands``, ``http`` or ``workflows``. The first peer of a group is actorkit, the baseline of the others."""
    command: Callable[[], list[str | Path]]
    """Installs the peer if necessary, and returns the command that starts its program."""
    source: str
    setup: str
    better: str = ""
    keys: str = ""
    """How the program deduplicates commands by idempotency key. Empty if it does not."""
    is_compiled: bool = False

    @property
    def is_ours(self) -> bool:
        return self.name == baseline_of(self).name


PEERS = (
    Peer(
        "actorkit",
        "actorkit",
        "commands",
        _python("actorkit", "actorkit_commands"),
        "actorkit_commands.py",
        "One node with the default settings, which include snapshots and fenced writes. A restarted node sees from "
        "a lock file that the killed one has died. On another host it would wait 3 s for the lease.",
        keys="Built in. The key is stored with the event, under an index of the journal. A filter in memory recognises "
        "nearly all new keys, and the others are looked up.",
    ),
    Peer(
        "pekko",
        "Pekko",
        "commands",
        _java,
        "pekko/Stocks.java",
        "Typed event-sourced actors on the JDBC journal, with its narrower legacy table and a binary serializer. It "
        "runs without Cluster Sharding and takes no snapshots. That saves work per command, but leaves out routing and "
        "protection against a second node. An entity waits for each commit before it takes its next command.",
        "Uses all cores in one process. Has many journal plugins, streams, and Akka's long history in production.",
        keys="Not built in. The key is in the event, and the state maps every key to its reply. That needs no read and "
        "no index, but memory for each key.",
    ),
    Peer(
        "row-locks",
        "Row locks",
        "commands",
        _python("actorkit", "row_locks"),
        "row_locks.py",
        "asyncpg. A transaction locks the row with `SELECT ... FOR UPDATE`, and Python decides. One more statement "
        "updates the row and inserts the reservation.",
        "Needs no framework. Offers interactive transactions, and SQL queries on the current state. Processes hold no "
        "state, so a restarted one has nothing to reload.",
        keys=UNIQUE_KEY,
    ),
    Peer(
        "one-statement",
        "One SQL statement",
        "commands",
        _python("actorkit", "one_statement"),
        "one_statement.py",
        "The same tables, but a conditional `UPDATE` decides and inserts the reservation in one round trip.",
        "The simplest choice where the decision can be written in SQL.",
        keys=UNIQUE_KEY,
    ),
    Peer(
        "eventsourcing",
        "eventsourcing",
        "commands",
        _python("eventsourcing", "eventsourcing_commands"),
        "eventsourcing_commands.py",
        "An application with cached aggregates and no snapshots, called from threads. The library locks its table for "
        "each commit, to keep one global order of events.",
        "Works in synchronous code, with no cluster or event loop. Saves several aggregates in one transaction, and "
        "supports more databases.",
        keys="The key is in the event, and the aggregate maps every key to its reply.",
    ),
    Peer(
        "casty",
        "casty",
        "commands",
        _python("casty", "casty_commands"),
        "casty_commands.py",
        "One node without a cluster, with durable actors on its SQL store. It overwrites the actor's state, and stores "
        "neither an event nor the reservation. It is not measured with idempotency keys, because every command "
        "would write all earlier keys again with the state.",
        "Can replicate state in memory, with no database. Handlers can await. Has distributed collections, and "
        "supports MySQL.",
    ),
    Peer(
        "ray",
        "Ray",
        "commands",
        _python("ray", "ray_commands"),
        "ray_commands.py",
        "Ray has no persistence of its own, so the program inserts each event with asyncpg. A Ray actor is a process, "
        "so one asynchronous actor holds all entities, and every call crosses processes. Packing many commands into "
        "one call would be faster. The kill hits the actor's process only. Ray restarts it and resends the open calls, "
        "which can then take effect twice.",
        "Distributes heavy computation, GPUs and large objects over many machines. Restarts its own workers.",
        keys=UNIQUE_KEY,
    ),
    Peer(
        "fastapi-actorkit",
        "FastAPI with actorkit",
        "http",
        _python("fastapi", "fastapi_actorkit"),
        "fastapi_actorkit.py",
        "The actorkit program behind a FastAPI route.",
    ),
    Peer(
        "fastapi-row-locks",
        "FastAPI with row locks",
        "http",
        _python("fastapi", "fastapi_row_locks"),
        "fastapi_row_locks.py",
        "The row-lock program behind the same route.",
        "Workers are independent, so adding or losing one moves no entities.",
    ),
    Peer(
        "actorkit-workflows",
        "actorkit workflows",
        "workflows",
        _python("actorkit", "actorkit_workflows"),
        "actorkit_workflows.py",
        "One node with the default settings. The steps are `@step` functions.",
    ),
    Peer(
        "dbos",
        "DBOS",
        "workflows",
        _python("dbos", "dbos_workflows"),
        "dbos_workflows.py",
        "Asynchronous workflows and steps, called directly instead of through a queue.",
        "Application state stays in your own SQL tables. Supports several languages, and has a managed service.",
    ),
    Peer(
        "temporal",
        "Temporal (dev server)",
        "workflows",
        _python("temporal", "temporal_workflows"),
        "temporal_workflows.py",
        "This is the **development server** on a SQLite file, not a production cluster, and it shares the cores with "
        "the worker. The steps are ordinary activities, because local activities do not store each result before the "
        "next starts. The kill hits the process with the client and the worker; the server keeps running.",
        "Scales its server and worker fleets separately. Has many languages, namespaces, a managed service and years "
        "of production use.",
    ),
)
BY_NAME = {peer.name: peer for peer in PEERS}


def baseline_of(peer: Peer) -> Peer:
    return next(each for each in PEERS if each.group == peer.group)


def _compiled(peer: Peer) -> Peer:
    arguments = "-m", f"bench.compare.programs.{Path(peer.source).stem}"
    peer = replace(peer, title=f"{peer.title}, compiled", setup="The same program, on the wheel from `make wheel`.")
    return replace(peer, command=lambda: [*compiled_python(), *arguments], is_compiled=True)


COMPILED = {name: _compiled(BY_NAME[name]) for name in ("actorkit", "actorkit-workflows")}


def compiled_side(peer: Peer) -> Peer | None:
    """The compiled actorkit that joins the peer's rounds, if any does."""
    return COMPILED[baseline_of(peer).name] if peer.name in (*COMPILED, "pekko", "dbos") and has_compiler() else None
