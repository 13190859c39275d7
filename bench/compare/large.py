"""Measures actorkit's commands on a large journal and on one that starts empty, in interleaved rounds."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

from bench.compare.filling import EVENTS_EACH, fill
from bench.compare.peers import BY_NAME
from bench.compare.plans import CHECKPOINT_TIMEOUT, WARM_STREAMS, Load, Plan
from bench.compare.processes import PeerFailed, Postgres
from bench.compare.subject import Rounds, running

PLAN = Plan(warm_up_calls=WARM_STREAMS * 11 // 10, lead_in_s=2.0, rounds=5)
"""The warm-up picks some entities twice, so it needs a tenth more calls."""


def measure_large(directory: Path, *, quick: bool) -> dict[str, Any]:
    """The entry in the results file. The databases and logs go into ``directory``."""
    plan, entities = (PLAN.quick(), 5_000) if quick else (PLAN, 1_000_000)
    filled = {"large": entities * EVENTS_EACH, "empty": 0}
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres(directory / "postgres", checkpoint_timeout=CHECKPOINT_TIMEOUT))
        databases = {name: postgres.new_database() for name in filled}
        asyncio.run(fill(databases["large"], entities))
        postgres.settle()
        (size_bytes,) = postgres.run(databases["large"], "SELECT pg_database_size(current_database())")
        subjects = {
            name: stack.enter_context(running(BY_NAME["actorkit"], plan, database, directory))
            for name, database in databases.items()
        }
        if set(subjects["large"].stored().values()) != {EVENTS_EACH}:
            raise PeerFailed("the program does not read the events that the journal was filled with")
        keyed, spread = Load(plan.entities, keyed=True), Load(entities)
        for subject in subjects.values():
            # A long-lived entity has keys from before its activation.
            subject.peak(keyed, plan.lead_in_s)
            subject.restart()
            subject.check_deduplication()
        rounds = Rounds(subjects, plan, postgres)
        rounds.play("many", Load(plan.entities))
        rounds.play("many_keyed", keyed)
        for subject in subjects.values():
            subject.warm_up(spread)
        rounds.play("spread", spread)
        added = {name: subject.acknowledged for name, subject in subjects.items()}
        for name, database in databases.items():
            (stored,) = map(int, postgres.run(database, "SELECT count(*) FROM actorkit.record"))
            if stored != filled[name] + added[name]:
                raise PeerFailed(f"the {name} journal has {stored:,} events instead of {filled[name] + added[name]:,}")
        journal = {"entities": entities, "events": filled["large"], "gb": round(int(size_bytes) / 1e9, 2)}
        result = {"plan": asdict(plan), "postgres": postgres.settings(), "journal": journal, "added": added}
        return subjects["large"].description | result | rounds.result
