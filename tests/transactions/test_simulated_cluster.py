"""Transactions in the simulated cluster of the testing kit."""

from collections.abc import Collection

import pytest

from actorkit import atomically
from actorkit.errors import HandlerFailed
from actorkit.testing.checkers import Model, Operation, Outcome
from actorkit.testing.clusters import SimulatedClusters
from tests.transactions.bank import TooLittle, Wallet


class Cents(Model[int]):
    reads = frozenset({"balance"})

    def initial(self) -> int:
        return 0

    def step(self, state: int, operation: Operation) -> Collection[int]:
        after = state + sum(operation.arguments) * (-1 if operation.name == "withdraw" else 1)
        if operation.outcome is Outcome.REJECTED:
            return [state] if after < 0 else []
        return [after] if after >= 0 and (operation.outcome is Outcome.UNKNOWN or operation.value == after) else []


class Generous(Cents):
    def initial(self) -> int:
        return 1


async def test_a_cluster_runs_records_and_checks_transactions(simulated_cluster: SimulatedClusters) -> None:
    cluster = await simulated_cluster(Wallet, nodes=3)
    cluster.allow_errors(r"entity.handler_failed .*handler=crash")
    ann, bob = cluster.get(Wallet, "ann"), cluster.get(Wallet, "bob")
    await ann.deposit(10)
    assert await cluster.atomically(ann.withdraw(3), bob.deposit(3)) == (7, 3)
    with pytest.raises(TooLittle) as rejected:
        await atomically(bob.deposit(8), ann.withdraw(8), idempotency_key="no")
    with pytest.raises(HandlerFailed) as failed:
        await atomically(ann.withdraw(1), bob.deposit(1), bob.crash())
    assert (rejected.value.call_index, failed.value.call_index) == (1, 2)
    cluster.crash("node-1")
    assert await cluster.surely(lambda: atomically(bob.withdraw(1), ann.deposit(1), idempotency_key="k")) == (2, 8)
    await cluster.heal()
    assert await cluster.surely(lambda: atomically(ann.balance(), bob.balance())) == (8, 2)
    assert [call.name for call in cluster.history.operations[1].calls] == ["withdraw", "deposit"]
    cluster.check(Cents())
    cluster.check({"transactions.Wallet": Cents()})
    with pytest.raises(AssertionError, match=r"P24.* is impossible after version 0"):
        cluster.check(Generous())
    with pytest.raises(AssertionError, match="nothing to check"):
        cluster.check({"another type": Cents()})


async def test_a_command_whose_key_equals_its_id_is_deduplicated(simulated_cluster: SimulatedClusters) -> None:
    cluster = await simulated_cluster(Wallet)
    deposit = cluster.get(Wallet, "ann").deposit.options(idempotency_key="test-2")
    assert [await deposit(1), await deposit(1)] == [1, 1]
    assert cluster.history.operations[1].command_id == "test-2"
