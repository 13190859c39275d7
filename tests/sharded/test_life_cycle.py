"""The life of an instance on one node: its start, its timers, its failures and its stop."""

import asyncio
import gc
import tracemalloc
from contextlib import suppress
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, OutcomeUnknown, Overloaded, ShardedActor, SystemSettings, Unavailable, command
from actorkit.actor.supervision import Directive, SupervisionStrategy
from actorkit.errors import ActorFailed, JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.sharded.settings import ShardedSettings
from tests.persistence.kit import LoopClock, outcome
from tests.sharded.actors import IDLE_S, Probe, details, forever, hooks, keep_items_on_shelves, life, seen
from tests.support.waiting import until


def fail(_):
    raise ValueError("broken")


async def ignore_cancellations(actor):
    while True:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0.1)
        actor.note("still running")


async def test_an_idle_instance_stops_and_its_successor_has_a_higher_token(system):
    keep_items_on_shelves()
    probe = system.get(Probe, "p")
    await probe.add(1)
    await asyncio.sleep(IDLE_S - 1)
    await probe.add(2)
    await asyncio.sleep(IDLE_S - 1)
    assert details("stopped") == []
    await asyncio.sleep(2)
    assert details("stopped") == ["idle"]
    assert system.sharded.counts()["Probe"].active == 0
    assert await probe.read() == [1, 2]
    assert seen[-1].fence > seen[0].fence


async def test_calls_that_arrive_during_a_stop_wait_for_the_successor(system):
    hooks.update(stop=lambda actor: actor.stop(), stopped=lambda _: asyncio.sleep(1))
    probe = system.get(Probe, "p")
    answers = [probe.add.begin(1), probe.do.begin("stop"), probe.add.begin(2)]
    await asyncio.sleep(0.5)
    assert await probe.add(3) == 2
    assert await asyncio.gather(*answers) == [1, None, 1]
    assert life("p") == ["started", "add", "do", "stopped", "started", "add", "add"]
    assert details("stopped") == ["requested"]


async def test_an_actor_saves_to_an_entity_when_its_node_stops():
    keep_items_on_shelves()
    journal = MemoryJournal()
    async with ActorSystem(journal, clock=LoopClock()) as system:
        await system.get(Probe, "p").read()
        running = system.get(Probe, "p").add_slowly.begin(1)
        waiting = system.get(Probe, "p").add.begin(2)
        await asyncio.sleep(0.1)
    assert await running == 1
    assert type(await outcome(waiting)) is Unavailable
    assert details("stopped") == ["node-stopping"]
    async with ActorSystem(journal, clock=LoopClock()) as system:
        assert await system.get(Probe, "p").read() == [1]
    assert seen[-1].fence > seen[0].fence


async def test_a_stopping_actor_can_call_another_while_the_node_stops():
    async def report(actor):
        if actor.entity_id != "parent":
            await asyncio.sleep(0.2)
            await actor.system.get(Probe, "parent").add(1)

    hooks["stopped"] = report
    async with ActorSystem(clock=LoopClock()) as system:
        await asyncio.gather(*(system.get(Probe, id).read() for id in ("parent", "a", "b")))
    assert details("add", "parent") == [1, 1]
    assert len(details("started")) == len(details("stopped"))


async def test_a_handler_can_stop_its_own_node(system):
    hooks["stop"] = lambda actor: actor.system.stop()
    await system.get(Probe, "p").do("stop")
    await system.stop()
    assert details("stopped") == ["node-stopping"]


async def test_calls_wait_for_a_slow_start_until_their_deadlines(system):
    hooks["started"] = lambda _: asyncio.sleep(7)
    probe = system.get(Probe, "p")
    with pytest.raises(Unavailable, match="started"):
        await probe.add(1)
    assert await probe.add(2) == 1
    assert life("p") == ["started", "add"]


async def test_a_failed_start_fails_the_waiting_calls_and_skips_stopped(system):
    hooks["started"] = fail
    probe = system.get(Probe, "p")
    for error in await asyncio.gather(outcome(probe.add(1)), outcome(probe.add(2))):
        assert type(error) is Unavailable
        assert "ValueError: broken" in error.why
    await asyncio.sleep(10)
    assert life("p") == ["started"]
    del hooks["started"]
    assert await probe.add(3) == 1


async def test_a_start_that_keeps_failing_backs_off(system):
    hooks["started"] = fail
    until_s = system.loop.time() + 3
    while system.loop.time() < until_s:
        assert type(await outcome(system.get(Probe, "p").add(1))) is Unavailable
    assert len(life("p")) <= 7


