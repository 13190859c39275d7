"""The gate for deploys, and the rows of the scorecard that must hold. All times are virtual."""

from itertools import product

import pytest

from tests.persistence.overload.scenarios import DEPLOYS, play

pytestmark = pytest.mark.slow

IN_CI = [("deploy-stop-70-same", 1)]
RUNS = [run for run in product(DEPLOYS, (1, 2, 3)) if run not in IN_CI]
IN_THE_RELEASE_CHECK = [pytest.param(*run, marks=pytest.mark.heavy) for run in RUNS]


@pytest.mark.verifies("P8")
@pytest.mark.parametrize(("name", "seed"), [*IN_CI, *IN_THE_RELEASE_CHECK])
def test_a_deploy_fails_no_request_and_none_takes_two_seconds(name, seed):
    figures = play(name, seed)
    assert figures["of"] > 2_000
    assert figures["failed"] == 0
    assert figures["slowest_s"] <= 2


@pytest.mark.verifies("P9")
def test_the_nodes_share_a_burst_and_serve_all_of_it():
    assert play("burst", 1)["failed"] == 0


@pytest.mark.heavy
def test_a_costly_entity_leaves_its_node_to_the_others():
    figures = play("jam-costly", 1)
    assert figures["own_failed_percent"] > 25
    assert figures["other_calls_failed_percent"] < 7
    assert figures["other_transactions_failed_percent"] < 7


@pytest.mark.heavy
def test_callers_who_retry_mostly_let_the_refusals_end_after_a_short_overload():
    """They end unless the patience has fallen below the callers' usual wait, and this overload gets close to that."""
    failing = [play("callers", seed)["failing_percent"] for seed in range(1, 7)]
    assert failing.count(0) >= 4, failing
