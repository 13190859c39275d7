"""Promises P2 to P5, P10: all short sequences of calls, with each fault, against what a sequential entity would do."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any

import pytest

from actorkit import HandlerFailed
from tests.persistence.actors import Account, Broke
from tests.persistence.kit import (
    Nodes,
    Step,
    lost_for_lack_of_space,
    lost_in_doubt,
    outcome,
    start,
    stored_in_doubt,
    stored_without_answer,
    turns,
)

pytestmark = pytest.mark.slow

CALLS: dict[str, Callable[[Any, int], Any]] = {
    "put": lambda account, n: account.put(1 << n),
    "keyed put": lambda account, n: account.put.options(idempotency_key=f"{n}")(1 << n),
    "same key": lambda account, n: account.put.options(idempotency_key="same")(1),
    "query": lambda account, n: account.balance(),
    "refusal": lambda account, n: account.take(1000),
    "keyed refusal": lambda account, n: account.take.options(idempotency_key=f"{n}")(1000),
    "keyed no-op": lambda account, n: account.nothing.options(idempotency_key=f"{n}")(),
    "refusal after emit": lambda account, n: account.put_then_reject.options(idempotency_key=f"{n}")(500),
    "failure": lambda account, n: account.boom(500),
}


CHANGE_NOTHING = {"query", "refusal", "keyed refusal", "keyed no-op", "refusal after emit"}
FAULTS = [None, lost_for_lack_of_space, lost_in_doubt, stored_in_doubt, stored_without_answer]


class Sequential:
    """An entity that handles one call after the other and never fails."""

    def __init__(self) -> None:
        self.balance = 0
        self.same: int | None = None

    def call(self, name: str, n: int) -> Any:
        """How the n-th call ends."""
        if name in ("put", "keyed put"):
            self.balance += 1 << n
        elif name == "same key":
            if self.same is None:
                self.balance += 1
                self.same = self.balance
            return self.same
        elif name == "failure":
            return HandlerFailed
        return self.sees(name)

    def sees(self, name: str) -> Any:
        if name in ("refusal", "keyed refusal"):
            return Broke, self.balance
        return (Broke, self.balance + 500) if name == "refusal after emit" else self.balance


def told(result: Any) -> Any:
    if isinstance(result, Broke):
        return Broke, result.details["left"]
    return type(result) if isinstance(result, Exception) else result


async def all_at_once(account: Any, names: tuple[str, ...], meanwhile: Callable[[], Awaitable[None]]) -> list[Any]:
    futures = [start(outcome(CALLS[name](account, n))) for n, name in enumerate(names)]
    await meanwhile()
    return [told(result) for result in await asyncio.gather(*futures)]


@pytest.mark.heavy_except("None", "stored_in_doubt")
@pytest.mark.parametrize("fault", FAULTS)
async def test_calls_end_as_if_one_came_after_the_other_whatever_becomes_of_their_appends(
    nodes: Nodes, fault: Step | None
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, shards=1, deadline_default_s=60, batch_max_appends=2)
    for number, names in enumerate(product(CALLS, repeat=3)):
        account = system.get(Account, f"a{number}")
        await account.balance()
        journal.script.append(fault)
        results = await all_at_once(account, names, turns)
        journal.script.clear()
        expected = Sequential()
        assert results == [expected.call(name, n) for n, name in enumerate(names)], names
        assert await account.balance() == expected.balance, names
    assert nodes.fatal == []


@pytest.mark.heavy_except("*-[03]")
@pytest.mark.parametrize("lost_after_turns", [0, 1, 2, 3, 5, 8])
@pytest.mark.parametrize("fault", FAULTS)
async def test_calls_act_once_and_in_order_also_where_their_shard_is_lost_meanwhile(
    nodes: Nodes, fault: Step | None, lost_after_turns: int
) -> None:
    """Whoever has it next looks them up. Of those that change nothing there may be no trace: they may see more."""
    journal = nodes.journal()
    system = await nodes.start(journal, shards=1, deadline_default_s=60, batch_max_appends=1)

    async def lose_shard() -> None:
        await turns(lost_after_turns)
        shard = system.region.shards[0]
        if shard.ready:
            system.region.leases._lose([shard])

    for number, names in enumerate(product(CALLS, repeat=2)):
        account = system.get(Account, f"a{number}")
        await account.balance()
        journal.script.append(fault)
        results = await all_at_once(account, names, lose_shard)
        journal.script.clear()
        expected = Sequential()
        exact = [expected.call(name, n) for n, name in enumerate(names)]
        for name, result, then in zip(names, results, exact, strict=True):
            assert result == then or (name in CHANGE_NOTHING and result == expected.sees(name))
        assert await account.balance() == expected.balance, names
    assert nodes.fatal == []
