"""The budget for the Python calls with which a busy cluster publishes and replicates one value."""

import pytest

from bench.views.scaling_loads import calls_by_function
from tests.costs.budgets import GROWTH_MAX

pytestmark = pytest.mark.thorough

CALLS = 48.7


def test_a_write_on_three_nodes_is_within_its_budget_and_does_not_reach_pycrdt():
    calls = calls_by_function(nodes=3, rate=600, entities=200, shards=16)
    assert [name for name in calls if name.startswith("pycrdt")] == []
    of_views = sum(count for name, count in calls.items() if name.startswith("actorkit.readmodel"))
    assert of_views <= CALLS * (1 + GROWTH_MAX)
