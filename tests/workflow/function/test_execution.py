"""The pure core: whoever tells a body again what it was told comes to the same place, whatever the order was."""

from random import Random
from typing import Any, NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from actorkit.errors import Rejected
from actorkit.persistence.calls import Call
from actorkit.workflow.function.endings import Returned
from actorkit.workflow.function.execution import FunctionExecution
from actorkit.workflow.model.outcomes import CANCELLED, TIME, StepOutcome, rejection_as_stored
from actorkit.workflow.run_context import Run
from tests.workflow.plans import Plan, drawn, encoded, play

BEGAN_US = 1_700_000_000_000_000
OUTCOMES_MAX = 500


class Place(NamedTuple):
    """Where a body is."""

    asked: list[tuple[str, bytes, int]]
    """What it has asked for last: each with what it rests on."""
    open: list[str]
    next_timer_us: int | None
    ending: str


class Observed:
    """A body that is told one thing after the other."""

    def __init__(self, plan: Plan) -> None:
        self.execution = FunctionExecution("play/r", BEGAN_US)
        arguments = play.beginning(encoded(plan)).arguments
        self.execution.run(play.body(Run(self.execution, "r", 1, 7), arguments))
        self.places = [self._place()]

    def deliver(self, outcome: StepOutcome) -> None:
        self.execution.deliver(outcome)
        self.places.append(self._place())

    def _place(self) -> Place:
        execution = self.execution
        ending = execution.ending
        return Place(
            [(step.key, step.digest, step.depends_on) for step in execution.asked()],
            [step.key for step in execution.open.values()],
            execution.loop.next_timer_us,
            repr(ending.value if isinstance(ending, Returned) else ending),
        )


def next_outcome(observed: Observed, random: Random, now_us: int) -> StepOutcome | None:
    """Any of those that may come next."""
    execution = observed.execution
    steps = list(execution.open.values())
    timer_us = execution.loop.next_timer_us
    if timer_us is not None and (not steps or random.random() < 0.2):
        return StepOutcome(TIME, 0, b"", max(timer_us, now_us))
    if not steps:
        return None
    if random.random() < 0.02:
        return StepOutcome(CANCELLED, 1, b"", now_us)
    step = random.choice(steps)
    work: Any = step.work
    if not isinstance(work, Call):
        return StepOutcome(step.name, step.number, step.digest, now_us, step.reply.encode(1))
    if work.handler.name == "refuse" or random.random() < 0.02:
        return StepOutcome(step.name, step.number, step.digest, now_us, b"", rejection_as_stored(Rejected("no")))
    reply = work.args[0] if work.handler.name == "take" else None
    return StepOutcome(step.name, step.number, step.digest, now_us, step.reply.encode(reply))


@given(st.integers(0, 1 << 32), st.integers(0, 1 << 32))
def test_a_body_that_is_told_the_same_comes_to_the_same_place_each_time(shape: int, order: int) -> None:
    plan, random = drawn(Random(shape)), Random(order)
    first, outcomes, now_us = Observed(plan), list[StepOutcome](), BEGAN_US
    while first.execution.ending is None:
        now_us += random.randrange(5_000)
        outcome = next_outcome(first, random, now_us)
        assert outcome is not None, "it waits for nothing"
        assert len(outcomes) < OUTCOMES_MAX
        outcomes.append(outcome)
        first.deliver(outcome)
    again = Observed(plan)
    for outcome in outcomes:
        again.deliver(outcome)
    assert again.places == first.places
