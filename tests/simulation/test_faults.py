"""Faults, kind by kind: each one alone really does something and no harm, and a healed world serves again."""

import asyncio
import itertools
import re
from pathlib import Path

import pytest

from actorkit import SystemSettings
from actorkit.persistence.settings import PersistenceSettings
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.checkers import read_contents
from actorkit.testing.checkers.linearizability import check_linearizable
from actorkit.testing.simulation import CATALOGUE, Fault, FaultPlan
from actorkit.testing.simulation.injection import INJECTIONS
from examples.capacity_service.checks.model import PoolModel
from tests.simulation.capacity import Capacity, CapacitySettings
from tests.simulation.errands import diaries
from tests.simulation.trials import CAPACITY
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parent.parent.parent
SEEDS = 3
BUSY = SystemSettings(
    persistence=tuned(PersistenceSettings, snapshot_every_events=5, keys_in_memory=8, recovery_page_events=10),
    sharding=ShardingSettings(entities_max=2, passivate_after_s=0.2),
)
"""Entities leave memory all the time, so that much is read, and snapshots are stored."""
NODES = ("node-1", "node-2", "node-3")
KINDS = [kind for kind, known in CATALOGUE.items() if known.in_swarm]


def strong_plan(kind: str, intensity: float) -> FaultPlan:
    """Long enough for what is rare, at each node in turn."""
    hits = CATALOGUE[kind].hits
    faults = [
        Fault(kind, 1.0 + 2.5 * number, 2.0, name if hits == "node" else "", intensity)
        for number, name in enumerate(NODES[: max(2, CATALOGUE[kind].nodes_min)])
    ]
    return FaultPlan(tuple(faults), 10.0)


def test_every_kind_of_fault_can_be_injected() -> None:
    assert INJECTIONS.keys() == CATALOGUE.keys()


def test_the_docs_describe_every_kind_of_fault() -> None:
    text = (PROJECT / "docs" / "reference" / "testing.md").read_text()
    table = text[text.index("| kind of fault |") :].partition("\n\n")[0]
    assert sorted(re.findall(r"^\| `(\w+)` \| \S", table, re.MULTILINE)) == sorted(CATALOGUE)


def effects_of(kind: str, intensity: float, seed: int) -> int:
    """Run a trial with one kind of fault, check that it does no harm, and return how often the fault had an effect."""
    settings = CapacitySettings(
        nodes=max(2, CATALOGUE[kind].nodes_min),
        clients=8,
        operations=300,
        think_s=(0.0, 0.3),
        system=BUSY,
    )
    capacity = Capacity(seed, strong_plan(kind, intensity), settings)
    # Among the findings: a pool that is not served 5 s after healing.
    assert_no_harm(capacity)
    did = capacity.world.did
    assert {name for name, effects in did.items() if effects} <= {kind}
    return did[kind]


@pytest.mark.slow
@pytest.mark.heavy_except("crash", "partition", "pause", "lost_messages", "write_errors")
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_fault_alone_does_something_and_no_harm(kind: str) -> None:
    assert any(effects_of(kind, 1.0, seed) for seed in range(SEEDS))


@pytest.mark.long
@pytest.mark.parametrize("intensity", [0.3, 1.0])
@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_fault_alone_does_no_harm_with_further_seeds(kind: str, intensity: float) -> None:
    assert sum(effects_of(kind, intensity, seed) for seed in range(SEEDS)) >= SEEDS


@pytest.mark.slow
@pytest.mark.heavy
def test_what_users_do_wrong_is_done() -> None:
    """Faults 27 to 29, which are in the workload: handlers fail, callers hang up, readers are slow; and what is sent is
    refused, cannot be handled at once, is answered."""
    outcomes = {f"{name} HandlerFailed" for name in ("raise_after_emit", "emit_unapplicable", "raise_at_once")}
    outcomes |= {"show RecoveryFailed", "add never heard", "Overloaded"}
    errands = {f"heard {kind}" for kind in ("", "silent", "late", "answered", "answer")}
    errands |= {"told refused", "planned again", "planned refused", "rang ", "rang late", "dropped "}
    for seed in range(1, 13):
        _, run = CAPACITY.ran(CAPACITY.trial(seed))
        streams = asyncio.run(read_contents(run.world.store.disk.store)).streams
        errands -= {f"{line.what} {line.kind}" for diary in diaries(streams).values() for _, _, line in diary}
        for operation in run.history.operations:
            said = str(operation.value).partition(":")[0] if operation.completed_us is not None else "never heard"
            outcomes -= {f"{operation.name} {said}", said}
        if not outcomes and not errands:
            return
    pytest.fail(f"No seed has reached these: {sorted(outcomes | errands)}")


def small() -> Capacity:
    return Capacity(
        5, FaultPlan(heal_at_s=6.0), CapacitySettings(operations=40, clients=3, pools=1, think_s=(0.0, 0.05))
    )


def assert_no_harm(capacity: Capacity) -> None:
    history = capacity.run()
    assert capacity.findings == [], capacity.world.report()
    assert [verdict for verdict in check_linearizable(history, PoolModel()) if not verdict.ok] == []


@pytest.mark.slow
@pytest.mark.heavy
def test_an_io_error_on_each_single_write_does_no_harm() -> None:
    for number in itertools.count(1):
        capacity = small()
        capacity.world.store.faults.fail_write.add(number)
        assert_no_harm(capacity)
        if not capacity.world.did["write_errors"]:
            break
    assert number > 30


@pytest.mark.slow
@pytest.mark.heavy
def test_an_io_error_on_each_single_sync_ends_the_process_and_does_no_harm() -> None:
    for number in itertools.count(1):
        capacity = small()
        capacity.world.store.faults.fail_sync.add(number)
        assert_no_harm(capacity)
        if not capacity.world.did["sync_error"]:
            break
        assert capacity.world.nodes[0].lives >= 2
    assert number > 30


def test_a_store_that_goes_back_ends_every_process_and_what_is_left_is_served() -> None:
    """What only the lost part knew is lost; nobody goes on with a state that the journal does not have any more."""
    for seed in range(SEEDS):
        plan = FaultPlan((Fault("store_goes_back", 4.0, 0.0, "", 0.4),), 5.0)
        capacity = Capacity(seed, plan, CapacitySettings(nodes=2, operations=100))
        history = capacity.run()
        assert capacity.findings == [], capacity.world.report()
        assert capacity.world.did["store_goes_back"] > 0
        assert [node.lives for node in capacity.world.nodes] == [2, 2]
        lost_us = 4_000_000
        told_since = [each for each in history.operations if each.invoked_us > lost_us + 2_000_000]
        assert {each.outcome.value for each in told_since} >= {"replied"}
