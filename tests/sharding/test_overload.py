"""An overloaded node refuses early and keeps working. A node that is only busy refuses nothing."""

import asyncio
import re

import pytest
from msgspec.structs import replace

from actorkit import Overloaded, SystemSettings, Unavailable, atomically
from actorkit._base.ids import shard_of
from actorkit.cluster import ClusterSettings
from actorkit.errors import CallError
from actorkit.remoting import RemotingSettings
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.simulation import spend_cpu
from actorkit.testing.simulation.store import StoreConnection
from tests.sharding.slow_world import PEAK, Quote, ids_owned_by, names, offer, on, run
from tests.support.tiers import slow_after

PATIENT = SystemSettings(cluster=ClusterSettings(lease_s=60), remoting=RemotingSettings(idle_timeout_s=60))


async def price(system, number):
    await system.get(Quote, str(number % 20)).price(number)


async def price_a_new_entity(system, number):
    await system.get(Quote, str(number)).price(number)


async def price_in_a_transaction(system, number):
    await atomically(system.get(Quote, f"a{number % 50}").price_quickly(), system.get(Quote, f"b{number % 47}").price())


async def serve_a_request(system, number):
    await system.admit()
    spend_cpu(1 / PEAK)


async def make_busy(system):
    """Cause a long turn of the loop among calls. New work then waits for slots."""
    calls = [system.get(Quote, "busy").numbers.begin() for _ in range(20)]
    spend_cpu(0.3)
    await asyncio.gather(*calls)
    await asyncio.sleep(0.001)


@pytest.mark.verifies("P9")
@pytest.mark.heavy_cases("price-10", "price-1.5", "price_in_a_transaction-3")
@pytest.mark.parametrize(
    ("call", "times"),
    [
        pytest.param(price, 3, marks=pytest.mark.thorough),
        (serve_a_request, 3),
        pytest.param(price, 1.5, marks=pytest.mark.slow),
        pytest.param(price, 10, marks=pytest.mark.slow),
        pytest.param(price_a_new_entity, 3, marks=pytest.mark.slow),
        pytest.param(price_in_a_transaction, 3, marks=pytest.mark.slow),
    ],
)
def test_overload_is_refused_early_and_ends_with_the_load(call, times):
    async def story(world):
        (node,) = world.nodes
        before = node.system.node
        overload = asyncio.ensure_future(offer(world, node, call, rate=times * PEAK, seconds=18))
        await asyncio.sleep(18)
        calm = await offer(world, node, call, rate=PEAK / 2, seconds=3)
        assert node.system.node == before, "the node has missed its heartbeats"
        return await overload, calm

    overload, calm = run(story)
    late = [each for each in overload if each.due_s >= 13]
    assert set(names(late)) == {"answered", "Overloaded"}
    assert names(late)["answered"] >= 0.8 * PEAK * 5
    assert max(each.took_s for each in late) < 1
    assert max(each.took_s for each in overload) <= 5.2
    assert set(names(each for each in calm if each.due_s >= 1)) == {"answered"}


@pytest.mark.verifies("P9")
@pytest.mark.thorough
def test_an_overload_of_batches_is_refused_in_whole_batches_before_their_calls_begin():
    size = 32

    async def serve_a_batch(system, _):
        await system.admit(weight=size)
        await asyncio.gather(*[system.get(Quote, str(number)).price.begin(number) for number in range(size)])

    async def story(world):
        (node,) = world.nodes
        outcomes = await offer(world, node, serve_a_batch, rate=10 * PEAK / size, seconds=14)
        return outcomes, node.system.region.shedder

    outcomes, shedder = run(story)
    assert shedder.refused_calls == 0
    assert shedder.refused_requests == size * names(outcomes)["Overloaded"]
    late = [each for each in outcomes if each.due_s >= 9]
    assert size * names(late)["answered"] >= 0.8 * PEAK * 5
    assert max(each.took_s for each in late) < 1


