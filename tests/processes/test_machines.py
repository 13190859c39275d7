"""Three nodes as on three machines, on PostgreSQL: machines die, links are cut, a standby takes over."""

from __future__ import annotations

import os
import sys

import pytest

from tests.processes.link_runs import run
from tests.processes.namespaces import inside, why_not

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.skipif(why_not() != "", reason=f"platform: no network namespaces: {why_not()}")
@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="platform: PostgreSQL needs another user there")
def test_a_cluster_survives_the_loss_of_machines_and_the_promotion_of_a_standby() -> None:
    run(inside([sys.executable, "-m", "tests.processes.machines"]))
