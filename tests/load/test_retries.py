"""``RetryBudget``, and the manual's recipe that uses it."""

import math
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from actorkit import Overloaded, Rejected, RetryBudget

MANUAL = Path(__file__).parents[2] / "docs" / "how-to" / "handle-overload.md"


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


async def test_the_recipe_pauses_with_jitter_and_stops_without_budget():
    pauses_s = []

    async def sleep(pause_s):
        pauses_s.append(pause_s)

    async def refused():
        raise Overloaded("a queue", limit=1, retry_after_s=5)

    async def rejected():
        raise Rejected("Sold out.")

    recipe = {}
    exec(re.search(r"# retrying\.py\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1], recipe)
    recipe["asyncio"] = SimpleNamespace(sleep=sleep)
    for _ in range(200):
        with pytest.raises(Overloaded):
            await recipe["with_retries"](refused)
    assert len(set(pauses_s)) == 100
    assert all(5 <= pause_s <= 10 for pause_s in pauses_s)

    for _ in range(10):
        with pytest.raises(Rejected):
            await recipe["with_retries"](rejected)
    assert spend_all(recipe["budget"]) == 1
