"""Three real nodes whose links fail: faults 32 and 33, with the history and the journal judged."""

import sys

import pytest

from tests.processes.link_runs import run, skip_without_namespaces
from tests.processes.namespaces import inside, why_not

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

long_if_namespaces_work = pytest.mark.heavy if why_not() else pytest.mark.long
"""For a test that repeats faults of the test with namespaces."""


def faults(links: str, *names: str) -> list[str]:
    return [sys.executable, "-m", "tests.processes.link_faults", "--links", links, "--faults", ",".join(names)]


@pytest.mark.heavy
@pytest.mark.verifies("P11", "partitions and one-way loss between network namespaces")
def test_a_cluster_survives_partitions_between_network_namespaces() -> None:
    skip_without_namespaces()
    run(inside(faults("namespaces", "partition", "deaf", "mute", "non-transitive", "flapping")))


@pytest.mark.heavy
@pytest.mark.verifies("slow, cut and half-open TCP connections")
def test_a_cluster_survives_links_that_are_slow_cut_or_half_open() -> None:
    run(faults("proxies", "slow", "breaking", "half-open"))


@long_if_namespaces_work
def test_a_cluster_survives_partitions_by_proxies() -> None:
    run(faults("proxies", "partition", "deaf", "mute"))
