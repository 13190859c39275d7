"""A stored reason keeps its meaning, because it decides whether a held run is retried."""

import pytest

from actorkit.workflow.model.failures import HoldCause, cause_of_hold

STORED = {
    "a step keeps stalling or killing its node: pay#1": HoldCause.CRASHES,
    "a step keeps losing its process on a worker: pay#1": HoldCause.CRASHES,
    "a step has used all its attempts, so resume or cancel the run": HoldCause.EXHAUSTED,
    "its history has grown too long (WorkflowSettings.outcomes_max)": HoldCause.TOO_LONG,
    "ValueError: a step has used all its attempts": HoldCause.OTHER,
}


@pytest.mark.parametrize("why", STORED)
def test_a_reason_that_a_release_has_stored_keeps_its_cause(why):
    assert cause_of_hold(why) is STORED[why]