async def test_no_instance_starts_without_its_token(monkeypatch):
    async def unreachable(*_):
        raise JournalUnavailable("the disk is full")

    async with ActorSystem(clock=LoopClock()) as system:
        with monkeypatch.context() as patch:
            patch.setattr(MemoryJournal, "next_fence", unreachable)
            with pytest.raises(Unavailable, match="the disk is full"):
                await system.get(Probe, "p").add(1)
        assert await system.get(Probe, "p").add(2) == 1


async def test_many_ids_share_one_request_for_a_token(system):
    for number in range(50):
        await system.get(Probe, f"p{number}").read()
    assert len({each.fence for each in seen}) == 1


# -------------------------------------------------------------------------------------------------------- supervision


async def test_a_failure_restarts_the_actor_and_keeps_its_mailbox(system):
    hooks["fail"] = fail
    probe = system.get(Probe, "p")
    with capture_logs() as logs:
        ends = await asyncio.gather(probe.add(1), outcome(probe.do("fail")), probe.add(2))
    assert ends[2] == 1
    assert isinstance(ends[1].__cause__, ValueError)
    assert life("p") == ["started", "add", "do", "stopped", "started", "add"]
    assert details("stopped") == ["failed"]
    assert [(line["event"], line["actor"]) for line in logs] == [("sharded.failed", "Probe/p")]


@pytest.mark.parametrize(
    ("decider", "expected"),
    [
        (lambda _: Directive.RESUME, []),
        (lambda _: Directive.RESTART, ["stopped", "started"]),
        (lambda _: Directive.STOP, ["stopped"]),
        (lambda _: Directive.ESCALATE, ["stopped"]),
        (lambda _: None, ["stopped"]),
        (fail, ["stopped"]),
    ],
)
async def test_the_strategy_decides_what_follows_a_failure(system, monkeypatch, decider, expected):
    monkeypatch.setattr(Probe, "supervision", SupervisionStrategy(decider))
    hooks["fail"] = fail
    probe = system.get(Probe, "p")
    with pytest.raises(ActorFailed):
        await probe.do("fail")
    await asyncio.sleep(1)
    assert life("p") == ["started", "do", *expected]
    assert await probe.add(1) == 1


async def test_a_failure_of_stopped_is_logged_and_harms_nothing(system):
    hooks.update(stop=lambda actor: actor.stop(), stopped=fail)
    probe = system.get(Probe, "p")
    with capture_logs() as logs:
        await probe.do("stop")
        assert await probe.add(1) == 1
    assert [line["handler"] for line in logs] == ["stopped()"]


async def stuck_in_a_child(actor):
    async def child():
        while not hooks.get("release"):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    await asyncio.create_task(child())


@pytest.mark.parametrize("hook", [forever, ignore_cancellations, stuck_in_a_child])
async def test_a_stuck_handler_is_ended_at_its_limit(system, hook):
    hooks["stick"] = hook
    probe = system.get(Probe, "p")
    stuck = probe.do.begin("stick")
    assert await probe.add.options(deadline_s=62)(1) == 1
    assert type(await outcome(stuck)) is OutcomeUnknown
    hooks["release"] = True
    await asyncio.sleep(2)
    assert life("p")[-3:] == ["stopped", "started", "add"]


async def test_a_call_with_a_long_deadline_may_outlast_the_limit(system):
    assert await system.get(Probe, "p").add_slowly.options(deadline_s=100)(1, seconds=90) == 1
    assert details("stopped") == []


async def test_a_handler_that_cancels_its_own_task_harms_no_later_call(system):
    async def with_time_limit(_):
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                await forever()
        return "timed out"

    hooks.update(cancel=lambda _: asyncio.current_task().cancel() and None, limit=with_time_limit)
    probe = system.get(Probe, "p")
    assert await asyncio.gather(probe.do("cancel"), probe.do("limit")) == [None, "timed out"]


@pytest.mark.parametrize("hook", [forever, ignore_cancellations])
async def test_stuck_actors_delay_the_stop_of_their_node_only_for_a_while(hook):
    hooks.update(stick=hook, stopped=hook)
    async with ActorSystem(clock=LoopClock()) as system:
        stuck = [system.get(Probe, f"p{number}").do.options(deadline_s=600).begin("stick") for number in range(5)]
        await until(lambda: len(details("do")) == 5)
        began_s = system.loop.time()
    assert system.loop.time() - began_s < 8
    for each in stuck:
        assert "drain_timeout_s" in (await outcome(each)).why
    count = len(seen)
    await asyncio.sleep(1)
    assert len(seen) == count


# ------------------------------------------------------------------------------------------------------------- timers


