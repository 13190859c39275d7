"""Generated sequences of operations. The release check repeats one, and `make test-long` searches for more.

A failure lists its sequence. It is neither shrunk nor replayed, because each attempt takes many seconds.
"""

import os
import time
import traceback
from contextlib import nullcontext
from itertools import islice, takewhile

import pytest

from tests.support.postgres import PostgresServer, running_server
from tests.system import operations  # noqa: F401 - declares the operations and the checks
from tests.system.machine import STEP_MAX_S, Trial

pytestmark = pytest.mark.slow

_SEARCH_S = 60 * float(os.environ.get("SYSTEM_MINUTES", "1"))
_FAILURES_MAX = 10


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_on_sqlite(sim_seed: int) -> None:
    trial = Trial(None, 1)
    trial.run(islice(trial.generate(sim_seed), 35))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_on_postgresql(sim_seed: int, postgres: PostgresServer) -> None:
    trial = Trial(postgres, 1)
    trial.run(islice(trial.generate(sim_seed), 25))


@pytest.mark.long
@pytest.mark.timeout(_SEARCH_S + 2 * STEP_MAX_S)
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "partitions"])
def test_for_a_long_time(engine: str, sim_seed: int) -> None:
    """Searches for SYSTEM_MINUTES, with one seed after the other. A new server for each keeps the disk from filling."""
    until_s = time.monotonic() + _SEARCH_S
    failed = []
    while time.monotonic() < until_s and len(failed) < _FAILURES_MAX:
        with nullcontext() if engine == "sqlite" else running_server() as server:
            trial = Trial(server, 3 if engine == "partitions" else 1)
            try:
                trial.run(takewhile(lambda _: time.monotonic() < until_s, islice(trial.generate(sim_seed), 100)))
            except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001 - the test fails at its end
                failed.append(sim_seed)
                traceback.print_exception(error)
        outcome = "FAILED" if sim_seed in failed else "passed"
        print(f"{engine}, seed {sim_seed}: {outcome} after {len(trial.steps)} steps", flush=True)
        sim_seed += 1
    assert not failed, "The output has the error and the sequence of each of these seeds."