@pytest.mark.verifies("P4", "P9", "P10")
@pytest.mark.thorough
def test_an_overloaded_owner_runs_in_order_exactly_the_calls_that_it_answers():
    async def story(world):
        caller, owner = world.nodes
        (id,) = await ids_owned_by(world, owner, Quote, 1)
        outcomes = await offer(world, caller, lambda s, n: s.get(Quote, id).price(n), rate=3 * PEAK, seconds=8)
        return outcomes, await on(world, caller, lambda system: system.get(Quote, id).numbers())

    outcomes, numbers = run(story, nodes=2)
    assert set(names(outcomes)) == {"answered", "Overloaded"}
    assert numbers == [number for number, each in enumerate(outcomes) if each.name == "answered"]


@pytest.mark.verifies("P4", "P8")
@pytest.mark.thorough
def test_calls_that_wait_on_a_busy_owner_keep_their_order_when_it_leaves():
    async def story(world):
        caller, owner = world.nodes
        (id,) = await ids_owned_by(world, owner, Quote, 1)
        load = offer(world, caller, lambda s, n: s.get(Quote, id).price(n), rate=1.5 * PEAK, seconds=3)
        load = asyncio.ensure_future(load)
        await asyncio.sleep(2)
        assert owner.system.region.shedder.waiting_calls > 10
        owner.leave()
        return await load, await on(world, caller, lambda system: system.get(Quote, id).numbers())

    outcomes, numbers = run(story, nodes=2)
    assert set(names(outcomes)) == {"answered"}
    assert numbers == list(range(len(outcomes)))


@pytest.mark.thorough
def test_a_burst_that_takes_most_of_its_deadline_is_served():
    async def burst(system):
        await make_busy(system)
        await asyncio.gather(*(price(system, number) for number in range(round(4 * PEAK))))
        return system.region.shedder.refused_calls

    assert run(lambda world: on(world, world.nodes[0], burst)) == 0


@pytest.mark.thorough
def test_a_fixed_number_of_callers_is_never_refused():
    async def callers(system):
        async def caller(number):
            for _ in range(4):
                await price(system, number)

        await make_busy(system)
        await asyncio.gather(*(caller(number) for number in range(round(3.5 * PEAK))))
        return system.region.shedder.refused_calls

    assert run(lambda world: on(world, world.nodes[0], callers)) == 0


@pytest.mark.parametrize("call", [price, serve_a_request])
@pytest.mark.thorough
def test_a_stall_under_load_refuses_nothing(call):
    async def story(world):
        (node,) = world.nodes
        load = asyncio.ensure_future(offer(world, node, call, rate=0.7 * PEAK, seconds=10))
        await asyncio.sleep(1)
        world.loop.call_in(node.process, 0, spend_cpu, 2.0)
        return await load

    assert set(names(run(story))) == {"answered"}


@pytest.mark.parametrize("blocked_s", [0.06, 0.2])
@pytest.mark.thorough
def test_code_that_keeps_blocking_the_loop_does_not_make_cheap_calls_fail(blocked_s):
    async def block(_):
        for _ in range(round(12 / blocked_s)):
            spend_cpu(blocked_s)
            await asyncio.sleep(0)

    async def call(system, number):
        await system.get(Quote, str(number % 20)).price_quickly()

    async def story(world):
        (node,) = world.nodes
        await offer(world, node, call, rate=100, seconds=0.2)
        await on(world, node, make_busy)
        blocking = asyncio.ensure_future(on(world, node, block))
        outcomes = await offer(world, node, call, rate=200, seconds=10)
        await blocking
        return outcomes

    assert set(names(run(story, settings=PATIENT))) == {"answered"}


@pytest.mark.thorough
def test_overload_by_hasty_callers_does_not_refuse_a_patient_one():
    async def call(system, number):
        deadline_s = 60 if number % 10 == 0 else 1
        await system.get(Quote, str(number % 20)).price.options(deadline_s=deadline_s)(number)

    outcomes = run(lambda world: offer(world, world.nodes[0], call, rate=3 * PEAK, seconds=4))
    assert "Overloaded" in names(outcomes)
    assert set(names(outcomes[::10])) == {"answered"}


