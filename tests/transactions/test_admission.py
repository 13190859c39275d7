"""The limit on running transactions follows their speed."""

from types import SimpleNamespace

import pytest

from actorkit.persistence.overload.admission import Admission
from actorkit.transactions.hops import HOLD_S

FAST_S, SLOW_S = 0.01, 2.0


class Node:
    """Stands in for the loop and for all applicants. More transactions wait than may run."""

    def __init__(self):
        self.now_s = 0.0
        self.running = []
        self.needed_s = None
        self.admission = Admission(self, SimpleNamespace(are_possible=False), entities_max=100_000, hold_s=HOLD_S)
        for _ in range(10_000):
            self.admission.enter(Waiting(self))

    def time(self):
        return self.now_s

    def call_later(self, delay_s, callback):
        pass

    def end_all(self, *lasted_s):
        """End the running attempts, which have lasted for these times in turn. Return the number of the next ones."""
        self.now_s += 2.0
        ending = self.running.copy()
        self.running.clear()
        for number, each in enumerate(ending):
            self.admission.ended(each, frozenset(), lasted_s[number % len(lasted_s)])
        return len(self.running)


class Waiting:
    has_busy_entity = False
    is_retry = False

    def __init__(self, node):
        self._node = node

    def bottleneck(self):
        return frozenset()

    def gives_up(self, needed_s):
        self._node.needed_s = needed_s
        return False

    def attempt(self, turn):
        self._node.running.append(self)


def test_fewer_transactions_run_while_they_are_slow_and_more_afterwards():
    node = Node()
    assert len(node.running) == 256
    assert [node.end_all(SLOW_S) for _ in range(6)] == [128, 64, 32, 16, 16, 16]
    assert [node.end_all(FAST_S) for _ in range(11)][-1] == 256


def test_a_few_slow_transactions_change_nothing():
    node = Node()
    assert {node.end_all(*[FAST_S] * 9, SLOW_S) for _ in range(5)} == {256}


def test_the_attempts_of_one_slow_period_lower_the_limit_once():
    node = Node()
    first, node.running = node.running, []
    node.now_s = SLOW_S
    for each in first:
        node.now_s += 0.01
        node.admission.ended(each, frozenset(), node.now_s)
    assert len(node.running) == 128


def test_a_waiting_transaction_needs_more_time_while_attempts_are_slow():
    node = Node()
    node.end_all(SLOW_S)
    assert node.needed_s > SLOW_S
    for _ in range(3):
        node.end_all(FAST_S)
    assert node.needed_s < 0.1


@pytest.mark.parametrize(("has_busy_entity", "goes_first"), [(False, True), (True, False)])
def test_a_retry_goes_first_unless_it_has_a_busy_entity(has_busy_entity, goes_first):
    node = Node()
    retry = Waiting(node)
    retry.is_retry = True
    retry.has_busy_entity = has_busy_entity
    node.admission.enter(retry)
    ending = node.running.pop()
    node.admission.ended(ending, frozenset(), FAST_S)
    assert (retry in node.running) == goes_first


def test_a_retry_does_not_give_up_because_other_attempts_are_slow():
    node = Node()
    retry = Waiting(node)
    retry.is_retry = True
    retry.gives_up = lambda needed_s: needed_s > 0
    node.end_all(SLOW_S)
    assert node.needed_s > 0
    node.admission.enter(retry)
    node.end_all(SLOW_S)
    assert retry in node.running
