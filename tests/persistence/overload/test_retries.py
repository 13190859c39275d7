"""``RetryBudget``."""

import math

import pytest

from actorkit import RetryBudget


def spend_all(budget):
    return sum(budget.allows_retry() for _ in range(1000))


def test_an_empty_budget_allows_one_retry_for_ten_answers():
    budget = RetryBudget()
    assert spend_all(budget) == 100
    for _ in range(9):
        budget.succeeded()
    assert spend_all(budget) == 0
    budget.succeeded()
    assert spend_all(budget) == 1


def test_a_budget_saves_no_more_than_its_limit():
    budget = RetryBudget(share=1, tokens_max=3)
    for _ in range(10):
        budget.succeeded()
    assert spend_all(budget) == 3


@pytest.mark.parametrize(("share", "tokens_max"), [(0, 10), (math.nan, 10), (0.1, 0.5)])
def test_a_budget_that_would_stop_retrying_is_an_error(share, tokens_max):
    with pytest.raises(ValueError, match="would stop retrying"):
        RetryBudget(share, tokens_max)
