"""A caller's error is that caller's alone, and a mistake in a handler is not taken for success."""

import asyncio
import gc
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from actorkit import Rejected, ShardedActor, State, StateActor, Unavailable, command
from actorkit.actor.supervision import Directive, SupervisionStrategy
from actorkit.errors import ActorFailed
from tests.persistence.kit import outcome
from tests.sharded.actors import Busy, Probe, Shelf, details, hooks, life
from tests.sharded.clusters import NODES, call, ids_on


def fail(_):
    raise ValueError("broken")


async def test_bad_inputs_neither_delay_other_callers_nor_use_up_the_restarts(system):
    hooks["fail"] = fail
    probe = system.get(Probe, "p")
    for _ in range(20):
        assert type(await outcome(probe.do("fail"))) is ActorFailed
        assert await probe.add.options(deadline_s=0.05)(1) == 1
    await outcome(probe.do("fail"))
    await asyncio.sleep(0.05)
    assert life("p")[-1] == "started"


@pytest.mark.parametrize("how", ["timer", "call"])
async def test_an_actor_that_makes_itself_fail_backs_off(system, how):
    def start(actor):
        if how == "timer":
            actor.timers.once("fail", 0, lambda: fail(actor))
        else:
            actor.do.begin("fail").add_done_callback(lambda answer: answer.exception())

    hooks.update(started=start, fail=fail)
    await system.get(Probe, "p").read()
    await asyncio.sleep(3)
    assert 3 <= len(details("started")) <= 8


async def test_a_rejection_of_the_start_reaches_each_caller_at_once(system):
    def reject(_):
        raise Busy("Later.", wait_s=3)

    hooks["started"] = reject
    probe = system.get(Probe, "p")
    with capture_logs() as logs:
        for _ in range(12):
            errors = await asyncio.gather(*(outcome(probe.add.options(deadline_s=0.05)(1)) for _ in range(2)))
            assert [(type(each), each.details) for each in errors] == 2 * [(Busy, {"wait_s": 3})]
    assert logs == []
    assert set(life("p")) == {"started"}
    hooks.clear()
    assert await probe.add(1) == 1


async def test_a_rejection_of_the_start_that_cannot_be_sent_is_a_failure(system):
    def reject(_):
        raise Busy("Later.", lock=asyncio.Lock())

    hooks["started"] = reject
    assert type(await outcome(system.get(Probe, "p").add(1))) is Unavailable


async def test_a_start_that_always_stops_fails_its_call(system):
    """https://github.com/dotnet/orleans/pull/1332"""
    hooks["started"] = lambda actor: actor.stop()
    with pytest.raises(Unavailable, match=r"called stop\(\)"):
        await system.get(Probe, "p").add(1)
    await asyncio.sleep(1)
    assert life("p") == 2 * ["started", "stopped"]


async def test_a_start_that_stops_once_has_a_successor(system):
    hooks["started"] = lambda actor: hooks.clear() or actor.stop()
    assert await system.get(Probe, "p").add(1) == 1


async def refused(actor):
    await actor.system.get(Probe, "stuck").add.options(deadline_s=0.1)(1)


async def refused_in_a_group(actor):
    async with asyncio.TaskGroup() as group:
        group.create_task(refused(actor))


@pytest.mark.parametrize("hook", [refused, refused_in_a_group])
async def test_an_actor_is_not_restarted_because_its_own_call_failed(system, hook):
    hooks.update(ask=hook, stick=lambda _: asyncio.sleep(2))
    hooks["set"] = lambda actor: actor.timers.once("ask", 0, lambda: hook(actor))
    stuck = system.get(Probe, "stuck").do.begin("stick")
    probe = system.get(Probe, "p")
    await probe.add(1)
    assert type(await outcome(probe.do("ask"))) is ActorFailed
    await probe.do("set")
    await stuck
    assert await probe.read() == [1]


async def test_a_decider_can_still_stop_an_actor_whose_call_failed(system, monkeypatch):
    monkeypatch.setattr(Probe, "supervision", SupervisionStrategy(lambda _: Directive.STOP))
    hooks["ask"] = lambda actor: actor.add(1)
    await outcome(system.get(Probe, "p").do("ask"))
    assert await system.get(Probe, "p").read() == []
    assert details("stopped") == ["failed"]