async def test_timers_run_between_calls_and_end_with_the_instance(system):
    def start(actor):
        actor.timers.every("tick", 1, lambda: actor.note("tick"))
        actor.timers.once("never", 2, lambda: actor.note("never"))

    hooks.update(started=start, cancel=lambda actor: actor.timers.cancel("never"))
    probe = system.get(Probe, "p")
    await asyncio.gather(probe.do("cancel"), probe.add_slowly(1, seconds=3.5))
    await asyncio.sleep(0.1)
    assert life("p") == ["started", "do", "add", "tick"]
    await asyncio.sleep(2 * IDLE_S)
    assert life("p")[-1] == "stopped"
    assert details("stopped") == ["idle"]


async def test_ticks_that_never_pause_do_not_keep_an_actor_alive(system):
    hooks["started"] = lambda actor: actor.timers.every("tick", 0.5, lambda: asyncio.sleep(1))
    await system.get(Probe, "p").read()
    await asyncio.sleep(IDLE_S + 2)
    assert details("stopped") == ["idle"]


async def test_a_timer_keeps_its_actor_alive_if_it_asks_to(system):
    hooks["started"] = lambda actor: actor.timers.every("tick", 10, lambda: actor.note("tick"), keep_alive=True)
    hooks["cancel"] = lambda actor: actor.timers.cancel("tick")
    probe = system.get(Probe, "p")
    await probe.read()
    await asyncio.sleep(95)
    assert life("p") == ["started"] + 9 * ["tick"]
    await probe.do("cancel")
    await asyncio.sleep(IDLE_S + 1)
    assert details("stopped") == ["idle"]


async def test_a_timer_that_sets_itself_again_keeps_its_actor_alive(system):
    def start(actor):
        async def tick():
            await asyncio.sleep(7)
            actor.timers.once("tick", 1, tick, keep_alive=True)

        actor.timers.once("tick", 1, tick, keep_alive=True)

    hooks["started"] = start
    await system.get(Probe, "p").read()
    await asyncio.sleep(4 * IDLE_S)
    assert details("stopped") == []


async def test_a_failing_timer_restarts_its_actor(system):
    hooks["set"] = lambda actor: actor.timers.once("boom", 1, lambda: 1 / 0)
    await system.get(Probe, "p").do("set")
    await asyncio.sleep(2)
    assert life("p") == ["started", "do", "stopped", "started"]


async def test_a_timer_refuses_a_command(system):
    hooks["set"] = lambda actor: actor.timers.once("add", 1, actor.read)
    with pytest.raises(ActorFailed, match="without @command"):
        await system.get(Probe, "p").do("set")


async def test_a_former_instance_cannot_disturb_its_successor(system):
    instances = []
    hooks.update(started=instances.append, stop=lambda actor: actor.stop())
    probe = system.get(Probe, "p")
    await probe.do("stop")
    await probe.add(1)
    instances[0].stop()
    instances[0].timers.once("late", 0, lambda: instances[0].note("late"))
    await asyncio.sleep(1)
    assert life("p") == ["started", "do", "stopped", "started", "add"]


# ------------------------------------------------------------------------------------------------------------- bounds


async def test_a_crowded_node_stops_the_least_recently_used_and_then_refuses():
    settings = SystemSettings(sharded=ShardedSettings(instances_max=3))
    async with ActorSystem(settings=settings, clock=LoopClock()) as system:
        for id in "abcad":
            await system.get(Probe, id).read()
        await until(lambda: details("stopped"))
        assert details("stopped", "b") == ["crowded"]
        assert [each.id for each in system.sharded.instances()] == ["d", "a", "c"]
        busy = [system.get(Probe, id).add_slowly.begin(1) for id in "acdefg"]
        with pytest.raises(Overloaded, match="instances_max"):
            await system.get(Probe, "h").read()
        assert await asyncio.gather(*busy) == 6 * [1]


@pytest.mark.thorough
async def test_an_idle_actor_is_small_and_a_stopped_one_leaves_nothing(system):
    class Small(ShardedActor, idle=timedelta(seconds=5)):
        @command
        async def ping(self) -> None: ...

    async def used_bytes(prefix, count):
        for number in range(count):
            await system.get(Small, f"{prefix}{number}").ping()
        await asyncio.sleep(0.2)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tasks = len(asyncio.all_tasks())
    tracemalloc.start()
    try:
        before = await used_bytes("warm-up", 10)
        assert await used_bytes("a", 1_000) - before < 3_000 * 1_000
        assert len(asyncio.all_tasks()) <= tasks
        await asyncio.sleep(6)
        assert system.sharded.instances() == []
        # Only the bounded caches of ids remain.
        assert await used_bytes("", 0) - before < 600 * 1_000
    finally:
        tracemalloc.stop()
