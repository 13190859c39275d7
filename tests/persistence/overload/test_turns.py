"""Users' code that becomes ready all at once takes its turn: the loop goes on, and so do ordinary calls."""

import asyncio

import pytest

from actorkit import Event, PersistentActor, Run, ShardedActor, State, applies, command, published, query, workflow
from actorkit.testing.simulation import CpuSettings, NodeSettings, World, spend_cpu
from actorkit.testing.simulation.store import StoreSettings

COST_S = 0.02
COUNT = 200
IDS = [f"old-{number}" for number in range(COUNT)]
STALL_MAX_S = 0.8


class Changed(Event):
    replay_s: float = 0.0


class Changes(State):
    count: int = 0

    @applies(Changed)
    def changed(self, event: Changed) -> None:
        spend_cpu(event.replay_s)
        self.count += 1


class Product(PersistentActor[Changes, Changed]):
    @command
    def sell(self, times: int = 1, replay_s: float = 0.0) -> None:
        self.emit(*[Changed(replay_s)] * times)

    @command
    def reprice(self) -> None:
        spend_cpu(COST_S)
        self.emit(Changed())

    @command
    def reprice_all(self) -> None:
        for id in IDS:
            self.send(self.get(Product, id).reprice())

    @command
    def consider(self) -> None:
        spend_cpu(COST_S)

    @command
    def flood(self, handler: str) -> None:
        receiver = self.get(Product, "flooded")
        for _ in range(COUNT):
            self.send(getattr(receiver, handler)())
        self.send(receiver.sell())

    @query
    def count(self) -> int:
        return self.state.count

    @published
    def changes(self) -> int:
        return self.state.count


class Pricer(ShardedActor):
    @command
    async def think(self) -> None:
        spend_cpu(COST_S)

    @command
    async def think_and_wait(self) -> None:
        spend_cpu(COST_S)
        await asyncio.sleep(0.001)

    @command
    def compute(self, cost_s: float) -> None:
        spend_cpu(cost_s)


@workflow
async def reprice_in_a_run(run: Run) -> None:
    await asyncio.gather(*(run.get(Product, id).reprice() for id in IDS))


async def sell_all(system, *args, **options):
    await asyncio.gather(*(system.get(Product, id).sell.options(deadline_s=120, **options)(*args) for id in IDS))


async def inactive_entities(system, ids=IDS, **options):
    await asyncio.gather(*[system.get(Product, id).reprice.options(deadline_s=120, **options).begin() for id in ids])


async def more_than_one_read_activates(system):
    await inactive_entities(system, [f"old-{number}" for number in range(1_200)])


async def active_entities_of_a_busy_node(system):
    await sell_all(system)
    await inactive_entities(system)


async def calls_with_keys(system):
    await sell_all(system, idempotency_key="first")
    await asyncio.sleep(1)
    await inactive_entities(system, idempotency_key="second")


async def messages(system):
    await sell_all(system)
    await system.get(Product, "catalogue").reprice_all()
    for id in IDS:
        await system.view(Product.changes).wait_for(id, version=2, deadline_s=60)


async def messages_to_one_entity(system):
    await system.get(Product, "catalogue").flood("reprice")
    await system.view(Product.changes).wait_for("flooded", version=COUNT + 1, deadline_s=60)


async def messages_that_emit_nothing(system):
    await system.get(Product, "catalogue").flood("consider")
    await system.view(Product.changes).wait_for("flooded", version=1, deadline_s=60)


async def steps(system):
    await sell_all(system)
    await system.get(reprice_in_a_run, "run")()


async def sharded_actors(system, ids=IDS):
    await asyncio.gather(*[system.get(Pricer, id).think.options(deadline_s=120).begin() for id in ids])


async def one_sharded_actor(system):
    await sharded_actors(system, ["one"] * COUNT)


async def handlers_that_await(system):
    await asyncio.gather(*[system.get(Pricer, id).think_and_wait.options(deadline_s=120).begin() for id in IDS])


async def handlers_that_are_not_async(system):
    for cost_s in (0.0, COST_S):
        await asyncio.gather(*[system.get(Pricer, id).compute.options(deadline_s=120).begin(cost_s) for id in IDS])


async def urgent_calls_to_waiting_actors(system):
    batch = asyncio.ensure_future(sharded_actors(system, IDS[:120]))
    await asyncio.sleep(0.3)
    await asyncio.gather(*[system.get(Pricer, id).compute.options(deadline_s=1).begin(0.0) for id in IDS[:120:10]])
    await batch