@pytest.mark.thorough
def test_a_full_backlog_refuses_later_calls_but_not_the_burst_that_filled_it():
    async def burst(system):
        await make_busy(system)
        quote = system.get(Quote, "q")
        calls = [quote.price_quickly.begin(number) for number in range(500)]
        assert system.region.shedder.waiting_calls == 100
        await asyncio.sleep(0.006)
        more = [quote.price_quickly.begin(number) for number in range(500, 700)]
        await asyncio.gather(*calls)
        errors = [each for each in await asyncio.gather(*more, return_exceptions=True) if each is not None]
        assert {error.setting for error in errors} == {"ShardingSettings.calls_max"}
        assert await quote.numbers() == list(range(700 - len(errors)))

    run(
        lambda world: on(world, world.nodes[0], burst),
        settings=SystemSettings(sharding=ShardingSettings(calls_max=100)),
    )


@pytest.mark.thorough
def test_a_node_that_stops_finishes_its_waiting_calls_and_ends_its_waiting_requests():
    async def stop(system):
        await make_busy(system)
        calls = [system.get(Quote, "q").price.begin(number) for number in range(100)]
        requests = [asyncio.ensure_future(serve_a_request(system, number)) for number in range(1_000)]
        await asyncio.sleep(0)
        await system.stop()
        assert await asyncio.gather(*calls) == [None] * 100
        outcomes = await asyncio.gather(*requests, return_exceptions=True)
        assert {type(each) for each in outcomes} == {type(None), Unavailable}

    run(lambda world: on(world, world.nodes[0], stop))


@pytest.mark.thorough
def test_a_cancelled_request_leaves_the_others_their_turn():
    async def cancel(system):
        await make_busy(system)
        requests = [asyncio.ensure_future(system.admit(deadline_s=2)) for _ in range(100)]
        await asyncio.sleep(0)
        for request in requests[50:60]:
            request.cancel()
        left_s = await asyncio.gather(*requests[:50], *requests[60:])
        assert 1.5 < left_s[-1] < 2

    run(lambda world: on(world, world.nodes[0], cancel))


@pytest.mark.verifies("P9")
@pytest.mark.parametrize(("deadline_s", "is_executed"), [(1, False), (5, True)])
@pytest.mark.thorough
def test_a_call_whose_deadline_passes_in_the_socket_of_a_stalled_owner_is_not_executed(deadline_s, is_executed):
    async def story(world):
        caller, owner = world.nodes
        (id,) = await ids_owned_by(world, owner, Quote, 1)

        async def call(system):
            quote = system.get(Quote, id)
            await quote.price(1)
            world.loop.call_in(owner.process, 0, spend_cpu, 2.0)
            await asyncio.sleep(0.1)
            try:
                await quote.price.options(deadline_s=deadline_s)(2)
            except CallError:
                assert not is_executed
            return await quote.numbers()

        return await on(world, caller, call)

    assert (2 in run(story, nodes=2, settings=PATIENT)) == is_executed


@pytest.mark.heavy_cases("0.6", "0.2")
@pytest.mark.parametrize("commit_s", [0.2, *(pytest.param(each, marks=pytest.mark.slow) for each in (0.6, 1.0))])
@pytest.mark.thorough
def test_a_journal_that_has_become_slow_refuses_nothing(commit_s, monkeypatch):
    async def call(system, number):
        await system.get(Quote, str(number % 20)).price_quickly()

    async def story(world):
        (node,) = world.nodes
        load = asyncio.ensure_future(offer(world, node, call, rate=150, seconds=12))
        await asyncio.sleep(1)
        delay_commits(node.system, lambda appends: commit_s, monkeypatch)
        return await load

    assert set(names(run(story))) == {"answered"}


@pytest.mark.heavy_cases("span_s[02]-0")
@pytest.mark.parametrize("seed", slow_after(0, range(8), long_after=1))
@pytest.mark.parametrize("span_s", [(0.8, 1.2), (0.0, 1.0), (0.2, 1.4)])
@pytest.mark.thorough
def test_commit_times_that_vary_cause_no_refusal(span_s, seed):
    async def call(system, number):
        await system.get(Quote, str(number % 20)).price_quickly()

    async def story(world):
        (node,) = world.nodes
        load = asyncio.ensure_future(offer(world, node, call, rate=300, seconds=12))
        await asyncio.sleep(1)
        # The first slow commit meets only a part of the delay, so it shows too short a latency.
        world.store.faults.latency_s = (0.4, 0.4)
        await asyncio.sleep(0.2)
        world.store.faults.latency_s = span_s
        return await load

    assert set(names(run(story, seed=seed))) == {"answered"}


