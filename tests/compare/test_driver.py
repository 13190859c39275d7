"""The comparison's driver, against a simulated server in virtual time."""

import math
from collections import deque

import pytest

from bench.compare.driver import Driver
from bench.compare.schedule import DONE, FAILED, ClosedLoop, OpenLoop, missing, percentile

pytestmark = pytest.mark.heavy


class Server:
    """A link to a server that handles one request at a time, and none between the two times of `stall`."""

    def __init__(self, service_s=0.001, stall=(0, 0), failing=()):
        self.service_s, self.stall, self.failing = service_s, stall, failing
        self.now_s = self.free_s = 0.0
        self.queue = deque()
        self.longest_queue = 0
        self.driver = Driver(self, new_keys=False, clock=lambda: self.now_s)

    def exchange(self, requests, wait_s):
        for id, _, _ in requests:
            begin_s = max(self.now_s, self.free_s)
            self.free_s = (self.stall[1] if self.stall[0] <= begin_s < self.stall[1] else begin_s) + self.service_s
            self.queue.append((self.free_s, id))
        self.longest_queue = max(self.longest_queue, len(self.queue))
        self.now_s = min(self.now_s + wait_s, self.queue[0][0] if self.queue else math.inf)
        replies = []
        while self.queue and self.queue[0][0] <= self.now_s:
            id = self.queue.popleft()[1]
            replies.append((id, FAILED if id in self.failing else DONE))
        return replies

    def play(self, rate, seconds, timeout_s=10, backlog_max=10_000):
        schedule = OpenLoop(rate, seconds, timeout_s=timeout_s, backlog_max=backlog_max)
        self.driver.play(schedule)
        return schedule


def test_an_idle_server_shows_its_service_time():
    server = Server(service_s=0.002)
    summary = server.play(100, 2).summary()
    assert (summary["requests"], summary["p50_ms"], summary["max_ms"]) == (200, 2, 2)
    assert server.driver.acknowledged == dict.fromkeys(range(200), 1)


def test_a_stall_shows_in_every_request_that_was_due_during_it():
    schedule = Server(stall=(1, 2)).play(100, 4)
    assert sum(latency > 0.005 for latency in schedule.latencies_s) > 100
    assert schedule.summary()["p99_ms"] > 950
    assert schedule.resumed_after_s(0.995) == pytest.approx(1.006)


def test_a_late_driver_does_not_shorten_latencies():
    schedule = OpenLoop(10, 1, timeout_s=10, backlog_max=100)
    schedule.record([(number, DONE) for number in schedule.take(5.0)], 5.0)
    summary = schedule.summary()
    assert (summary["requests"], summary["max_ms"], summary["driver_late_p99_ms"]) == (10, 5000, 5000)


def test_errors_rank_as_slower_than_any_reply_and_are_not_acknowledged():
    server = Server(failing={3, 4})
    summary = server.play(100, 1).summary()
    assert (summary["errors"], summary["p50_ms"], summary["p99_ms"]) == (2, 1, None)
    assert server.driver.acknowledged.total() == 98


def test_a_dead_server_gets_a_bounded_backlog_and_every_request_is_counted():
    server = Server(stall=(0, math.inf))
    schedule = server.play(100, 1, timeout_s=2, backlog_max=30)
    summary = schedule.summary()
    assert (server.longest_queue, summary["timeouts"], summary["dropped"], summary["p50_ms"]) == (30, 30, 70, None)
    assert schedule.resumed_after_s(0.1) is None


def test_a_reply_after_the_timeout_is_acknowledged_but_not_credited_to_the_next_run():
    server = Server(stall=(0, 2.5))
    assert server.play(10, 1, timeout_s=1).summary()["timeouts"] == 10
    second = server.play(10, 1)
    assert (second.unanswered, second.summary()["timeouts"]) == (0, 0)
    assert server.driver.acknowledged.total() == 20


def test_the_closed_loop_finds_the_servers_rate():
    server, schedule = Server(service_s=0.004), ClosedLoop(20, 2, timeout_s=10)
    server.driver.play(schedule)
    assert (schedule.per_second(), server.longest_queue) == (pytest.approx(250), 20)


def test_percentiles_are_nearest_ranks():
    assert [percentile(list(range(1, 101)), fraction) for fraction in (0, 0.07, 0.5, 0.99, 1)] == [1, 7, 50, 99, 100]


def test_a_surplus_of_one_entity_hides_no_loss_of_another():
    assert missing({0: 5, 1: 5, 2: 1}, {0: 9, 1: 3}) == 3
