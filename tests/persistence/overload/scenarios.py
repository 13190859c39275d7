"""The scenarios of the scorecard. A story returns a function that gives its figures once all requests have ended."""

import asyncio
from functools import partial
from math import inf
from statistics import median

from actorkit import RetryBudget
from actorkit.testing.simulation import spend_cpu
from tests.persistence.overload.sale import POOLS, Sale, SalePool, settings_of, with_changed_view


def percent(requests, condition=lambda each: each.failed):
    return 100 * sum(map(condition, requests)) / max(len(requests), 1)


def timed_out_percent(requests):
    return percent(requests, lambda each: each.failed and each.outcome != "refused")


def failures(requests):
    slowest_s = max((each.took_s for each in requests if not each.failed), default=0.0)
    return {"failed": sum(each.failed for each in requests), "of": len(requests), "slowest_s": slowest_s}


async def peak(sale, callers):
    sale.add_callers(callers)
    began_s = await sale.offer(0, 8)
    sale.has_callers = False
    return lambda: {"per_second": sale.goodput(began_s + 2, began_s + 8) * sale.peak}


async def steady(sale, load):
    await sale.offer(0.7, 8)
    began_s = await sale.offer(load, 8)
    return lambda: failures(sale.begun(began_s))


async def overload(sale, times, retries=0, *, has_budget=False):
    sale.retries = retries
    if has_budget:
        sale.retry_budget = RetryBudget()
    await sale.offer(0.7, 2)
    began_s = await sale.offer(times, 20)
    normal_after_s = await sale.normal_after_s(0.7)
    return lambda: {
        "goodput_percent": 100 * sale.goodput(began_s + 10, began_s + 20),
        "timed_out_percent": timed_out_percent(sale.begun(began_s)),
        "answer_s": median([each.took_s for each in sale.begun(began_s + 10, began_s + 20) if not each.failed] or [0]),
        "normal_after_s": normal_after_s,
    }


async def disturbed(sale, disturb):
    began_s = await sale.offer(0.7, 2)
    await disturb(sale)
    normal_after_s = await sale.normal_after_s(0.7)
    return lambda: failures(sale.begun(began_s)) | {"normal_after_s": normal_after_s}


async def surge(sale):
    """A short overload, of a little more than the deadlines can absorb."""
    await sale.offer(1.5, 8)


async def burst(sale):
    for _ in range(int(2.5 * sale.peak)):
        sale.send()


async def stall(sale):
    sale.loop.call_in(sale.owner("hot").process, 0, spend_cpu, 2.5)
    await asyncio.sleep(2.5)


async def kill(sale):
    sale.load = 0.5
    node = sale.owner("hot")
    node.crash("killed")
    sale.serving.remove(node)
    await asyncio.sleep(12)


async def fixed_callers(sale):
    """Callers who each wait 1.5 s for their turn, and retry. A burst overloads the cluster once."""
    sale.add_callers(int(1.5 * sale.peak), retries=1000)
    await sale.offer(0, 3)
    await sale.offer(2, 3)
    began_s = await sale.offer(0, 20)
    sale.has_callers = False
    return lambda: {
        "failing_percent": percent(sale.begun(began_s + 12, began_s + 20)),
        "goodput_percent": 100 * sale.goodput(began_s + 12, began_s + 20),
    }


async def jam(sale, pools, rate, times):
    """One entity gets more than it can do, beside a third of the peak with more transactions."""
    draw = sale.draw

    def with_more_transactions():
        if sale.turn % 5 == 0:
            return [f"p{number}" for number in sale.random.sample(range(POOLS), 2)]
        return draw()

    sale.draw = with_more_transactions
    began_s = await sale.offer(0.3, 2)
    for number in range(int(15 * rate * sale.peak)):
        sale.send(pools(sale, number), times=times, is_jam=True)
        await asyncio.sleep(1 / rate / sale.peak)
    normal_after_s = await sale.normal_after_s(0.3)

    def report():
        others = [each for each in sale.begun(began_s + 2, began_s + 17) if not each.is_jam]
        return {
            "other_calls_failed_percent": percent([each for each in others if len(each.pools) == 1]),
            "other_transactions_failed_percent": percent([each for each in others if len(each.pools) > 1]),
            "own_failed_percent": percent([each for each in sale.requests if each.is_jam]),
            "normal_after_s": normal_after_s,
        }

    return report


