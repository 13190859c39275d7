"""The simulator fails a test for the program's own errors, but not for the faults that it injects."""

import asyncio
from contextlib import suppress

import pytest

from actorkit import CallError, ShardedActor, State, Unavailable, command
from actorkit.errors import RecoveryFailed
from actorkit.testing import SimulatedClusters
from tests.transactions.bank import Wallet


class Visits(State):
    count: int = 0


class Lobby(ShardedActor[Visits], name="testing.Lobby"):
    @command
    async def visit(self) -> None:
        self.state.count += 1
        await self.save()

    @command
    def divide(self) -> float:
        return 1 / self.state.count

    @command
    async def deadlock(self) -> None:
        await self.system.get(Lobby, "l").visit()

    @command
    def misread(self) -> None:
        raise RecoveryFailed("Wallet/a", "its state cannot be rebuilt")

    @command
    def give_up(self) -> None:
        raise Unavailable("the lobby", "it is closed")


async def pay_interest(system, fence):
    while True:
        await system.get(Wallet, "bank").deposit(1)
        await asyncio.sleep(1)


@pytest.mark.parametrize(("fault", "rounds"), [("refused_payloads", 60), ("disk_full", 2), ("store_crash", 2)])
async def test_a_correct_program_passes(simulated_cluster, fault, rounds):
    cluster = await simulated_cluster(Wallet, Lobby, nodes=2, tasks=[pay_interest])
    lobby = cluster.get(Lobby, "l")
    await lobby.visit()
    cluster.begin(fault, intensity=1)
    for number in range(rounds):
        calls = [cluster.get(Wallet, f"{name}{number}").deposit(1) for name in "ab"]
        await asyncio.gather(cluster.atomically(*calls), lobby.visit(), return_exceptions=True)
    await cluster.heal()


@pytest.mark.parametrize(
    ("handler", "has_fault"), [("divide", True), ("deadlock", True), ("misread", True), ("give_up", False)]
)
def test_an_error_that_no_fault_explains_fails_the_test(handler, has_fault):
    clusters = SimulatedClusters(1)

    async def play():
        cluster = await clusters(Lobby)
        if has_fault:
            cluster.crash("node-1")
            await cluster.heal()
            await asyncio.sleep(10)
        with suppress(CallError):
            await getattr(cluster.get(Lobby, "l"), handler)()

    with pytest.raises(AssertionError, match=rf"sharded\.failed.*{handler}"):
        clusters.run(play())
