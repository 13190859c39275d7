"""Entities whose work takes virtual CPU time, and a simulated cluster of slow nodes that runs them."""

import asyncio
from collections import Counter
from dataclasses import dataclass

from actorkit import Event, PersistentActor, State, SystemSettings, applies, command, field, query
from actorkit.cluster import ClusterSettings
from actorkit.errors import CallError
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.simulation import CpuSettings, NodeSettings, World, spend_cpu
from actorkit.testing.simulation.store import StoreSettings
from tests.support.tuning import tuned
from tests.support.watching import never_watching

COMMAND_S = 0.01
PEAK = 1 / COMMAND_S
"""The commands per second that one node could run if nothing else took time."""
EVENT_S = 0.001


class Priced(Event, name="priced"):
    number: int


class Prices(State):
    numbers: list[int] = field(default_factory=list)

    @applies(Priced)
    def priced(self, event: Priced) -> None:
        self.numbers.append(event.number)


class Quote(PersistentActor[Prices, Priced], name="slow-quote"):
    @command
    def price(self, number: int = 0) -> None:
        spend_cpu(COMMAND_S)
        self.emit(Priced(number))

    @command
    def price_quickly(self, number: int = 0) -> None:
        self.emit(Priced(number))

    @query
    def numbers(self) -> list[int]:
        return self.state.numbers


class Noted(Event, name="noted"):
    pass


class Lines(State):
    count: int = 0

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        spend_cpu(EVENT_S)
        self.count += 1


class Diary(PersistentActor[Lines, Noted], name="slow-diary"):
    @command
    def note(self, times: int = 1) -> int:
        for _ in range(times):
            self.emit(Noted())
        return self.state.count

    @command
    def burn(self) -> None:
        self.delete()

    @query
    def count(self) -> int:
        return self.state.count


def run(story, *, nodes=1, settings=SystemSettings(), partitions=1, more_entities=(), seed=1):  # noqa: B008
    """Run ``story(world)`` once all nodes are ready, and return its result."""
    cpu = CpuSettings(turn_s=0.000_01, callback_s=0.000_01)
    entities = (Quote, Diary, *more_entities)
    node = NodeSettings(entities=entities, system=settings, cpu=cpu, restart_s=(1_000, 1_000))
    world = World(seed, node, nodes=nodes, store=StoreSettings(partitions=partitions), time_max_s=300)

    async def main(world):
        await asyncio.sleep(3)
        return await story(world)

    with never_watching():
        result = world.run(main)
    assert world.findings() == []
    return result


async def on(world, node, work):
    """Await ``work(system)`` in the process of a node."""

    async def main():
        return await work(node.system)

    return await world.spawn(node.process, main(), name="test")


async def ids_owned_by(world, owner, cls, count):
    async def find(system):
        return [str(n) for n in range(50 * count) if system.owner_of(cls, str(n)) == system.node][:count]

    return await on(world, owner, find)


EVENTS = 3_000
RECOVERY_S = EVENTS * EVENT_S
# No snapshot is usable, as after a release that changes an @applies method.
WITHOUT_SNAPSHOTS = SystemSettings(
    cluster=ClusterSettings(lease_s=30),
    persistence=tuned(PersistenceSettings, snapshot_every_events=0, recovery_page_events=100, deadline_default_s=30),
)


async def fill(world, owner):
    (id,) = await ids_owned_by(world, owner, Diary, 1)
    for _ in range(EVENTS // 500):
        await on(world, owner, lambda system: system.get(Diary, id).note(500))
    return id


@dataclass
class Outcome:
    due_s: float
    took_s: float
    name: str
    """The error's class, or "answered"."""


async def offer(world, node, call, *, rate, seconds):
    """Begin ``call(system, number)`` on a node at a fixed rate, however slow the node is. Return all outcomes."""
    loop = world.loop
    began_s = loop.now_s

    async def one(number, due_s):
        name = "answered"
        try:
            await call(node.system, number)
        except CallError as error:
            name = type(error).__name__
        return Outcome(due_s - began_s, loop.now_s - due_s, name)

    calls = []
    for number in range(round(rate * seconds)):
        await world.sleep_until(began_s + number / rate)
        calls.append(asyncio.ensure_future(world.spawn(node.process, one(number, loop.now_s), name="call")))
    return await asyncio.gather(*calls)


def names(outcomes):
    return Counter(each.name for each in outcomes)