# ------------------------------------------------------------------------------------------ super() and unsent calls


class Bucket(ShardedActor):
    tokens = 2

    @command
    def take(self) -> int:
        if not self.tokens:
            raise Rejected("Too many requests.")
        self.tokens -= 1
        return self.tokens

    @command
    async def refill(self) -> None:
        self.tokens = 2


class CountingBucket(Bucket):
    @command
    def take(self) -> int:
        return 100 + super().take()

    @command
    async def refill(self) -> None:
        await super().refill()


async def test_super_runs_the_inherited_handler(system):
    bucket = system.get(CountingBucket, "b")
    assert await bucket.take() == 101
    assert await bucket.take() == 100
    assert type(await outcome(bucket.take())) is Rejected
    await bucket.refill()
    assert await bucket.take() == 101


async def test_super_runs_the_inherited_handler_of_an_entity_too(system):
    class Tally(State):
        count: int = 0

    class Counting:
        @command
        def add(self) -> None:
            self.state.count += 1

    class Doubling(Counting, StateActor[Tally]):
        @command
        def add(self) -> int:
            super().add()
            super().add()
            return self.state.count

    assert await system.get(Doubling, "d").add() == 2


def forget_own_call(actor):
    actor.add(1)


async def forget_entity_call(actor):
    await asyncio.sleep(0)
    actor.system.get(Shelf, "s").save([1])
    await asyncio.sleep(0)


@pytest.mark.parametrize("hook", [forget_own_call, forget_entity_call])
async def test_a_call_that_is_never_sent_fails_the_handler(system, hook):
    hooks["forget"] = hook
    with pytest.warns(RuntimeWarning, match="never awaited"), pytest.raises(ActorFailed, match="never sent"):
        await system.get(Probe, "p").do("forget")


@pytest.mark.filterwarnings("ignore:.*never awaited")
async def test_calls_of_cancelled_tasks_fail_no_handler(system):
    async def fan_out(actor):
        semaphore = asyncio.Semaphore(1)

        async def limited(call):
            async with semaphore:
                await asyncio.sleep(1)
                await call

        calls = (actor.system.get(Probe, str(number)).add(1) for number in range(5))
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*map(limited, calls)), 0.5)

    hooks.update(fan_out=fan_out, collect=lambda _: gc.collect(1))
    await system.get(Probe, "p").do("fan_out")
    await system.get(Probe, "q").do("collect")
    assert details("stopped") == []


async def test_a_call_that_is_sent_later_or_closed_fails_nothing(system):
    later = []

    def make(actor):
        later.append(asyncio.create_task(actor.add(1)))
        later.append(actor.add(2))
        actor.add(3).close()

    hooks["make"] = make
    await system.get(Probe, "p").do("make")
    assert await asyncio.gather(*later) == [1, 2]


# ------------------------------------------------------------------------------------------------ cycles across nodes


async def test_a_cycle_of_independent_calls_on_three_nodes_costs_one_call_and_no_memory(start):
    cluster = await start()
    cluster.allow_errors("sharded.failed")
    ids = [(await ids_on(cluster, node))[0] for node in NODES]
    began_s = asyncio.get_running_loop().time()
    pairs = zip(ids, ids[1:] + ids[:1], strict=True)
    ends = await asyncio.gather(
        *(call(cluster, "node-1", one, lambda probe, other=other: probe.relay([other], 0.5)) for one, other in pairs)
    )
    (error,) = [end for end in ends if end != 2]
    assert all(f"Probe/{id}" in str(error) for id in ids)
    assert asyncio.get_running_loop().time() - began_s < 2
    assert details("stopped") == []


async def test_a_slow_chain_across_nodes_is_no_cycle(start):
    cluster = await start()
    a, b, c = [(await ids_on(cluster, node))[0] for node in NODES]
    ends = await asyncio.gather(
        call(cluster, "node-1", a, lambda probe: probe.relay([b], 0.2)),
        call(cluster, "node-1", b, lambda probe: probe.relay([c], 0.2)),
        call(cluster, "node-1", c, lambda probe: probe.relay([], 4)),
    )
    assert ends == [2, 2, 1]