@pytest.mark.verifies("P9")
@pytest.mark.thorough
def test_overload_of_the_journal_is_refused_although_the_loop_is_idle(monkeypatch):
    async def call(system, number):
        await system.get(Quote, str(number % 20)).price_quickly()

    async def story(world):
        (node,) = world.nodes
        delay_commits(node.system, lambda appends: appends / PEAK, monkeypatch)
        return await offer(world, node, call, rate=2 * PEAK, seconds=20)

    late = [each for each in run(story) if each.due_s >= 15]
    assert set(names(late)) == {"answered", "Overloaded"}
    assert names(late)["answered"] >= 0.8 * PEAK * 5
    assert max(each.took_s for each in late) < 1


@pytest.mark.parametrize(
    ("is_journal", "says"),
    [(False, "queue for the processor.*raise the number of nodes"), (True, "journal.*capacity of the database")],
    ids=["processor", "journal"],
)
@pytest.mark.thorough
def test_a_refusal_names_what_is_short(is_journal, says, monkeypatch):
    errors = []

    async def call(system, number):
        quote = system.get(Quote, str(number % 20))
        method = quote.price
        if is_journal:
            method = quote.price_quickly
        try:
            await method.options(deadline_s=2)()
        except Overloaded as error:
            errors.append(str(error))

    async def story(world):
        (node,) = world.nodes
        if is_journal:
            delay_commits(node.system, lambda appends: appends / PEAK, monkeypatch)
        await offer(world, node, call, rate=3 * PEAK, seconds=6)

    run(story)
    assert all(re.search(says, error) for error in errors[-100:])
    assert len(errors) > 100


@pytest.mark.parametrize("call", [price, serve_a_request])
@pytest.mark.thorough
def test_nothing_waits_or_is_refused_if_shedding_is_off(call):
    settings = replace(PATIENT, sharding=ShardingSettings(shed_load=False))

    async def story(world):
        (node,) = world.nodes
        outcomes = await offer(world, node, call, rate=3 * PEAK, seconds=4)
        assert not node.system.region.shedder.has_backlog
        return outcomes

    assert "Overloaded" not in names(run(story, settings=settings))


@pytest.mark.verifies("P9")
@pytest.mark.thorough
def test_a_full_partition_refuses_its_commands_and_holds_up_no_others(monkeypatch):
    ids = {0: [], 1: []}
    for number in range(40):
        ids[shard_of(f"slow-quote/{number}", 8) % 2].append(str(number))
    append = StoreConnection.append

    def calls_to(partition):
        return lambda system, number: system.get(Quote, ids[partition][number % 10]).price_quickly()

    async def story(world):
        (node,) = world.nodes
        turn = asyncio.Lock()

        async def append_slowly(connection, batch):
            if batch[0].shard % 2:
                async with turn:
                    await asyncio.sleep(len(batch) / PEAK)
            return await append(connection, batch)

        monkeypatch.setattr(StoreConnection, "append", append_slowly)
        full = offer(world, node, calls_to(1), rate=2 * PEAK, seconds=16)
        return await asyncio.gather(full, offer(world, node, calls_to(0), rate=PEAK / 2, seconds=16))

    full, healthy = run(story, partitions=2)
    late = [each for each in full if each.due_s >= 11]
    assert set(names(late)) == {"answered", "Overloaded"}
    assert names(late)["answered"] >= 0.8 * PEAK * 5
    assert set(names(healthy)) == {"answered"}
    assert max(each.took_s for each in healthy) < 0.5


@pytest.mark.thorough
def test_a_patient_batch_and_ordinary_requests_share_the_node():
    async def batch(system):
        await make_busy(system)
        quotes = [system.get(Quote, str(number % 20)) for number in range(round(10 * PEAK))]
        await asyncio.gather(*(quote.price.options(deadline_s=120)() for quote in quotes))

    async def story(world):
        (node,) = world.nodes
        requests = offer(world, node, serve_a_request, rate=PEAK / 10, seconds=12)
        outcomes, _ = await asyncio.gather(requests, on(world, node, batch))
        return outcomes

    outcomes = run(story)
    assert set(names(outcomes)) == {"answered"}
    assert max(each.took_s for each in outcomes) < 1


