"""Requests and pauses keep their guarantees on three nodes with crashes, partitions and faulty commits."""

from collections import Counter

import pytest

from actorkit.workflow.model.answers import closing_answers
from actorkit.workflow.per_node.pauses import Pauses
from actorkit.workflow.runner.host import RunHost
from tests.simulation.steering import Trial
from tests.workflow.model.switches import edited

_SWITCHES = {
    "had an effect": edited(closing_answers, "if was_received", "if False"),
    "in the pause": edited(Pauses._why_not_spread, "if len(copies) < len(owners) or", "if False and"),
    "has not ended": edited(RunHost._pauses_changed, "if wakes", "if False"),
}


@pytest.mark.verifies("P27", "P28")
def test_requests_and_pauses_survive_faults(sim_seed):
    Trial(sim_seed).run()


@pytest.mark.slow
@pytest.mark.heavy
def test_more_seeds_reach_every_situation():
    seen = sum((Trial(seed).run() for seed in range(2, 7)), Counter())
    assert set(seen) == {"reply", "RunEnded", "Unanswered", "pause", "pause of the workflow", "hold"}


@pytest.mark.slow
@pytest.mark.mutation
@pytest.mark.parametrize("complaint", _SWITCHES)
def test_the_trial_finds_a_fault(complaint):
    with _SWITCHES[complaint](), pytest.raises(AssertionError, match=complaint):
        [Trial(seed).run() for seed in range(100)]


@pytest.mark.long
@pytest.mark.parametrize("offset", range(500))
def test_fresh_seeds(sim_seed, offset):
    Trial(1_000 * sim_seed + offset).run()
