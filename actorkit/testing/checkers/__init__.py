"""Checks that the replies to callers and the contents of the journal are correct.

The checkers read only a run's records, so they work for simulations and for real processes. Each returns its findings
instead of raising them. The letters name the invariants in ``docs/reference/testing.md``. After a run::

    history = recorder.history(seed=seed, ran=command)        # what callers did and were told
    contents = await read_contents(store)                     # what the store holds
    verdicts = check_linearizable(history, PoolModel())       # G, and A to D by the model
    violations = [
        *audit_journal(contents),                             # F
        *check_acknowledged(contents, history),               # I
        *check_serializable(contents, history, PoolModel()),  # P24, with transactions
        *check_snapshots(contents, [entity_type]),            # P7
        *check_seen(seen),                                    # E, while it ran
        *check_converged(node, view.items(), await read_published(store, entity_type, "availability")),
        *check_limits(readings, limits),                      # P9
    ]
    assert all(verdict.ok for verdict in verdicts) and not violations, render(verdicts, violations)

``python -m actorkit.testing.checkers history.jsonl --model package.module:Model`` checks a recorded history.
"""

from actorkit.testing.checkers.contents import read_contents
from actorkit.testing.checkers.history import History, Operation, Outcome, Recorder, Violation
from actorkit.testing.checkers.model import Model
from actorkit.testing.checkers.persistent_map import PersistentMap
from actorkit.testing.checkers.serializability import check_serializable

__all__ = [
    "History",
    "Model",
    "Operation",
    "Outcome",
    "PersistentMap",
    "Recorder",
    "Violation",
    "check_serializable",
    "read_contents",
]