def delay_commits(system, seconds_for, monkeypatch):
    """Let one commit run at a time, and take ``seconds_for(its number of appends)`` longer."""
    append = system.store.append
    turn = asyncio.Lock()

    async def append_slowly(batch):
        async with turn:
            await asyncio.sleep(seconds_for(len(batch)))
            return await append(batch)

    monkeypatch.setattr(system.store, "append", append_slowly)


@pytest.mark.thorough
def test_an_entity_that_is_far_behind_refuses_new_calls_until_it_has_caught_up():
    async def fall_behind(system):
        quote = system.get(Quote, "q")
        await quote.price_quickly()
        (entity,) = system.region.memory.here.values()
        entity.hold(object())
        waiting = [quote.price_quickly.begin() for _ in range(20)]
        await asyncio.sleep(1)
        with pytest.raises(Unavailable):
            await quote.numbers.options(deadline_s=0.25)()
        waiting.append(quote.price_quickly.begin())
        await asyncio.sleep(2)
        waiting.append(quote.price_quickly.options(deadline_s=60).begin())
        with pytest.raises(Overloaded, match="slow-quote/q"):
            await quote.price_quickly()
        await system.get(Quote, "other").price_quickly()
        entity.held = None
        entity.handle_waiting()
        await asyncio.gather(*waiting)
        await quote.price_quickly()
        return len(await quote.numbers())

    assert run(lambda world: on(world, world.nodes[0], fall_behind)) == 24


@pytest.mark.slow
@pytest.mark.verifies("P9")
@pytest.mark.thorough
def test_a_node_joins_an_overloaded_cluster_and_takes_its_share():
    async def story(world):
        busy, joining = world.nodes
        joining.leave()
        await asyncio.sleep(2)
        load = asyncio.ensure_future(offer(world, busy, price, rate=1.3 * PEAK, seconds=24))
        await asyncio.sleep(14)
        assert busy.system.region.shedder.refused_calls
        joining.start()
        return await load

    late = [each for each in run(story, nodes=2) if each.due_s >= 20]
    assert set(names(late)) == {"answered"}


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.heavy
def test_calls_do_not_get_slower_in_a_long_overload_and_no_limit_outlasts_it(monkeypatch):
    async def call(system, number):
        await system.get(Quote, str(number % 20)).price_quickly()

    async def story(world):
        (node,) = world.nodes
        delay_commits(node.system, lambda appends: appends / PEAK, monkeypatch)
        overload = await offer(world, node, call, rate=1.5 * PEAK, seconds=60)
        monkeypatch.undo()
        # A distant journal needs many more calls in flight than the overloaded one could take.
        delay_commits(node.system, lambda appends: 0.05, monkeypatch)
        return overload, await offer(world, node, call, rate=10 * PEAK, seconds=5)

    overload, afterwards = run(story)
    assert max(each.took_s for each in overload if each.due_s >= 30) < 1
    assert set(names(each for each in afterwards if each.due_s >= 3)) == {"answered"}


@pytest.mark.slow
@pytest.mark.thorough
def test_calls_that_time_out_at_a_frozen_partition_keep_no_others_out():
    ids = {0: [], 1: []}
    for number in range(40):
        ids[shard_of(f"slow-quote/{number}", 8) % 2].append(str(number))

    async def call(system, number):
        of_partition = ids[int(number % 4 != 0)]
        await system.get(Quote, of_partition[number % len(of_partition)]).price_quickly()

    async def story(world):
        (node,) = world.nodes
        await offer(world, node, call, rate=100, seconds=1)
        world.stores[1].freeze()
        earlier = asyncio.ensure_future(offer(world, node, call, rate=100, seconds=25))
        await asyncio.sleep(12)
        more = await offer(world, node, call, rate=100, seconds=13)
        return (await earlier)[::4] + more[::4]

    healthy = run(story, partitions=2)
    assert set(names(healthy)) == {"answered"}
    assert max(each.took_s for each in healthy) < 0.5
