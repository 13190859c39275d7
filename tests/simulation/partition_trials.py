"""The capacity and bank workloads on two to four partitions, whose servers fail on their own.

``python -m tests.simulation.partition_trials bank 7`` runs one seed and shows what has happened.
"""

import argparse
import sys
from typing import Any

from msgspec.structs import replace

from actorkit.testing.simulation import CATALOGUE, FaultPlan
from actorkit.testing.simulation.faults import swarm
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.trial import Trial
from tests.simulation.bank_trials import BankSimulation
from tests.simulation.trials import CapacitySimulation

__all__ = ["BANK", "CALM", "CAPACITY", "SERVER_KINDS", "SIMULATIONS"]

SERVER_KINDS = [name for name, kind in CATALOGUE.items() if kind.in_partitioned_swarm]
_COMMAND = "python -m tests.simulation.partition_trials"


def _partitioned(trial: Trial[Any], *, busy_s: float, share: float = 0.5) -> Trial[Any]:
    """Spread a trial's faults over partitions, and add faults of servers in the first ``busy_s`` seconds."""
    random, load = stream(trial.seed, "partitions"), trial.settings
    count = random.randint(2, 4)
    faults = [replace(fault, partition=random.randrange(count)) for fault in trial.plan.faults]
    faults += swarm(trial.seed, [""], duration_s=busy_s, kinds=SERVER_KINDS, share=share, partitions=count).faults
    plan = FaultPlan(tuple(sorted(faults, key=lambda fault: fault.start_s)), max(trial.plan.heal_at_s, busy_s))
    return Trial(trial.seed, replace(load, store=replace(load.store, partitions=count)), plan)


class _Capacity(CapacitySimulation):
    def trial(self, seed: int) -> Trial[Any]:
        return _partitioned(super().trial(seed), busy_s=8.0)

    def repeat(self, seed: int) -> str:
        return f"{_COMMAND} capacity {seed}"


class _Bank(BankSimulation):
    def trial(self, seed: int) -> Trial[Any]:
        trial = super().trial(seed)
        load = replace(trial.settings, shards=max(trial.settings.shards, 4))
        return _partitioned(replace(trial, settings=load), busy_s=load.seconds, share=0 if self._is_calm else 0.5)

    def repeat(self, seed: int) -> str:
        return f"{_COMMAND} {'calm' if self._is_calm else 'bank'} {seed}"


CAPACITY, BANK, CALM = _Capacity(), _Bank(), _Bank(is_calm=True)
SIMULATIONS: dict[str, _Capacity | _Bank] = {"capacity": CAPACITY, "bank": BANK, "calm": CALM}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    parser.add_argument("workload", choices=SIMULATIONS)
    parser.add_argument("seed", type=int)
    parser.add_argument("--watch", action="store_true", help="print everything that happens")
    chosen = parser.parse_args(argv)
    simulation = SIMULATIONS[chosen.workload]
    trial = simulation.trial(chosen.seed)
    result, _ = simulation.ran(trial, watch=chosen.watch)
    print(trial.settings, *trial.plan.faults, result.operations, sep="\n")
    print(f"{result.simulated_s:.3f} s, trace {result.digest}")
    for finding in result.findings:
        print(f"found: {finding}")
    return 1 if result.findings else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
