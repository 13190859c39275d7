"""No common operation costs more than 5 % over its budget."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.costs import budgets
from tests.costs.scenarios import SCENARIOS

pytestmark = pytest.mark.thorough


def test_costs_are_within_their_budgets():
    # A process of its own has no tracer, log level, cache or declaration that another test has left.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
    counted = subprocess.run(
        [sys.executable, "-m", "tests.costs"],
        cwd=Path(__file__).parents[2],
        env=environment | {"PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    if counted.returncode:
        pytest.fail(f"{counted.stderr}\n{counted.stdout}", pytrace=False)
    assert [line for line in counted.stdout.splitlines() if line in SCENARIOS] == list(budgets.stored())


@pytest.mark.parametrize(
    ("budget", "cost", "passes"),
    [(100, 105, True), (100, 105.1, False), (100, 50, True), (0, 0, True), (0, 0.1, False)],
)
def test_a_cost_may_be_five_percent_over_its_budget(budget, cost, passes):
    assert (budgets.exceeded({"run": {"reads": cost}}, {"run": {"reads": budget}}) == "") is passes


def test_the_failure_names_the_cost_and_the_remedy():
    text = budgets.exceeded({"run": {"calls": 921, "reads": 1}}, {"run": {"calls": 569}})
    assert "run: 921 calls, more than 5% over the budget of 569\nrun: 1 reads, and no budget" in text
    assert "run `make budgets`, and commit tests/costs/budgets.json with a message that says why" in text
