"""Items with views on a simulated cluster, in several releases of one program, and a meter for what the nodes do."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

from msgspec.structs import replace

from actorkit import Event, PersistentActor, State, applies, command, published
from actorkit.journal.records import EventPage, Recorded, StreamStart, Tail
from actorkit.readmodel.replaying.journal_reader import JournalReader
from actorkit.remoting.remoting import Remoting
from actorkit.testing.simulation.store import StoreConnection
from actorkit.wire.codec import Codec
from tests.support.waiting import until

IDS = [f"i{number}" for number in range(30)]
FORGOTTEN_S = 16
"""After this time, no node knows a deleted entity."""
UNLUCKY = set()
"""The ids whose values cannot be computed."""


class ItemStocked(Event):
    units: int


class ItemState(State):
    units: int = 0

    @applies(ItemStocked)
    def stocked(self, event: ItemStocked) -> None:
        self.units += event.units


class Item(PersistentActor[ItemState, ItemStocked], name="item"):
    @command
    def stock(self, units: int) -> int:
        self.emit(ItemStocked(units))
        return self.version

    @command
    def stock_singly(self, units: int) -> int:
        for _ in range(units):
            self.emit(ItemStocked(1))
        return self.version

    @command
    def discard(self) -> int:
        self.delete()
        return self.version

    @published
    def units(self) -> int:
        if self.entity_id in UNLUCKY:
            raise ValueError("unlucky")
        return self.state.units


class ItemWithDouble(Item, name="item"):
    @published
    def double(self) -> int:
        return 2 * self.state.units


class ItemInWords(Item, name="item"):
    @published(version=2)
    def units(self) -> str:
        return f"{self.state.units} units"


class ItemInTenths(Item, name="item"):
    @published
    def units(self) -> int:
        return 10 * self.state.units


class ItemWithoutSeven(Item, name="item"):
    @published
    def units(self) -> int:
        if self.entity_id == "i7":
            raise ValueError("unlucky")
        return self.state.units


class ItemWithRestock(Item, name="item"):
    @command
    def restock(self) -> None:
        self.emit(ItemStocked(100))


def now():
    return asyncio.get_running_loop().time()


def running(cluster):
    return [node for node in cluster.world.nodes if node.up]


def shown(node, view=Item.units):
    return {id: entry.value for id, entry in node.system.view(view).partial().items().items()}


async def every(condition, interval_s=0.05):
    """Like ``until``, but with fewer checks, which are dear on virtual time."""
    await until(lambda: condition() or asyncio.sleep(interval_s, False))


async def settled(cluster):
    """Wait until all running nodes are ready, own their shards, and have fresh views."""

    def is_settled(system):
        return system.ready is None and not system.region.leases.waits_for_shards and system.read_model_age_s < 1

    await every(lambda: all(is_settled(node.system) for node in running(cluster)))


async def start(cluster, name, program=None):
    node = cluster.node(name)
    if program is not None:
        node._settings = replace(node._settings, entities=(program,))
    node.start()
    await every(lambda: node.up, 0.01)
    return node


async def stop(cluster, name):
    """Stop a node gracefully. Its supervisor does not restart it."""
    node = cluster.node(name)
    node._settings = replace(node._settings, restart_s=(1e6, 1e6))
    node.leave()
    await every(lambda: not node.up, 0.01)


async def on(node, work):
    """Run a coroutine in a node's process. Awaiting its task would move the test into that process."""
    task = node._loop.start_in(node.process, work, name="test")
    await every(task.done, 0.01)
    return task.result()


async def for_each(cluster, ids, call):
    """Make a call for each id, directly on a running node."""
    node, left = running(cluster)[0], iter(ids)

    async def caller():
        for id in left:
            await call(node.system.get(node._settings.entities[0], id))

    async def callers():
        await asyncio.gather(*(caller() for _ in range(200)))

    await on(node, callers())


async def stock_all(cluster, ids):
    await for_each(cluster, ids, lambda item: item.stock(1))


async def stocked(simulated_cluster, nodes):
    cluster = await simulated_cluster(Item, nodes=nodes, shards=4)
    await settled(cluster)
    await stock_all(cluster, IDS)
    return cluster


def _records(result):
    if isinstance(result, Recorded):
        return 1
    if isinstance(result, EventPage):
        return len(result.sequences)
    if isinstance(result, StreamStart | Tail):
        return _records(result.events)
    return sum(map(_records, result)) if isinstance(result, list) else 0


@contextmanager
def metered():
    """Count the journal's reads and the records in them, the replayed entities, and the bytes of gossip."""
    counts, codec = Counter(), Codec()
    forward, send, publish = StoreConnection._forward, Remoting.send, JournalReader._publish

    async def forward_counted(self, method, /, *args, **options):
        result = await forward(self, method, *args, **options)
        name = method.rpartition(".")[2]
        if name in {
            "read_log",
            "read_logs",
            "read_starts",
            "read_events",
            "read_stream",
            "load_snapshots",
            "read_tails",
        }:
            counts["reads"] += 1
            counts["records"] += _records(result)
        if name in {"read_log", "read_logs"}:
            counts["log_records"] += _records(result)
        return result

    def send_counted(self, address, message, *args, **options):
        if message.__module__.startswith("actorkit.readmodel"):
            codec.declare(type(message))
            counts["gossip_bytes"] += len(codec.encode(message))
        return send(self, address, message, *args, **options)

    def publish_counted(self, *args):
        counts["replayed"] += 1
        publish(self, *args)

    with (
        patch.object(StoreConnection, "_forward", forward_counted),
        patch.object(Remoting, "send", send_counted),
        patch.object(JournalReader, "_publish", publish_counted),
    ):
        yield counts
