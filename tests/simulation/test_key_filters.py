"""Key filters miss no repeated key under faults, and the simulation notices each mutation of them."""

from collections import Counter

import pytest

from tests.simulation.key_filters import MUTATIONS, KeyRun
from tests.support.tiers import slow_after

pytestmark = pytest.mark.slow

SEEDS_MAX = 30


@pytest.mark.heavy
@pytest.mark.verifies("P3")
@pytest.mark.parametrize("block", slow_after(0, range(40), long_after=1))
def test_no_repeated_key_is_missed_while_filters_load_expire_and_overflow(block, sim_seed):
    did = Counter()
    for seed in range(sim_seed + 10 * block, sim_seed + 10 * block + 10):
        run = KeyRun(seed).run()
        assert not run.findings, f"seed {seed}"
        did += run.did
    assert set(did) == {"loading", "loaded", "gave up"}


def test_a_filter_that_a_new_activation_inherits_stays_within_the_limit_of_all():
    assert not KeyRun(177).run().findings


@pytest.mark.mutation
@pytest.mark.verifies("P8")
@pytest.mark.parametrize("name", MUTATIONS)
def test_without_a_rule_of_key_filters_its_violation_is_found(name, sim_seed):
    mutate, kind = MUTATIONS[name]
    with mutate():
        assert any(kind in KeyRun(seed).run().findings for seed in range(sim_seed, sim_seed + SEEDS_MAX))
