"""With 100 entity types of 12 handlers each, a ready node reads no code, and no turn of its loop is long.

The work of each callback of the loop is counted in Python calls. ``python -m bench many_types`` measures the time.
"""

import asyncio
import sys
from collections import Counter

import pytest

from actorkit import SystemSettings
from actorkit.persistence.settings import PersistenceSettings
from actorkit.readmodel.recovery import checkpoint_rows
from actorkit.testing import ActorSystems
from bench.commands.many_types import HANDLERS, exercise, load_types
from tests.support.entity_classes import GENERATED

pytestmark = pytest.mark.slow

CALLS_IN_A_TURN_MAX = 30_000
"""A call and its share of the work in C take up to about 3 µs, so these take under 0.1 s."""
READING = (
    "ast",
    "dis",
    "linecache",
    "actorkit.persistence.user_code.statements",
    "actorkit.persistence.user_code.read_values",
)


@pytest.mark.heavy
def test_a_ready_node_reads_no_code_and_has_no_long_turn(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_rows, "RECORDS_MIN", 1)
    monkeypatch.syspath_prepend(tmp_path)
    types = load_types(tmp_path, 100)
    for cls in types:
        GENERATED.add(cls.__module__)
    systems = ActorSystems()
    turns = [0]
    reading = Counter()

    def note(frame, event, _):
        if event != "call":
            return
        name = frame.f_code.co_name
        module = frame.f_globals.get("__name__")
        if name == "_run_call":
            turns.append(0)
        turns[-1] += 1
        if module in READING and name not in ("_resolved", "_member_of"):
            reading[f"{module}.{name}"] += 1

    async def play():
        settings = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=10))
        system = await systems(*types, settings=settings, shards=4)
        sys.setprofile(note)
        try:
            for cls in types:
                assert await exercise(system, cls, 1) == HANDLERS + 1
            # The audits and the checkpoints have their rounds.
            await asyncio.sleep(130)
        finally:
            sys.setprofile(None)
        assert system.snapshots.saved == len(types)
        assert await system.store.load_snapshots("actorkit.views/shard-0-0")

    systems.run(play())
    assert reading == {}
    assert len(turns) > 1_000
    assert max(turns) < CALLS_IN_A_TURN_MAX
