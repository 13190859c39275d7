"""A limit whose rules tests may change, and a step that records who uses it."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

from actorkit import Limit, Rule, step
from actorkit.limits.listing import read_limit
from actorkit.testing.simulation.faults import swarm
from actorkit.testing.simulation.loop import SimulatedLoop

NAME = "lim-gpu"


def declare(total=None, each_key=None, **expiry):
    """Declares the limit again, as a new release would."""
    return Limit(NAME, total=total, each_key=each_key, **expiry)


gpu = declare(Rule(at_once=1))


class Usage:
    def __init__(self):
        self.order, self.times = [], []
        self.now, self.peak = Counter(), Counter()
        self.broken = set()


usage = Usage()


@pytest.fixture(autouse=True)
def fresh_usage():
    usage.__init__()
    declare(Rule(at_once=1))


@step
async def lim_use(name: str, seconds: float, key: str = "", stops_in_s: float = 0) -> None:
    usage.order.append(name)
    loop = asyncio.get_running_loop()
    # Each simulated node has a monotonic clock with an origin of its own.
    usage.times.append(loop.now_s if isinstance(loop, SimulatedLoop) else loop.time())
    for each in (key, None):
        usage.now[each] += 1
        usage.peak[each] = max(usage.peak[each], usage.now[each])
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        if stops_in_s:
            await asyncio.sleep(stops_in_s)
        raise
    finally:
        usage.now.subtract((key, None))


async def counts(system):
    status = await read_limit(system.store, NAME)
    return status.holding, status.waiting


def faults(seed, duration_s=12.0):
    """Generated faults for three nodes. Clocks jump by seconds, since rates and ticks wait out a backward jump."""
    plan = swarm(seed, ["node-1", "node-2", "node-3"], duration_s=duration_s)
    scaled = [
        replace(fault, intensity=0.5 + (fault.intensity - 0.5) / 300) if fault.kind == "wall_jump" else fault
        for fault in plan.faults
    ]
    return replace(plan, faults=tuple(scaled))
