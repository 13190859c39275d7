"""The loads of ``bench.views.scaling``. Each runs in a process of its own, with the packages of the measured checkout.

All nodes share that process and a virtual clock, so a load is the same on any machine. There are no sockets.
A write is a reservation in a pool of the capacity service, whose view has eight fields and four indexes.
"""

import asyncio
import gc
import json
import selectors
import sys
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec

from actorkit import logs
from actorkit._base.ids import shard_of
from actorkit.clock import SystemClock
from actorkit.persistence import published
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.testing import SimulatedClusters
from bench.views.network import DEFAULT_SHARDS, Network, Node, nodes_of
from bench.views.shown import pools_of
from examples.capacity_service.answers import PoolEntry
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool
from tests.costs.counting import counted_calls

_STEP_S = 0.001
_CAPACITY = 10**9
_STARTS_AT = datetime(2030, 1, 1, tzinfo=UTC)
_ENDS_AT = datetime(2030, 1, 2, tzinfo=UTC)
_COUNTED = ("actorkit", "pycrdt", "examples")


def calls_by_function(nodes: int, rate: int, entities: int, shards: int = DEFAULT_SHARDS) -> dict[str, float]:
    """Count the Python calls of whole nodes for one reservation. They arrive at random nodes, for a second."""
    clusters = SimulatedClusters(1)
    random = Random(1)
    ids = pools_of(entities)

    def create(pool: Any) -> Any:
        return pool.change(PoolChange(capacity=_CAPACITY, region="r1", starts_at=_STARTS_AT, ends_at=_ENDS_AT))

    def reserve(pool: Any) -> Any:
        return pool.reserve(1, f"{random.getrandbits(128):032x}")

    async def send(node: Any, command: Callable[[Any], Any], chosen: list[str]) -> None:
        begun = []
        for id in chosen:
            begun.append(asyncio.ensure_future(command(node.system.get(Pool, id))))
            await asyncio.sleep(random.expovariate(rate / nodes))
        await asyncio.gather(*begun)

    async def load(members: list[Any], command: Callable[[Any], Any], chosen: list[str]) -> None:
        loop: Any = asyncio.get_running_loop()
        tasks = [
            loop.start_in(each.process, send(each, command, chosen[n::nodes]), name="load")
            for n, each in enumerate(members)
        ]
        while not all(task.done() for task in tasks):
            await asyncio.sleep(0.01)
        for task in tasks:
            task.result()

    async def measure() -> Counter[str]:
        cluster = await clusters(Pool, nodes=nodes, shards=shards)
        members: list[Any] = list(cluster.world.nodes)
        while any(each.system.ready or each.system.region.leases.waits_for_shards for each in members):
            await asyncio.sleep(0.1)
        await load(members, create, ids)
        chosen = random.choices(ids, k=rate)
        with counted_calls() as calls:
            await load(members, reserve, chosen)
        return calls

    def rest(checks: Any, method: Any, *_: Any) -> None:
        checks.resting.add(method.key)

    # On virtual time, a node would watch every call for direct changes. A busy node watches few.
    with patch("actorkit.sharding.region.ChangeChecks.spend", rest, create=True):
        counts = clusters.run(measure())
    return {name: count / rate for name, count in counts.items() if name.startswith(_COUNTED)}


def calls(nodes: int, rate: int, entities: int, shards: int = DEFAULT_SHARDS) -> dict[str, float]:
    counts = calls_by_function(nodes, rate, entities, shards)
    of_views = sum(count for name, count in counts.items() if name.startswith(("actorkit.readmodel", "pycrdt")))
    return {"calls": sum(counts.values()), "calls for views": of_views}


class _SkippingSelector(selectors.SelectSelector):
    """Advances a virtual clock instead of waiting, and measures the turns of the loop."""

    now_s = 0.0
    longest_turn_s = 0.0
    turn_began_s = float("inf")

    def select(self, timeout: float | None = None) -> list[Any]:
        self.now_s += timeout or 0.0
        self.longest_turn_s = max(self.longest_turn_s, time.process_time() - self.turn_began_s)
        self.turn_began_s = time.process_time()
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self.turns = _SkippingSelector()
        super().__init__(self.turns)

    def time(self) -> float:
        return self.turns.now_s


