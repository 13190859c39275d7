"""Three nodes as on three machines, on PostgreSQL: machines die, links are cut, a standby takes over."""

import os
import sys

import pytest

from tests.processes.link_runs import run, skip_without_namespaces
from tests.processes.namespaces import inside

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.heavy
@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="platform: PostgreSQL needs another user there")
def test_a_cluster_survives_the_loss_of_machines_and_the_promotion_of_a_standby() -> None:
    skip_without_namespaces()
    run(inside([sys.executable, "-m", "tests.processes.machines"]))
