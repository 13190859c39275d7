"""Slow nodes under constant load: the rate returns after every fault, a deploy fails no call, and overload passes."""

import asyncio
from statistics import mean
from typing import Final

import pytest

from actorkit.errors import Overloaded
from actorkit.testing.simulation import CATALOGUE, Fault, FaultPlan
from actorkit.testing.simulation.injection import Injector
from actorkit.testing.simulation.node import Node
from actorkit.testing.simulation.randomness import stream
from tests.simulation.sale import Sale, peak_rate
from tests.support.tiers import slow_after

pytestmark = pytest.mark.thorough

LOAD: Final = 0.7
"""The constant load, as a share of the peak rate."""
FAULT_S: Final = 4.0
"""Longer than a lease, and than the hold of a transaction."""
RETURNS_WITHIN_S: Final = 20.0
OVERLOAD_S: Final = 20.0
OVERLOAD_PASSES_WITHIN_S: Final = 3.0 / (1 - LOAD)
"""A node refuses nothing until it has 3 s of work, and only its spare capacity shortens that queue."""
CI_SEED: Final = 1
FURTHER_SEEDS: Final = (2, 3, 4)
KINDS: Final = sorted(CATALOGUE, key=lambda kind: kind != "crash")
"""Every kind of fault. The first one runs in the fast tier."""


async def begin_the_load(sale: Sale, rate: float) -> float:
    """Return the rate of successful calls before anything has happened."""
    sale.rate = rate
    calm_from_s = await sale.calm(for_s=2, within_s=0)
    assert calm_from_s is not None, sale.timeline()
    # The first calls activate the small pools.
    return sale.goodput(calm_from_s + 0.5, sale.now_s)


async def assert_that_the_rate_returns(sale: Sale, earlier: float, *, within_s: float) -> None:
    # Only the long tier has the time to wait for a late relapse.
    for_s = 3 if sale.world.seed == CI_SEED else 15
    from_s = sale.now_s
    calm_from_s = await sale.calm(for_s=for_s, within_s=within_s)
    assert calm_from_s is not None, f"not back to normal {within_s} s after {from_s:.1f} s\n{sale.timeline()}"
    assert sale.goodput(calm_from_s, sale.now_s) > 0.9 * earlier, sale.timeline()


@pytest.mark.heavy_except("crash", "partition")
@pytest.mark.verifies("P9", "P11")
@pytest.mark.parametrize("kind", slow_after(1, KINDS))
def test_the_rate_returns_after_each_kind_of_fault(kind: str) -> None:
    sale = inject_under_load(kind, CI_SEED, intensity=0.8)
    assert sale.world.did[kind] > 0, "the fault had no effect"


@pytest.mark.long
@pytest.mark.parametrize("seed", FURTHER_SEEDS)
@pytest.mark.parametrize("kind", KINDS)
def test_the_rate_returns_at_other_intensities(kind: str, seed: int) -> None:
    inject_under_load(kind, seed, intensity=stream(seed, kind).uniform(0.2, 1.0))


def inject_under_load(kind: str, seed: int, *, intensity: float) -> Sale:
    rate = LOAD * peak_rate(seed)
    sale = Sale(seed)

    async def story() -> None:
        earlier = await begin_the_load(sale, rate)
        target = sale.hot_owner.name if CATALOGUE[kind].hits == "node" else ""
        Injector(sale.world, FaultPlan((Fault(kind, 0.0, FAULT_S, target, intensity),), FAULT_S))
        await sale.world.healed()
        await assert_that_the_rate_returns(sale, earlier, within_s=RETURNS_WITHIN_S)

    sale.run(story)
    assert sale.world.findings() == []
    return sale


async def replace(sale: Sale, node: Node) -> None:
    """Stop a node and start it again, as a rolling deploy does."""
    sale.drained.add(node.name)
    await asyncio.sleep(0.5)
    process = node.process
    node.leave()
    while process.alive:
        await asyncio.sleep(0.1)
    node.start()
    while node.system is None or node.system.ready is not None:
        await asyncio.sleep(0.1)
    sale.drained.remove(node.name)


@pytest.mark.verifies("P8")
@pytest.mark.parametrize("seed", slow_after(1, [CI_SEED, *FURTHER_SEEDS], long_after=1))
def test_a_rolling_deploy_fails_no_call(seed: int) -> None:
    rate = LOAD * peak_rate(seed)
    sale = Sale(seed)

    async def story() -> None:
        earlier = await begin_the_load(sale, rate)
        for node in sale.world.nodes:
            await replace(sale, node)
            await assert_that_the_rate_returns(sale, earlier, within_s=RETURNS_WITHIN_S)

    sale.run(story)
    assert [each.error for each in sale.attempts if each.error is not None] == [], sale.timeline()
    assert sale.world.findings() == []


def overload(seed: int) -> float:
    """Check that three times the peak rate passes. Return the share of the calls that failed without a refusal."""
    peak = peak_rate(seed)
    sale = Sale(seed)
    from_s = 0.0

    async def story() -> None:
        nonlocal from_s
        earlier = await begin_the_load(sale, LOAD * peak)
        from_s = sale.now_s
        sale.rate = 3 * peak
        await asyncio.sleep(OVERLOAD_S)
        sale.rate = LOAD * peak
        await assert_that_the_rate_returns(sale, earlier, within_s=OVERLOAD_PASSES_WITHIN_S)

    sale.run(story)
    until_s = from_s + OVERLOAD_S
    assert sale.goodput(from_s + OVERLOAD_S / 2, until_s) > 0.6 * peak, sale.timeline()
    begun = sale.begun(from_s + OVERLOAD_S / 2, until_s)
    not_refused = [each for each in begun if each.error is not None and not isinstance(each.error, Overloaded)]
    assert sale.world.findings() == []
    return len(not_refused) / len(begun)


@pytest.mark.heavy
@pytest.mark.verifies("P9")
@pytest.mark.timeout(900)
def test_three_times_the_peak_is_refused_and_passes_by_itself() -> None:
    """Transactions that time out at busy pools make one seed's share anything from 0 to 5 %, and rarely more.

    The mean is 1.4 %, and that of 36 seeds varies by 0.3. It is 5 % if convoys escape load shedding.
    """
    shares = [overload(seed) for seed in range(1, 37)]
    assert mean(shares) <= 0.02, shares
