"""Eviction, restart and crash change neither the result nor the effects of a workflow function."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, assume, example, given, settings

from tests.workflow.model.comparison import differences, model_of
from tests.workflow.model.programs import Catch, Program, Step, Timeout
from tests.workflow.model.scenarios import Cancel, Scenario, scenarios

_generous = settings(suppress_health_check=list(HealthCheck), report_multiple_bugs=False)


def check(scenario):
    model = model_of(scenario)
    assume(model is not None)
    assert differences(scenario, model) == []


@settings(_generous, max_examples=200)
@given(scenarios())
# A cancellation that arrives between two rounds, while an abandoned step is compensated.
@example(Scenario(Program(Catch(Timeout(1, Step(3, undo="step"))), again=1), (Cancel(2),)))
@example(Scenario(Program(Catch(Timeout(1, Step(3, undo="rejected step"))), again=1), (Cancel(2),)))
def test_a_workflow_function_behaves_as_under_plain_asyncio(scenario):
    check(scenario)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("depth", [1, 2, 3])
def test_a_wider_search_finds_no_difference(depth):
    settings(_generous, max_examples=3_000, derandomize=False)(given(scenarios(depth))(check))()
