"""The limit on calls in flight, against a model of calls whose time is random."""

import heapq
from collections import Counter, deque
from itertools import count
from random import Random

import pytest

from actorkit.sharding.in_flight import InFlight

pytestmark = pytest.mark.thorough

SECONDS = 120


def shares_served(rates, median_s_for, seed):
    """Offer calls to nodes that refuse what exceeds their limit. Return the share that each serves in the second half.

    ``median_s_for`` takes the number of calls that all nodes have in flight.
    """
    random = Random(seed)
    nodes = [InFlight() for _ in rates]
    # The first node comes out of an overload.
    nodes[0].limit = 8
    refused_s = {0: 0.0}
    arrivals = sorted((n / rate, number) for number, rate in enumerate(rates) for n in range(rate * SECONDS))
    running = []
    tie_breakers = count()
    served = Counter()
    for now_s, number in arrivals:
        while running and running[0][0] <= now_s:
            ended_s, _, node, its_round, took_s = heapq.heappop(running)
            node.ended(ended_s, 1, its_round, took_s=took_s, within_s=5.0)
        node = nodes[number]
        node.is_overloaded = now_s < refused_s.get(number, -10.0) + 2
        if node.room(now_s) <= 0:
            node.note_waiting()
            refused_s[number] = now_s
            continue
        took_s = median_s_for(len(running)) * random.lognormvariate(0, 0.5)
        heapq.heappush(running, (now_s + took_s, next(tie_breakers), node, node.started(now_s, 1), took_s))
        if now_s >= SECONDS / 2:
            served[number] += 1
    return [served[number] / (rate * SECONDS / 2) for number, rate in enumerate(rates)]


@pytest.mark.verifies("P9")
@pytest.mark.parametrize("rate", [30, 100, 300])
@pytest.mark.parametrize("seed", [1, 2])
def test_a_node_that_has_refused_work_stops_when_the_cluster_can_do_it_all(rate, seed):
    shares = shares_served([rate, rate], lambda _: 0.4, seed)
    assert min(shares) > 0.98


@pytest.mark.parametrize("seed", [1, 2])
def test_nodes_that_overload_one_journal_share_it(seed):
    shares = shares_served([150, 150, 150], lambda in_flight: 0.05 + in_flight / 200, seed)
    assert min(shares) > max(shares) / 2


@pytest.mark.verifies("P8")
@pytest.mark.parametrize("seed", [1, 2])
def test_calls_that_other_nodes_slow_down_for_a_while_build_no_long_backlog(seed):
    """As in a deploy, the calls get slower and slower, however few of them this node has in flight."""
    rate = 150
    random = Random(seed)
    node = InFlight()
    backlog = deque()
    running = []
    tie_breakers = count()
    longest_wait_s = 0.0
    for number in range(30 * rate):
        now_s = number / rate
        while running and running[0][0] <= now_s:
            ended_s, _, its_round, took_s = heapq.heappop(running)
            node.ended(ended_s, 1, its_round, took_s=took_s, within_s=5.0)
        backlog.append(now_s)
        while backlog and node.room(now_s) > 0:
            longest_wait_s = max(longest_wait_s, now_s - backlog.popleft())
            took_s = min(0.3 + now_s / 20, 1.1) * random.lognormvariate(0, 0.2)
            heapq.heappush(running, (now_s + took_s, next(tie_breakers), node.started(now_s, 1), took_s))
        if backlog:
            node.note_waiting()
    assert longest_wait_s < 1
