"""Generates the customers' requests."""

import random
from collections.abc import Iterator

from examples.bank.rules import Deposited, Transaction, Withdrawn


def requests(count: int, *, accounts: int = 20, seed: int = 0) -> Iterator[Transaction]:
    """Yields random deposits and withdrawals of 1 to 1,000 cents. Some withdrawals will be overdrafts."""
    rng = random.Random(seed)  # noqa: S311 - a repeatable workload
    for _ in range(count):
        yield rng.choice((Deposited, Withdrawn))(f"user-{rng.randrange(accounts)}", rng.randint(1, 1000))
