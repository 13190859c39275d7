"""Runs all programs in one node, and writes what it observes as JSON.

Usage: ``python -m tests.catalogue.runner FOLDER JOURNAL STAGE REPORT``, where ``FOLDER`` has a copy of ``programs``.

Each program has one entity. It gets half of its commands in the first stage and the rest after the restart, so that
events are also applied to a state that came from a snapshot.
"""

import asyncio
import importlib
import json
import logging
import sys
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import structlog

from actorkit import ActorSystem, StateActor, SystemSettings, logs
from actorkit.cluster import ClusterSettings
from actorkit.persistence.settings import PersistenceSettings
from tests.catalogue.listing import BEFORE_RESTART, CALLS, Program, all_programs
from tests.support.tuning import tuned
from tests.support.waiting import PATIENCE_S, until

# The long lease and deadline keep a busy machine from causing warnings.
SETTINGS = SystemSettings(
    persistence=PersistenceSettings(snapshot_every_events=10, deadline_default_s=PATIENCE_S),
    cluster=tuned(ClusterSettings, lease_s=60, patience_s=60),
)
ID = "only"
COMMANDS = {"first": CALLS[:BEFORE_RESTART], "restarted": CALLS[BEFORE_RESTART:], "edited": [], "fresh": CALLS}


class Trial:
    """One program in one stage. An exception is recorded, so that the other programs go on."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.cls: Any = None
        self.seen: dict[str, Any] = {"errors": []}

    @contextmanager
    def recording_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001
            self.seen["errors"].append("".join(traceback.format_exception_only(error)).strip())

    def load(self) -> None:
        with self.recording_errors():
            module = importlib.import_module(f"programs.{self.program.name}")
            self.cls = getattr(module, self.program.class_name)
            self.seen["has_snapshots"] = not issubclass(self.cls, StateActor)

    def read_view(self, system: ActorSystem, key: str) -> None:
        with self.recording_errors():
            self.seen["identity"] = repr(self.cls.summary.identity)
            self.seen["is_always_watched"] = any(self.cls.entity_type.code.plain_changes.values())
            self.seen["uncovered"] = self.cls.summary.code.uncovered
            entries = system.view(self.cls.summary).items()
            self.seen[key] = [entry.value for entry in entries.values()]

    async def recover(self, system: ActorSystem) -> None:
        """Activate the entity. The counters belong to the node, so only one program may do this at a time."""
        recoveries = system.counters.recoveries
        replayed = system.counters.events_replayed
        with self.recording_errors():
            self.seen["query_at_start"] = await system.get(self.cls, ID).result()
        self.seen["recoveries"] = system.counters.recoveries - recoveries
        self.seen["replayed"] = system.counters.events_replayed - replayed

    async def call(self, system: ActorSystem, calls: list[tuple[str, int]]) -> None:
        """Follow each command with a query, which fills the caches that a snapshot then meets."""
        with self.recording_errors():
            entity = system.get(self.cls, ID)
            for item, amount in calls:
                await entity.record(item, amount)
                await entity.result()
            self.seen["query"] = await entity.result()


class Complaints(logging.Handler):
    """Collects Python's warnings, and the lines of both logging libraries from the level warning up."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []

    def install(self) -> None:
        warnings.simplefilter("always")
        logging.captureWarnings(True)
        logging.getLogger().addHandler(self)
        structlog.configure(
            processors=[logs.add_context, structlog.processors.format_exc_info, self.process],
            wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING),
        )

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(self.format(record))

    def process(self, logger: Any, level: str, fields: Any) -> Any:
        self.lines.append(f"{fields.pop('event')} ({level}) {fields}")
        raise structlog.DropEvent


async def run(trials: list[Trial], journal: str, stage: str) -> int:
    """Return the number of snapshots that the replays for the views have stored at the start."""
    async with ActorSystem(f"sqlite:///{journal}", settings=SETTINGS) as system:
        await until(lambda: system.ready is None, "the node is ready")
        renewed = system.snapshots.saved
        # An activation could publish a new value, and so hide a stale one.
        for trial in trials:
            trial.read_view(system, "view_at_start")
        if stage in ("restarted", "edited"):
            for trial in trials:
                await trial.recover(system)
        async with asyncio.TaskGroup() as group:
            for trial in trials:
                group.create_task(trial.call(system, COMMANDS[stage]))
        for trial in trials:
            with trial.recording_errors():
                await system.view(trial.cls.summary).caught_up(deadline_s=PATIENCE_S)
            trial.read_view(system, "view")
        # A node that stops drops the snapshots that still wait.
        await until(lambda: system.snapshots.is_idle, "the snapshots are stored")
    return renewed


def main(folder: str, journal: str, stage: str, report: str) -> None:
    complaints = Complaints()
    complaints.install()
    sys.path.insert(0, folder)
    # Python would reuse cached bytecode after an edit that keeps the file's size and falls into the same second.
    sys.dont_write_bytecode = True
    trials = [Trial(program) for program in all_programs()]
    for trial in trials:
        trial.load()
    renewed = asyncio.run(run([trial for trial in trials if trial.cls], journal, stage))
    seen = {trial.program.name: trial.seen for trial in trials}
    Path(report).write_text(
        json.dumps({"programs": msgspec.to_builtins(seen), "complaints": complaints.lines, "renewed": renewed})
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
