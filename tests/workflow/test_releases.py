"""Runs between two releases."""

import asyncio

import pytest

from actorkit import ActorSystem, Event, PersistentActor, Run, State, applies, command, workflow
from actorkit._base.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.testing import SimulatedClusters
from actorkit.workflow.model.beginnings import Beginning

pytestmark = pytest.mark.thorough


class Counted(Event, name="releases.counted"):
    pass


class Count(State):
    number: int = 0

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.number += 1


class Counter(PersistentActor[Count, Counted], name="releases.counter"):
    @command
    def count(self) -> int:
        self.emit(Counted())
        return self.state.number


@workflow
async def greet(run: Run, name: str) -> str:
    return f"hello {name}"


async def test_a_run_whose_arguments_this_release_does_not_know_is_held_and_others_go_on() -> None:
    async with ActorSystem() as system, asyncio.timeout(60):
        start = system.region.register(greet.runs).handlers["start"]
        newer = Beginning(1, greet.signature.encode(("ann",)).replace(b"name", b"whom"), b"")
        await system.region.begin(Call(system.region, PersistenceId("greet", "g-1"), start, (newer,)))
        run = system.get(greet, "g-1")
        while (status := await run.status()).phase != "held":
            await asyncio.sleep(0)
        assert "its arguments" in status.why
        assert await system.get(greet, "g-2")("bob") == "hello bob"


@workflow(name="releases.patient")
async def patient(run: Run, steps: int) -> list[int]:
    """Asks one entity after the other, for longer than any process lives."""
    counts: list[int] = []
    for number in range(steps):
        counts.append(await run.get(Counter, f"c-{number}").count())
        await asyncio.sleep(2)
    return counts


async def test_a_run_ends_although_all_nodes_are_replaced_ten_times_meanwhile(
    simulated_cluster: SimulatedClusters,
) -> None:
    cluster = await simulated_cluster(Counter, nodes=2)
    run = cluster.get(patient, "p")
    await cluster.surely(lambda: run.start(30))
    for _ in range(10):
        for node in ("node-1", "node-2"):
            life = cluster.node(node).lives
            cluster.begin("leave", node)
            while cluster.node(node).up and cluster.node(node).lives == life:
                await asyncio.sleep(0.1)
            await cluster.heal()
            assert cluster.node(node).lives > life
    assert await run.result() == [1] * 30
    assert cluster.world.loop.now_s > 60
