"""All checkers on one run: the invariants A to I, and the promises about answers, memory and time."""

from collections.abc import Iterator, Sequence

from actorkit.journal.records import RefusedCall
from actorkit.persistence.declaration import entity_type_of
from actorkit.testing.checkers import History, Violation
from actorkit.testing.checkers.contents import Contents
from actorkit.testing.checkers.linearizability import Verdict, check_linearizable
from actorkit.testing.checkers.report import render
from actorkit.testing.simulation.trial import Finding
from examples.capacity_service.checks.invariants import PoolFacts, check_pools, pools_of
from examples.capacity_service.checks.model import PoolModel
from examples.capacity_service.entity import Pool
from tests.checkers.bounds import Reading, check_limits
from tests.checkers.journal_audit import audit_journal, check_acknowledged, check_snapshots
from tests.checkers.read_model import Seen, check_seen
from tests.simulation.errands import Porter, check_errands
from tests.simulation.hazards import CROWDED, UNREADABLE, Meter, MeterModel, check_meters
from tests.workflow.plans import Purse, check_purses, play

__all__ = ["judge"]

_ANEW = ("pool-not-found", "reservation-not-found", "invalid-request", "overloaded")


def judge(
    history: History,
    contents: Contents,
    *,
    seen: Sequence[Seen] = (),
    converged: Sequence[Violation] = (),
    refused: Sequence[RefusedCall] = (),
    readings: Sequence[Reading] = (),
    limits: dict[str, float] | None = None,
) -> Iterator[Finding]:
    """Everything that is wrong with what callers were told, what the journal holds and what the views showed."""
    exact = [each for each in history.operations if each.entity.startswith(("pool/", "meter/"))]
    exact = [each for each in exact if each.entity not in CROWDED]
    for verdict in check_linearizable(exact, {"pool": PoolModel(), "meter": MeterModel()}):
        if verdict.verdict is Verdict.GAVE_UP:
            yield Finding("gave up", f"{verdict.entity}: no verdict after {verdict.steps} steps")
        elif not verdict.ok:
            yield Finding("G", render([verdict]))
    records = [record for events in contents.streams.values() for record in events]
    pools, beyond = pools_of(records)
    answered = [each for each in history.operations if each.entity != UNREADABLE]
    violations = [
        *beyond,
        *check_pools(history, pools),
        *audit_journal(contents),
        *check_acknowledged(contents, answered, refusals_decided_anew=_ANEW),
        *check_snapshots(contents, [entity_type_of(each) for each in (Pool, Meter, Porter, Purse, play.runs)]),
        *check_meters(contents.streams, history.operations),
        *check_errands(contents.streams, refused, history.operations),
        *(Violation("P15", "the purses", what) for what in check_purses(contents.streams)),
        *check_seen(seen),
        *_check_shown(seen, pools),
        *converged,
        *check_limits(readings, limits or {}),
        *_check_unreadable(history),
    ]
    for violation in violations:
        yield Finding(violation.invariant, f"{violation.subject}: {violation.what}")


def _check_shown(seen: Sequence[Seen], pools: dict[str, PoolFacts]) -> Iterator[Violation]:
    """E: what a view showed at a version is what the journal has at that version."""
    for each in seen:
        facts = pools.get(f"pool/{each.key}", PoolFacts())
        if each.version >= len(facts.remaining):
            what = f"{each.node} showed version {each.version}, and the journal ends with {len(facts.remaining) - 1}"
            yield Violation("I", each.key, what)
        elif each.value["remaining"] != facts.remaining[each.version]:
            right = facts.remaining[each.version]
            what = f"{each.node} showed {each.value['remaining']} remaining in version {each.version}, not {right}"
            yield Violation("E", each.key, what)


def _check_unreadable(history: History) -> Iterator[Violation]:
    """An entity that cannot be rebuilt answers nobody."""
    for operation in history.operations:
        if operation.entity == UNREADABLE and operation.value is not None and operation.outcome.value == "replied":
            yield Violation(
                "P7", UNREADABLE, f"operation {operation.number} was answered from a state that is no state"
            )
