"""Runs one trial of the capacity workload."""

from actorkit.testing.simulation.search import attempt
from actorkit.testing.simulation.trial import Finding, Trial
from tests.simulation.trials import CAPACITY, Load


def findings_of(trial: Trial[Load]) -> list[Finding]:
    return list(attempt(CAPACITY, trial, limit_s=0).findings)
