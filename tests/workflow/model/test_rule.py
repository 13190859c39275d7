"""Eviction, restart and crash change neither the result nor the effects of a workflow function."""

import pytest
from hypothesis import HealthCheck, assume, example, given, settings

from tests.workflow.model.comparison import differences, model_of, race_differences
from tests.workflow.model.programs import (
    Bug,
    Catch,
    Child,
    Finally,
    Limited,
    Parallel,
    Program,
    Reject,
    Series,
    Step,
    Survive,
    Timeout,
    Wait,
)
from tests.workflow.model.scenarios import (
    Cancel,
    Fault,
    Scenario,
    Terminate,
    plain_scenarios,
    races,
    scenarios,
    steered_scenarios,
)

pytestmark = pytest.mark.thorough

_generous = settings(suppress_health_check=list(HealthCheck), report_multiple_bugs=False)


def check(scenario):
    model = model_of(scenario)
    assume(model is not None)
    assert differences(scenario, model) == []


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.verifies("P15")
@settings(_generous, max_examples=200)
@given(scenarios())
# A cancellation that arrives between two rounds, while an abandoned step is compensated.
@example(Scenario(Program(Catch(Timeout(1, Step(3, undo="step"))), again=1), (Cancel(2),)))
@example(Scenario(Program(Catch(Timeout(1, Step(3, undo="rejected step"))), again=1), (Cancel(2),)))
# A block under a limit on the way out of a defect.
@example(Scenario(Program(Finally(Series((Bug(), Step())), Limited(Step())))))
# A cancellation after the function has returned.
@example(Scenario(Program(Series((Step(undo="step"), Catch(Timeout(1, Step(3, undo="by result")))))), (Cancel(4),)))
def test_a_workflow_function_behaves_as_under_plain_asyncio(scenario):
    check(scenario)


@pytest.mark.verifies("P15")
@settings(_generous, max_examples=30)
@given(plain_scenarios())
def test_results_and_reported_errors_are_those_of_asyncio_with_a_replay_at_each_step(scenario):
    check(scenario)


def test_a_second_cancellation_waits_for_a_finally_block_that_follows_a_caught_one():
    body = Series((Finally(Survive(Step(), Step()), Step()), Wait()))
    scenario = Scenario(Program(body), (Cancel(0), Cancel(0)))
    model = model_of(scenario)
    assert "finish main.0.finally" in [effect.what for effect in model.observed.effects]
    assert model.observed.endings["main"] == ("refused", None)
    assert differences(scenario, model) == []


def test_a_run_stays_terminated_when_its_cancelled_child_ends():
    scenario = Scenario(Program(Child(Program(Finally(Step(), Step())))), (Cancel(1), Terminate(2)))
    model = model_of(scenario)
    assert model.observed.endings["main"] == ("terminated", None)
    assert differences(scenario, model) == []


def test_a_child_is_cancelled_although_its_task_ends_through_except_star():
    scenario = Scenario(Program(Parallel("gather", (Reject(), Catch(Child(Program(Wait())))))))
    model = model_of(scenario)
    assert model.observed.endings["main.1.c.child"] == ("refused", None)
    assert differences(scenario, model) == []


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.verifies("P27", "P28")
@settings(_generous, max_examples=50)
@given(steered_scenarios())
# A restart between the attempts of a step, which waits for another step.
@example(Scenario(Program(Parallel("gather", (Step(kind="holds"), Step()))), faults=(Fault("restart", 0),)))
def test_a_run_that_is_asked_and_steered_behaves_as_the_model(scenario):
    check(scenario)


@pytest.mark.heavy
@settings(_generous, max_examples=40)
@given(races())
def test_an_action_that_races_with_the_end_comes_either_before_or_after_it(scenario):
    found = race_differences(scenario)
    assume(found is not None)
    assert found == []


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("depth", [1, 2, 3])
@pytest.mark.parametrize("strategy", [scenarios, steered_scenarios, plain_scenarios])
def test_a_wider_search_finds_no_difference(strategy, depth):
    settings(_generous, max_examples=3_000, derandomize=False)(given(strategy(depth))(check))()
