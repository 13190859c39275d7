"""Checks that the replies to callers and the contents of the journal are correct.

The checkers read only a run's records, so they work for simulations and for real processes. Each returns its findings
instead of raising them. The letters name the invariants in ``docs/reference/testing.md``. After a run::

    history = recorder.history(seed=seed, ran=command)  # what callers did and were told
    contents = await read_contents(store)               # what the store holds
    assert check_serializable(contents, history, PoolModel()) == []

``python -m actorkit.testing.checkers history.jsonl --model package.module:Model`` checks a recorded history.
"""

from actorkit.testing.checkers.contents import Contents, read_contents
from actorkit.testing.checkers.history import History, HistoryError, Operation, Outcome, Recorder, Violation
from actorkit.testing.checkers.linearizability import EntityVerdict, Verdict, check_entity, check_linearizable
from actorkit.testing.checkers.model import Model
from actorkit.testing.checkers.persistent_map import PersistentMap
from actorkit.testing.checkers.report import render
from actorkit.testing.checkers.serializability import check_serializable

__all__ = [
    "Contents",
    "EntityVerdict",
    "History",
    "HistoryError",
    "Model",
    "Operation",
    "Outcome",
    "PersistentMap",
    "Recorder",
    "Verdict",
    "Violation",
    "check_entity",
    "check_linearizable",
    "check_serializable",
    "read_contents",
    "render",
]
