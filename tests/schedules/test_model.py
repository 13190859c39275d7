"""Schedules against a reference model that steps through every minute, and under generated faults."""

import asyncio
from datetime import datetime, timedelta
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import Cron, Run, Schedule, workflow
from actorkit.testing import ActorSystems, SimulatedClusters
from tests.limits.kit import faults
from tests.schedules.jobs import after_midnight, now
from tests.schedules.logs import SchedLog, lines_once_there_are, sched_logged
from tests.support.tiers import slow_after
from tests.workflow.kit import restarted

pytestmark = pytest.mark.thorough


class Model:
    """Times are minutes since midnight. Operations happen at half past a minute, and a trigger is that fraction."""

    def __init__(self, plan):
        self.plan, self.paused, self.minute = plan, False, 0
        self.waiting, self.running, self.started = [], [], []

    def pass_minutes(self, minutes, *, is_down=False):
        every, _, catch_up = self.plan
        missed = []
        for _ in range(minutes):
            self.minute += 1
            if self.minute % every == 0 and not self.paused:
                missed.append(self.minute)
                if not is_down:
                    self.tick([missed.pop()])
        if missed:
            kept = max(catch_up, missed[-1] == self.minute)
            self.tick(missed[-kept:] if kept else [])

    def tick(self, ticks):
        self.waiting += ticks
        for old in [each for each in self.waiting if isinstance(each, int)][: -max(self.plan[2], 1)]:
            self.waiting.remove(old)
        self.settle()

    def settle(self):
        overlap = self.plan[1]
        while self.waiting:
            if overlap != "allow" and self.started and self.started[-1] in self.running:
                if overlap == "skip":
                    self.waiting = [each for each in self.waiting if not isinstance(each, int)]
                if overlap != "cancel":
                    return
                self.running.remove(self.started[-1])
            self.started.append(self.waiting.pop(0))
            self.running.append(self.started[-1])


@workflow
async def sched_modelled(run: Run, tick: datetime) -> None:
    await run.wait(bool)


POLICIES = [(overlap, catch_up) for overlap in ("skip", "cancel") for catch_up in (0, 1)]
POLICIES += [(overlap, catch_up) for overlap in ("queue", "allow") for catch_up in (0, 1, 3)]
PLANS = st.tuples(st.sampled_from([2, 3, 5]), st.sampled_from(POLICIES)).map(lambda each: (each[0], *each[1]))
KINDS = ["wait", "wait", "outage", "outage", "finish", "finish", "terminate", "pause", "resume", "trigger", "set"]
OPERATIONS = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(1, 16), PLANS), min_size=8, max_size=25)


async def compare(actor_system, plan, operations):
    def cron(every, overlap, catch_up):
        return Cron(f"*/{every} * * * *", overlap=overlap, catch_up=catch_up).runs(sched_modelled)

    midnight = await after_midnight()
    system, model, triggered = await actor_system(), Model(plan), {}

    def id_of(tick):
        return triggered.get(tick) or f"s@{midnight + timedelta(minutes=tick):%Y-%m-%dT%H:%M:%SZ}"

    await system.get(Schedule, "s").set(cron(*plan))
    for number, (kind, amount, plan) in enumerate(operations):
        schedule = system.get(Schedule, "s")
        if kind == "wait":
            await asyncio.sleep(60 * amount)
            model.pass_minutes(amount)
        elif kind == "outage":
            system = await restarted(actor_system, system, down_s=60 * amount)
            model.pass_minutes(amount, is_down=True)
        elif kind in ("pause", "resume"):
            await getattr(schedule, kind)()
            model.paused = kind == "pause"
            model.waiting = [each for each in model.waiting if not (model.paused and isinstance(each, int))]
        elif kind == "trigger":
            model.waiting.append(model.minute + (number + 1) / 100)
            triggered[model.waiting[-1]] = await schedule.trigger()
        elif kind == "set":
            await schedule.set(cron(*plan))
            model.plan = plan
        elif model.running:
            run = system.get(sched_modelled, id_of(model.running.pop(-amount % len(model.running))))
            await (run.signal(True) if kind == "finish" else run.terminate())
        model.settle()
        await asyncio.sleep(0.5)
        assert (now() - midnight) // timedelta(minutes=1) == model.minute
        phases = {run.id: run.phase async for run in system.runs(sched_modelled)}
        assert phases.keys() == set(map(id_of, model.started))
        assert {id for id, phase in phases.items() if phase == "waiting"} == set(map(id_of, model.running))


def check_model(plan, operations):
    systems = ActorSystems()
    systems.run(compare(systems, plan, operations))


@pytest.mark.slow
@pytest.mark.verifies("P19")
@pytest.mark.parametrize("examples", [10, pytest.param(500, marks=pytest.mark.long)])
def test_the_runs_are_those_of_the_model(examples):
    settings(max_examples=examples, deadline=None)(given(PLANS, OPERATIONS)(check_model))()


async def under_faults(clusters):
    every = {
        "allow": Cron("* * * * * *", overlap="allow", catch_up=1000).runs(sched_logged, "allow"),
        "queue": Cron("*/2 * * * * *", overlap="queue", catch_up=1000).runs(sched_logged, "queue", lasts_s=1),
        "skip": Cron("* * * * * *").runs(sched_logged, "skip", lasts_s=1.5),
    }
    cluster = await clusters(SchedLog, sched_logged.runs, nodes=3, plan=faults(clusters.seed), schedules=every)
    await cluster.heal()
    for name in every:
        before = len(await cluster.surely(cluster.get(SchedLog, name).lines))
        await lines_once_there_are(cluster, name, before + 4)
    await cluster.surely(cluster.get(Schedule, "declared:allow").pause)
    started = (await cluster.surely(cluster.get(Schedule, "declared:allow").status)).started
    ticks = sorted(tick for _, tick in await lines_once_there_are(cluster, "allow", started))
    assert ticks == list(range(ticks[0], ticks[0] + started))
    for name in ("queue", "skip"):
        lines = await lines_once_there_are(cluster, name, 4)
        ticks = [tick for what, tick in lines if what == "begin"]
        assert lines == [(what, tick) for tick in ticks for what in ("begin", "end")][: len(lines)]
        assert all(b - a == 2 if name == "queue" else b > a for a, b in pairwise(ticks))


@pytest.mark.verifies("P19")
@pytest.mark.parametrize("seed", slow_after(0, range(100), long_after=2))
def test_each_tick_starts_one_run_under_generated_faults(seed, sim_seed):
    clusters = SimulatedClusters(1000 * sim_seed + seed)
    clusters.run(under_faults(clusters))


async def test_a_rolling_release_applies_when_the_last_old_node_has_gone_and_so_does_a_rollback(simulated_cluster):
    def release(label):
        return {"job": Cron("*/2 * * * * *", overlap="allow").runs(sched_logged, "log", label)}

    async def deploy(name, label):
        node = cluster.node(name)
        cluster.crash(name)
        node._settings = msgspec.structs.replace(node._settings, schedules=label and release(label))
        await cluster.heal()
        await asyncio.sleep(6)
        return (await lines_once_there_are(cluster, "log", 1))[-1][0]

    cluster = await simulated_cluster(SchedLog, sched_logged.runs, nodes=2, schedules=release("old"))
    assert await deploy("node-1", "new") == "old"
    assert await deploy("node-2", "new") == "new"
    assert await deploy("node-2", "old") == "new"
    assert await deploy("node-1", None) == "old"
    ticks = sorted(tick for _, tick in await lines_once_there_are(cluster, "log", 1))
    assert {b - a for a, b in pairwise(ticks)} == {2}
