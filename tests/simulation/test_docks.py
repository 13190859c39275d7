"""``keep`` removes no event too early under faults, and the simulation notices each mutation of it."""

from collections import Counter

import pytest

from tests.simulation.docks import MUTATIONS, DockRun
from tests.support.tiers import slow_after

pytestmark = pytest.mark.slow

SEEDS_MAX = 10


@pytest.mark.heavy
@pytest.mark.parametrize("block", slow_after(0, range(40), long_after=1))
def test_keep_changes_no_state_and_removes_no_event_early(block, sim_seed):
    did = Counter()
    for seed in range(sim_seed + 4 * block, sim_seed + 4 * block + 4):
        run = DockRun(seed).run()
        assert not run.findings, f"seed {seed}"
        did += run.did
    assert set(did) == {"removed", "in mid-removal", "other code"}


@pytest.mark.mutation
@pytest.mark.parametrize("name", MUTATIONS)
def test_without_a_rule_of_keep_its_violation_is_found(name, sim_seed):
    mutate, kind = MUTATIONS[name]
    with mutate():
        assert any(kind in DockRun(seed).run().findings for seed in range(sim_seed, sim_seed + SEEDS_MAX))