class _TimedNetwork(Network):
    """Measures the CPU time in which the joining node handles messages."""

    joining_s = 0.0

    def register(self, address: str, message_type: type[msgspec.Struct], receive: Callable[[Any, Any], None]) -> None:
        def timed(sender: Any, message: Any) -> None:
            began_s = time.process_time()
            receive(sender, message)
            self.joining_s += time.process_time() - began_s

        if address == "joining":
            super().register(address, message_type, timed)
        else:
            super().register(address, message_type, receive)


async def _write(nodes: list[Node], ids: list[str], rate: int, versions: Counter[str]) -> float:
    """Publish a value for each id. Return the CPU time of all nodes, without that of computing the values."""
    each_step = max(1, round(rate * _STEP_S))
    began_s = time.process_time()
    for first in range(0, len(ids), each_step):
        computing_s = time.process_time()
        writes = []
        for id in ids[first : first + each_step]:
            versions[id] += 1
            value = PoolEntry(id, _CAPACITY, _CAPACITY - versions[id], versions[id], "r1", _STARTS_AT, _ENDS_AT, {})
            data = msgspec.msgpack.encode(value)
            shown = published.Shown(msgspec.msgpack.decode(data, type=PoolEntry), data)
            writes.append((shard_of(f"pool/{id}", DEFAULT_SHARDS), id, versions[id], shown))
        began_s += time.process_time() - computing_s
        for shard, id, version, shown in writes:
            nodes[shard % len(nodes)].model.publish(shard, "pool", "availability", id, version, shown)
        await asyncio.sleep(each_step / rate)
    await asyncio.sleep(0.06)
    return time.process_time() - began_s


async def _join(loop: _VirtualLoop, network: _TimedNetwork, nodes: list[Node], entities: int) -> dict[str, float]:
    owners = {shard: nodes[shard % len(nodes)].name for shard in range(DEFAULT_SHARDS)}
    nodes.append(Node(network, "joining", owners, ReadModelSettings()))
    await asyncio.sleep(0)
    loop.turns.longest_turn_s = 0.0
    began_s = time.process_time()
    for node in nodes:
        node.replicator.set_peers(other.name for other in nodes if other is not node)
    while nodes[-1].replicator.catalog.uncovered:
        await asyncio.sleep(0.01)
    return {
        "a join, µs per entry": (time.process_time() - began_s) / entities * 1e6,
        "of that, the new node": network.joining_s / entities * 1e6,
        "its longest turn, ms": loop.turns.longest_turn_s * 1e3,
    }


async def _cpu(loop: _VirtualLoop, count: int, rate: int, entities: int) -> dict[str, float]:
    network = _TimedNetwork()
    network.delay_s = 0.0005
    nodes = await nodes_of(network, count)
    await asyncio.sleep(1)
    ids = pools_of(entities)
    versions: Counter[str] = Counter()
    await _write(nodes, ids, rate, versions)
    # A collection would visit the objects of all nodes.
    gc.disable()
    chosen = Random(1).choices(ids, k=max(rate // 2, 2 * entities))
    each_s = await _write(nodes, chosen, rate, versions) / len(chosen) / count
    joining = await _join(loop, network, nodes, entities)
    for node in nodes:
        if {id: entry.version for id, entry in node.view.items().items()} != versions:
            raise RuntimeError(f"The view of {node.name} has not kept up.")
        await node.model.stop()
    return {"µs per write and node": each_s * 1e6, "ceiling, writes/s": 1 / each_s, **joining}


def cpu(nodes: int, rate: int, entities: int) -> dict[str, float]:
    """Measure the read models alone: what each node pays for a write anywhere, and what all pay for a join."""
    loop = _VirtualLoop()
    # The measured checkout's ``Node`` has no argument for the entity.
    with (
        patch.object(SystemClock, "lease_s", loop.time),
        patch("bench.views.network.Shown", Pool),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        return runner.run(_cpu(loop, nodes, rate, entities))


if __name__ == "__main__":
    logs.configure(level="ERROR")
    measured: Any = {"calls": calls, "cpu": cpu}[sys.argv[1]]
    print(json.dumps(measured(*map(int, sys.argv[2:]))))