def held(sale, number):
    if number % 3:
        return ["jam", "jam-2"]
    return ["jam", f"p{sale.random.randrange(POOLS)}"]


def costly(sale, number):
    if number % 2:
        return ["jam"]
    return ["jam", f"p{sale.random.randrange(POOLS)}"]


async def slow_part(sale, commit_s=0.0, capacity=inf, slowness=1):
    """For 16 s, commits take longer, the journal takes only a share of the peak, or one node is slower."""
    await sale.offer(0.7, 2)
    node = next(node for node in sale.serving if node is not sale.owner("hot"))
    sale.commit_s = commit_s
    sale.append_s = 1 / capacity / sale.peak
    sale.slowness = {node.name: slowness}
    began_s = await sale.offer(0.7, 16)
    sale.commit_s = 0
    sale.append_s = 0
    sale.slowness = {}
    normal_after_s = await sale.normal_after_s(0.7)
    during = sale.begun(began_s, began_s + 16)
    return lambda: failures(during) | {"timed_out_percent": timed_out_percent(during), "normal_after_s": normal_after_s}


async def deploy(sale, load, *, start_first, changes_view):
    cls = SalePool
    if changes_view:
        cls = with_changed_view()
    await sale.offer(load, 2)
    began_s = sale.now_s
    for node in list(sale.serving):
        if start_first:
            sale.world.add_nodes(1, settings_of(cls))
            await sale.start(sale.world.nodes[-1], cls)
            await sale.stop(node)
        else:
            await sale.stop(node)
            node._settings = settings_of(cls)
            await sale.start(node, cls)
    took_s = sale.now_s - began_s
    await sale.normal_after_s(load)
    view_age_s = max(age_s for at_s, age_s in sale.view_ages if at_s > began_s)
    return lambda: failures(sale.begun(began_s)) | {"view_age_s": view_age_s, "took_s": took_s}


DEPLOYS = {
    f"deploy-{order}-{load}-{view}": (
        partial(deploy, load=load / 100, start_first=order == "start", changes_view=view == "changed"),
        {},
    )
    for order in ("start", "stop")
    for load in (50, 70)
    for view in ("same", "changed")
}
SCENARIOS = DEPLOYS | {
    "peak": (partial(peak, callers=128), {}),
    "peak-of-two-nodes": (partial(peak, callers=128), {"nodes": 2}),
    "steady-90": (partial(steady, load=0.9), {}),
    "over-1.5": (partial(overload, times=1.5), {}),
    "over-3": (partial(overload, times=3), {}),
    "retry-1.5": (partial(overload, times=1.5, retries=2), {}),
    "retry-3": (partial(overload, times=3, retries=2), {}),
    "budget-1.5": (partial(overload, times=1.5, retries=2, has_budget=True), {}),
    "budget-3": (partial(overload, times=3, retries=2, has_budget=True), {}),
    "callers": (fixed_callers, {}),
    "surge": (partial(disturbed, disturb=surge), {}),
    "burst": (partial(disturbed, disturb=burst), {}),
    "stall": (partial(disturbed, disturb=stall), {"lease_s": 6.0}),  # The default lease could exclude the node.
    "kill": (partial(disturbed, disturb=kill), {}),
    "jam-held": (partial(jam, pools=held, rate=0.25, times=1), {}),
    "jam-costly": (partial(jam, pools=costly, rate=0.12, times=10), {}),
    "journal-far": (partial(slow_part, commit_s=0.3), {}),
    "journal-full": (partial(slow_part, capacity=0.45), {}),
    "slow-node": (partial(slow_part, slowness=3), {}),
    "stays-peak": (partial(peak, callers=64), {"mix": "stays"}),
    "stays-steady-90": (partial(steady, load=0.9), {"mix": "stays"}),
    "stays-over-2": (partial(overload, times=2), {"mix": "stays"}),
    "stays-deploy-start-70": (partial(deploy, load=0.7, start_first=True, changes_view=False), {"mix": "stays"}),
    "stays-deploy-stop-50": (partial(deploy, load=0.5, start_first=False, changes_view=False), {"mix": "stays"}),
}


def play(name, seed):
    """Return a scenario's figures. The simulator must have found no broken guarantee."""
    story, options = SCENARIOS[name]
    sale = Sale(seed, **options)
    figures = sale.run(story)
    assert sale.world.findings() == []
    return figures