async def longest_stall_s(work):
    now_s = asyncio.get_running_loop().time
    working = asyncio.ensure_future(work)
    longest_s = 0.0
    while not working.done():
        began_s = now_s()
        await asyncio.sleep(0.01)
        longest_s = max(longest_s, now_s() - began_s)
    await working
    return longest_s


def run(story, store=None):
    settings = NodeSettings(entities=[Product, Pricer, reprice_in_a_run.runs], cpu=CpuSettings())
    world = World(1, settings, store=store or StoreSettings())
    world.run(story)
    assert world.findings() == []


MORE_BATCHES = [
    more_than_one_read_activates,
    active_entities_of_a_busy_node,
    calls_with_keys,
    messages,
    messages_to_one_entity,
    messages_that_emit_nothing,
    steps,
    sharded_actors,
    one_sharded_actor,
    handlers_that_await,
    handlers_that_are_not_async,
    urgent_calls_to_waiting_actors,
]


@pytest.mark.verifies("P9")
@pytest.mark.parametrize(
    "batch", [inactive_entities, *(pytest.param(each, marks=pytest.mark.thorough) for each in MORE_BATCHES)]
)
def test_a_batch_stalls_neither_the_loop_nor_ordinary_calls(batch):
    async def on_node(system):
        stall_s = asyncio.ensure_future(longest_stall_s(batch(system)))
        calls = []
        while not stall_s.done():
            await asyncio.sleep(0.2)
            calls.append(system.get(Product, f"new-{len(calls)}").sell.options(deadline_s=2.5).begin())
            # That batch waits for the quota, where a node's calls to one entity keep their order.
            if batch is not calls_with_keys:
                calls.append(system.get(Product, IDS[len(calls) * 7 % COUNT]).count.options(deadline_s=2.5).begin())
        assert await stall_s < STALL_MAX_S
        assert len(await asyncio.gather(*calls)) > 10

    async def story(world):
        (node,) = world.nodes
        await asyncio.sleep(1)
        await world.spawn(node.process, on_node(node.system), name="batch")

    run(story)


@pytest.mark.thorough
def test_messages_that_emit_nothing_hold_their_entity_for_few_slow_commits():
    async def on_node(system):
        product = system.get(Product, "flooded")
        await product.sell()
        await system.get(Product, "catalogue").flood("consider")
        counts = []
        while 2 not in counts:
            counts.append(await product.count.options(deadline_s=4)())
            await asyncio.sleep(0.05)
        assert counts[0] == 1

    async def story(world):
        (node,) = world.nodes
        await node.system.served()
        await world.spawn(node.process, on_node(node.system), name="calls")

    run(story, StoreSettings(sync_s=(0.4, 0.4)))


@pytest.mark.thorough
def test_a_costly_call_may_hold_an_active_entity():
    async def on_node(system):
        product = system.get(Product, "flooded")
        await product.sell()
        await system.atomically(product.reprice(), product.reprice(), system.get(Product, "other").sell())
        await system.get(Product, "catalogue").flood("reprice")
        await system.view(Product.changes).wait_for("flooded", version=COUNT + 4, deadline_s=20)
        assert await product.count() == COUNT + 4

    async def story(world):
        (node,) = world.nodes
        await world.spawn(node.process, on_node(node.system), name="calls")

    run(story)


@pytest.mark.thorough
@pytest.mark.parametrize(("entities", "events", "replay_s"), [(100, 1, COST_S), (1, 400, 0.004), (10, 300, 0.0005)])
def test_costly_replays_do_not_stall_the_loop(entities, events, replay_s):
    async def fill(system):
        for id in IDS[:entities]:
            await system.get(Product, id).sell(events, replay_s)

    async def read(system):
        counts = [system.get(Product, id).count.options(deadline_s=60)() for id in IDS[:entities]]
        assert await asyncio.gather(*counts) == [events] * entities
        while system.ready is not None:
            await asyncio.sleep(0.05)

    async def story(world):
        (node,) = world.nodes
        await world.spawn(node.process, fill(node.system), name="fill")
        node.crash("killed")
        node.start()
        await world.up()
        assert await world.spawn(node.process, longest_stall_s(read(node.system)), name="read") < STALL_MAX_S

    run(story)
