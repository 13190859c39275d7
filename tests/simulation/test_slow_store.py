"""Every checker passes while the store is slow for minutes, at latencies up to the lease and beside other faults."""

import pytest
from msgspec.structs import replace

from actorkit.testing.simulation import Fault
from actorkit.testing.simulation.search import attempt
from tests.simulation.trials import CapacitySimulation

pytestmark = pytest.mark.slow

SLOW_S = 120.0
OTHER_KINDS = ("crash", "leave", "pause", "partition", "store_unreachable", "lost_store_answers", "clock_rate")


@pytest.mark.verifies("P5")
@pytest.mark.heavy_except("erratic_store-100")
@pytest.mark.parametrize("percent_of_lease", [15, 33, 50, 75, 100])
@pytest.mark.parametrize("kind", ["slow_store", "erratic_store"])
def test_a_slow_store_breaks_no_guarantee(kind, percent_of_lease, sim_seed):
    simulation = CapacitySimulation(kinds=OTHER_KINDS, share=0.6, heals_after_s=SLOW_S, nodes=3)
    trial = simulation.trial(sim_seed + percent_of_lease)
    slow = Fault(kind, 2.0, SLOW_S, intensity=percent_of_lease / 100)
    trial = replace(trial, plan=replace(trial.plan, faults=(slow, *trial.plan.faults)))
    result = attempt(simulation, trial, limit_s=0)
    assert not result.findings, "; ".join(map(str, result.findings))
    assert result.did[kind] > 100
