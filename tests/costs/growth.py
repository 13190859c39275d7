"""Compares the costs of a scenario at two sizes."""

from actorkit.testing import SimulatedClusters


def at_two_sizes(scenario, small):
    """Return the counts that ``scenario(clusters, size)`` returns for ``small`` and for ten times that."""
    return [(clusters := SimulatedClusters(1)).run(scenario(clusters, size)) for size in (small, 10 * small)]


def assert_no_growth(small, large, *names, slack=0):
    for name in names:
        assert large[name] <= 1.5 * small[name] + slack, f"{name}: {small[name]} grew to {large[name]}"
