"""Generated sequences of operations. CI repeats a few; `make test-long` searches for as long as it is told."""

from __future__ import annotations

import os
import time
from contextlib import nullcontext

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.postgres import PostgresServer, running_server
from tests.system import operations  # noqa: F401 - declares the operations and the checks
from tests.system.machine import state_machine

pytestmark = pytest.mark.generated


def search(server: PostgresServer | None, *, examples: int, steps: int, from_seed: int, partitions: int = 1) -> None:
    """A failure lists its sequence. It is not shrunk, because each attempt takes seconds."""
    chosen = settings(
        max_examples=examples,
        stateful_step_count=steps,
        phases=[Phase.generate],
        derandomize=False,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(from_seed)(state_machine(server, from_seed, partitions)), settings=chosen)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_on_sqlite(sim_seed: int) -> None:
    search(None, examples=1, steps=35, from_seed=100 * sim_seed)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_on_postgresql(sim_seed: int, postgres: PostgresServer) -> None:
    search(postgres, examples=1, steps=25, from_seed=100 * sim_seed + 99)


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "partitions"])
def test_for_a_long_time(engine: str, sim_seed: int) -> None:
    """Searches for SYSTEM_MINUTES, with one seed after the other. A new server for each keeps the disk from filling."""
    until_s = time.monotonic() + 60 * float(os.environ.get("SYSTEM_MINUTES", "1"))
    while time.monotonic() < until_s:
        with nullcontext() if engine == "sqlite" else running_server() as server:
            search(server, examples=3, steps=100, from_seed=sim_seed, partitions=3 if engine == "partitions" else 1)
        sim_seed += 1
