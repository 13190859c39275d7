"""The share of a node's time that watching takes, for generated costs and idle times."""

from random import Random

import pytest

from actorkit.persistence.checks.watch_time import WatchTime


@pytest.mark.parametrize("seed", range(5))
def test_each_second_of_competing_calls_gives_one_percent(seed):
    random = Random(seed)
    time = WatchTime()
    now_s = 0.0
    for _ in range(10):
        now_s += random.choice([0, 0.3, 3600])
        cost_s = random.uniform(50e-6, 1e-3)
        spent_s = 0.0
        for _ in range(1000):
            now_s += 0.001
            time.note_call("one", now_s)
            time.note_call("another", now_s)
            time.end_turn()
            allowance = time.allowance(now_s)
            if not allowance.rest_s(now_s):
                allowance.spend(cost_s, now_s)
                spent_s += cost_s
        assert 0.009 < spent_s < 0.013


def test_a_pause_of_the_process_does_not_stop_the_watching():
    allowance = WatchTime().allowance(0)
    allowance.spend(60, now_s=60)
    assert allowance.rest_s(60) == 0


def test_a_rest_ends_within_a_second_of_a_costly_burst():
    time = WatchTime()
    for caller in range(8):
        time.note_call(caller, 0)
        time.allowance(0).spend(0.02, 0)
    assert time.allowance(0).rest_s(0) == 1
