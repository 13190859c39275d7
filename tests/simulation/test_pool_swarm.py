"""Runs of every kind on a pool, under random faults."""

import pytest

from tests.simulation.pool_messages import KINDS
from tests.simulation.pool_swarm import workload, world_of
from tests.support.tiers import slow_after

pytestmark = pytest.mark.thorough

MODES = ("nodes", "messages", "workers", "all")


@pytest.mark.heavy_cases("*-1")
@pytest.mark.parametrize("seed", slow_after(1, range(3), long_after=2))
@pytest.mark.parametrize("mode", MODES)
def test_the_invariants_hold(mode, seed):
    world = world_of(mode, seed)
    world.play(workload)
    assert mode != "messages" or set(world.messages.replayed) == set(KINDS)


@pytest.mark.slow
@pytest.mark.heavy
def test_a_seed_determines_the_run():
    first, second = world_of("all", 3), world_of("all", 3)
    first.play(workload)
    second.play(workload)
    assert first.digest == second.digest


@pytest.mark.long
@pytest.mark.parametrize("offset", range(200))
@pytest.mark.parametrize("mode", MODES)
def test_the_invariants_hold_for_fresh_seeds(mode, offset, sim_seed):
    world_of(mode, 1_000 * sim_seed + offset).play(workload)
