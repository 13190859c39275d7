"""Runs whose processes die, pause and wake: what has happened is exact in the end, wherever that was."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from itertools import count
from typing import Any

import pytest

from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Run,
    State,
    SystemSettings,
    applies,
    command,
    field,
    query,
    workflow,
)
from actorkit._base.ids import shard_of
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing import SimulatedCluster, SimulatedClusters

SHARDS = 8
PAUSE_S = 4.0
"""Longer than a node is waited for."""
BOUNDARIES_MIN, BOUNDARIES_MAX = 50, 2_000
ATTEMPTS_MAX = 5


class Held(Event):
    run: str
    cents: int


class Settled(Event):
    run: str
    counts: bool


class Money(State):
    cents: int = 100
    held: dict[str, int] = field(default_factory=dict[str, int])
    settled: int = 0

    @applies(Held)
    def hold(self, event: Held) -> None:
        assert event.run not in self.held
        self.held[event.run] = event.cents

    @applies(Settled)
    def settle(self, event: Settled) -> None:
        self.cents += event.counts * self.held.pop(event.run)
        self.settled += 1


class Account(PersistentActor[Money, Held | Settled], name="crash-account"):
    @command
    def hold(self, run: str, cents: int) -> None:
        if self.state.cents + cents < 0:
            raise Rejected("not enough money")
        self.emit(Held(run, cents))

    @command
    def settle(self, run: str, *, counts: bool) -> None:
        self.emit(Settled(run, counts))

    @query
    def shows(self) -> tuple[int, int, int]:
        """What it has, how many sums it holds, and how many it has settled."""
        return self.state.cents, len(self.state.held), self.state.settled

    @query
    def holds(self) -> dict[str, int]:
        return self.state.held


@workflow(name="crash-transfer")
async def transfer(run: Run, source: str, target: str, cents: int) -> str:
    payee, payer = run.get(Account, target), run.get(Account, source)
    await run.do(payee.hold(run.id, cents), undo=payee.settle(run.id, counts=False))
    await run.do(payer.hold(run.id, -cents), undo=payer.settle(run.id, counts=False))
    run.commit()
    await asyncio.gather(payer.settle(run.id, counts=True), payee.settle(run.id, counts=True))
    return "paid"


async def ended(cluster: SimulatedCluster, id: str, *args: Any, flow: Any = transfer) -> Any:
    """Starts a run, and says how it has ended."""
    run = cluster.get(flow, id)
    await cluster.surely(lambda: run.start(*args))
    try:
        return await run.result()
    except Rejected as refusal:
        return str(refusal)


async def shards_of(cluster: SimulatedCluster, node: str) -> list[int]:
    """The shards that a node serves, once all nodes serve some."""
    while True:
        nodes = {each.name: each.system for each in cluster.world.nodes}
        served: dict[str, list[int]] = {name: [] for name in nodes}
        for shard in await cluster.world.store.disk.store.status():
            owner = shard.owner.partition("#")[0]
            system = nodes.get(owner)
            if system is not None and system.region.shards[shard.shard].epoch == shard.epoch:
                served[owner].append(shard.shard)
        if all(served.values()):
            return served[node]
        await asyncio.sleep(0.1)


async def id_at(cluster: SimulatedCluster, node: str, cls: type[Any], stem: str) -> str:
    """An id whose entity that node serves."""
    served = await shards_of(cluster, node)
    ids = (f"{stem}-{number}" for number in range(1_000))
    return next(id for id in ids if shard_of(f"{entity_type_of(cls).name}/{id}", SHARDS) in served)


async def at_every_boundary(
    cluster: SimulatedCluster,
    node: str,
    *,
    happens: Callable[[], None],
    attempt: Callable[[int], Awaitable[None]],
    stride: int = 1,
) -> None:
    """Has something happen after each (``stride``-th) of the steps that a node's process takes in an attempt, once in
    each."""
    numbers = count()
    for boundary in range(0, BOUNDARIES_MAX, stride):
        # Attempts differ in length: one that is short is not yet the end of all boundaries.
        for _ in range(ATTEMPTS_MAX):
            process = cluster.node(node).process
            process.at_step = process.steps + boundary, happens
            await attempt(next(numbers))
            if process.at_step is None:
                break
            process.at_step = None
        else:
            assert boundary > BOUNDARIES_MIN
            return
        await cluster.heal()
    raise AssertionError("it never ends")


def die(cluster: SimulatedCluster) -> None:
    """The process of the first node is gone, and another one follows."""
    cluster.crash("node-1")
    cluster.world.loop.call_in(cluster.world.loop.world, 0.01, cluster.start, "node-1")


@pytest.mark.verifies("P15")
@pytest.mark.parametrize(("cents", "ending"), [(30, "paid"), (101, "not enough money")])
@pytest.mark.slow
@pytest.mark.heavy
async def test_totals_are_exact_wherever_the_process_dies(
    simulated_cluster: SimulatedClusters, cents: int, ending: str
) -> None:
    cluster = await simulated_cluster(Account, transfer.runs)
    moved = cents if ending == "paid" else 0

    async def pay(number: int) -> None:
        ann, bob = f"ann-{number}", f"bob-{number}"
        assert await ended(cluster, f"t-{number}", ann, bob, cents) == ending
        assert await cluster.surely(cluster.get(Account, ann).shows) == (100 - moved, 0, ending == "paid")
        assert await cluster.surely(cluster.get(Account, bob).shows) == (100 + moved, 0, 1)

    await at_every_boundary(cluster, "node-1", happens=lambda: die(cluster), attempt=pay)


@pytest.mark.verifies("P15")
async def test_a_paused_owner_that_wakes_changes_nothing(simulated_cluster: SimulatedClusters) -> None:
    cluster = await simulated_cluster(Account, transfer.runs, nodes=3)
    loop = cluster.world.loop

    async def pay(number: int) -> None:
        id = await id_at(cluster, "node-1", transfer.runs, f"t-{number}")
        ann = await id_at(cluster, "node-2", Account, f"ann-{number}")
        bob = await id_at(cluster, "node-3", Account, f"bob-{number}")
        assert await ended(cluster, id, ann, bob, 30) == "paid"
        assert await cluster.surely(cluster.get(Account, ann).shows) == (70, 0, 1)
        assert await cluster.surely(cluster.get(Account, bob).shows) == (130, 0, 1)

    def pause() -> None:
        process = cluster.node("node-1").process
        loop.pause(process)
        loop.call_in(loop.world, PAUSE_S, loop.resume, process)

    await at_every_boundary(cluster, "node-1", happens=pause, attempt=pay, stride=5)


@workflow(name="crash-clock")
async def look_at_the_clock(run: Run, account: str) -> int:
    """What it does next depends on the time that an outcome has brought, which nothing has stored yet."""
    await run.get(Account, account).hold("first", 1)
    cents = run.now.microsecond
    await run.get(Account, account).hold("second", cents)
    return cents


@pytest.mark.thorough
@pytest.mark.heavy
@pytest.mark.verifies("P15")
async def test_what_depends_on_the_clock_is_the_same_after_a_crash(simulated_cluster: SimulatedClusters) -> None:
    cluster = await simulated_cluster(Account, look_at_the_clock.runs)

    async def look(number: int) -> None:
        cents = await ended(cluster, f"c-{number}", f"a-{number}", flow=look_at_the_clock)
        assert await cluster.surely(cluster.get(Account, f"a-{number}").holds) == {"first": 1, "second": cents}

    await at_every_boundary(cluster, "node-1", happens=lambda: die(cluster), attempt=look)


@pytest.mark.thorough
@pytest.mark.verifies("P15")
async def test_a_step_acts_once_also_if_forty_days_pass_before_it_is_known(
    simulated_cluster: SimulatedClusters,
) -> None:
    cluster = await simulated_cluster(
        Account, transfer.runs, settings=SystemSettings(persistence=PersistenceSettings(snapshot_every_events=1))
    )

    def sleep_long() -> None:
        die(cluster)
        cluster.node("node-1").clock.jump(timedelta(days=40).total_seconds())

    async def pay(number: int) -> None:
        ann, bob = f"ann-{number}", f"bob-{number}"
        assert await ended(cluster, f"t-{number}", ann, bob, 30) == "paid"
        assert await cluster.surely(cluster.get(Account, ann).shows) == (70, 0, 1)
        assert await cluster.surely(cluster.get(Account, bob).shows) == (130, 0, 1)

    await at_every_boundary(cluster, "node-1", happens=sleep_long, attempt=pay, stride=3)


@workflow(name="crash-impatient")
async def impatient(run: Run, account: str) -> str:
    hold = run.get(Account, account)
    await asyncio.sleep(0.3)
    try:
        async with asyncio.timeout(0.5):
            await run.do(hold.hold(run.id, 10), undo=hold.settle(run.id, counts=False))
    except TimeoutError:
        return "gave up"
    return "has it"


@pytest.mark.verifies("P15")
@pytest.mark.parametrize("dies_after_s", [None, 0.5, 0.9, 1.2])
async def test_what_succeeds_after_its_time_was_up_is_given_back(
    simulated_cluster: SimulatedClusters, dies_after_s: float | None
) -> None:
    cluster = await simulated_cluster(Account, impatient.runs, nodes=2)
    account = await id_at(cluster, "node-2", Account, "a")
    id = await id_at(cluster, "node-1", impatient.runs, "i")
    run = cluster.get(impatient, id)
    await cluster.surely(lambda: run.start(account))
    # It is stored, and its answer is not heard before the time is up.
    cluster.world.network.cut("node-2", "node-1")
    loop = cluster.world.loop
    if dies_after_s is not None:
        loop.call_in(loop.world, dies_after_s, die, cluster)
    loop.call_in(loop.world, 1.3, cluster.world.network.mend, "node-2", "node-1")
    assert await run.result() == "gave up"
    assert await cluster.surely(cluster.get(Account, account).shows) == (100, 0, 1)


@workflow(name="crash-sleeper")
async def sleeper(run: Run, account: str) -> None:
    await asyncio.sleep(timedelta(days=2).total_seconds())
    await run.get(Account, account).hold(run.id, 1)


@pytest.mark.verifies("P15")
async def test_a_run_whose_time_came_during_an_outage_of_a_month_wakes_once_and_at_once(
    simulated_cluster: SimulatedClusters,
) -> None:
    cluster = await simulated_cluster(Account, sleeper.runs)
    runs = [cluster.get(sleeper, f"s-{number}") for number in range(50)]
    for run in runs:
        await cluster.surely(lambda run=run: run.start("a"))  # type: ignore[misc]
    while (await cluster.surely(runs[-1].status)).phase != "waiting":
        await asyncio.sleep(0.1)
    cluster.crash("node-1")
    cluster.node("node-1").clock.jump(timedelta(days=30).total_seconds())
    cluster.start("node-1")
    async with asyncio.timeout(10):
        await asyncio.gather(*(run.result() for run in runs))
    assert await cluster.surely(cluster.get(Account, "a").shows) == (100, 50, 0)


@workflow(name="crash-swap")
async def swap(run: Run, source: str, target: str) -> str:
    """Two transactions in a row, whose outcomes are not stored in between. The third is rejected."""
    payer, payee = run.get(Account, source), run.get(Account, target)
    await run.do(
        run.atomically(payer.hold(run.id, -30), payee.hold(run.id, 30)),
        undo=run.atomically(payer.settle(run.id, counts=False), payee.settle(run.id, counts=False)),
    )
    await run.atomically(payee.hold("fee", 1), payee.settle("fee", counts=True), payer.hold("fee", 0))
    try:
        await run.atomically(payee.hold("more", 101), payer.hold("more", -101))
    except Rejected as error:
        raise Rejected(f"call {error.call_index} was rejected") from None
    return "paid"


@pytest.mark.verifies("P15", "P24")
@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.slow
async def test_transactions_take_effect_once_through_a_fail_over(
    simulated_cluster: SimulatedClusters, fault: str
) -> None:
    cluster = await simulated_cluster(Account, swap.runs, nodes=2)
    loop = cluster.world.loop

    async def pay(number: int) -> None:
        id = await id_at(cluster, "node-1", swap.runs, f"s-{number}")
        ann = await id_at(cluster, f"node-{1 + number % 2}", Account, f"ann-{number}")
        bob = await id_at(cluster, f"node-{1 + number // 2 % 2}", Account, f"bob-{number}")
        assert await ended(cluster, id, ann, bob, flow=swap) == "call 1 was rejected"
        assert await cluster.surely(cluster.get(Account, ann).shows) == (100, 1, 1)
        assert await cluster.surely(cluster.get(Account, bob).shows) == (101, 0, 2)

    def pause() -> None:
        process = cluster.node("node-1").process
        loop.pause(process)
        loop.call_in(loop.world, PAUSE_S, loop.resume, process)

    happens = pause if fault == "pause" else lambda: die(cluster)
    await at_every_boundary(cluster, "node-1", happens=happens, attempt=pay, stride=7)
