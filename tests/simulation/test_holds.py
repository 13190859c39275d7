"""Holds, changes and restocking follow the contract under faults, and the checks notice each mutation of them."""

import pytest

from tests.capacity_service.shop import OUTCOMES, SLOT_OUTCOMES
from tests.simulation.holds import MUTATIONS, POOLS, SLOT_MUTATIONS, run_shop
from tests.support.tiers import slow_after

pytestmark = pytest.mark.slow

SEEDS_MAX = 10


@pytest.mark.heavy
def test_without_faults_no_request_fails_and_each_hold_is_freed_within_a_second():
    shop, findings = run_shop(1, has_faults=False, seconds=8)
    assert not findings, "\n".join(findings)
    assert not OUTCOMES - set(shop.did)


@pytest.mark.heavy
def test_without_faults_no_request_for_slots_fails():
    """An unknown slot is rare, so one run need not have every outcome."""
    missing = OUTCOMES | SLOT_OUTCOMES
    for seed in range(1, 1 + SEEDS_MAX):
        shop, findings = run_shop(seed, has_faults=False, seconds=8, with_slots=POOLS)
        assert not findings, "\n".join(findings)
        missing -= set(shop.did)
        if not missing:
            break
    assert not missing


@pytest.mark.verifies("P14", "P24")
@pytest.mark.parametrize("offset", slow_after(0, range(100), long_after=2))
def test_a_shop_with_slots_follows_its_model_under_faults(offset, sim_seed):
    _, findings = run_shop(sim_seed + offset, has_faults=True, with_slots=POOLS[offset % 2 :])
    assert not findings, "\n".join(findings)


@pytest.mark.verifies("P14", "P24")
@pytest.mark.parametrize("offset", slow_after(0, range(200), long_after=1))
def test_the_shop_follows_its_model_under_faults(offset, sim_seed):
    _, findings = run_shop(sim_seed + offset, has_faults=True)
    assert not findings, "\n".join(findings)


@pytest.mark.mutation
@pytest.mark.verifies("P8")
@pytest.mark.parametrize("name", slow_after(0, MUTATIONS, long_after=4))
def test_without_a_rule_of_the_shop_its_violation_is_found(name, sim_seed):
    mutate, text = MUTATIONS[name]
    with mutate():
        runs = (run_shop(seed, has_faults=False, seconds=2) for seed in range(sim_seed, sim_seed + SEEDS_MAX))
        assert any(text in finding for _, findings in runs for finding in findings)


@pytest.mark.mutation
@pytest.mark.parametrize("name", slow_after(0, SLOT_MUTATIONS, long_after=2))
def test_without_a_rule_of_slots_its_violation_is_found(name, sim_seed):
    mutate, text = SLOT_MUTATIONS[name]
    with mutate():
        seeds = range(sim_seed, sim_seed + SEEDS_MAX)
        runs = (run_shop(seed, has_faults=False, seconds=2, with_slots=POOLS) for seed in seeds)
        assert any(text in finding for _, findings in runs for finding in findings)
