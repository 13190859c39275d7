"""Several services and releases declare schedules in one cluster."""

import asyncio
from datetime import datetime

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from actorkit import Cron, Run, Schedule, workflow
from actorkit.schedules import declared
from actorkit.testing import SimulatedClusters
from tests.schedules.logs import SchedLog, lines_once_there_are, sched_logged

pytestmark = pytest.mark.thorough


@workflow
async def sched_idle(run: Run, tick: datetime, name: str) -> None:
    pass


async def deploy(cluster, name, schedules):
    node = cluster.node(name)
    cluster.crash(name)
    node._settings = msgspec.structs.replace(node._settings, schedules=schedules)
    await cluster.heal()
    await asyncio.sleep(6)


def every_second(*names):
    return {name: Cron("* * * * * *", overlap="allow").runs(sched_logged, "log", name) for name in names}


async def firing(cluster):
    before = len(await lines_once_there_are(cluster, "log", 1))
    await asyncio.sleep(3)
    return {name for name, _ in (await lines_once_there_are(cluster, "log", 1))[before:]}


@pytest.mark.slow
async def test_two_services_run_their_own_schedules_and_release_independently(simulated_cluster):
    cluster = await simulated_cluster(SchedLog, sched_logged.runs, nodes=3, schedules=every_second("bill", "purge"))
    await deploy(cluster, "node-3", every_second("mail"))
    assert await firing(cluster) == {"bill", "purge", "mail"}
    await cluster.surely(cluster.get(Schedule, "declared:mail").pause)
    await deploy(cluster, "node-3", every_second("mail", "digest"))
    await deploy(cluster, "node-1", every_second("bill"))
    assert await firing(cluster) == {"bill", "purge", "digest"}
    await deploy(cluster, "node-2", every_second("bill"))
    assert await firing(cluster) == {"bill", "digest"}
    await deploy(cluster, "node-2", every_second("bill", "purge"))
    assert await firing(cluster) == {"bill", "digest"}
    await deploy(cluster, "node-1", every_second("bill", "purge"))
    assert await firing(cluster) == {"bill", "purge", "digest"}


async def test_one_job_under_two_names_runs_in_both_services_and_is_reported(simulated_cluster):
    async def exists(name):
        return await cluster.get(Schedule, f"declared:{name}").status() is not None

    old = {"old": Cron("0 0 1 7 *").runs(sched_idle, "eu")}
    new = {"new": Cron("5 0 1 7 *").runs(sched_idle, "eu")}
    cluster = await simulated_cluster(sched_idle.runs, nodes=2, schedules=old)
    with capture_logs() as logs:
        await deploy(cluster, "node-1", new)
    reported = [each["schedules"] for each in logs if each["event"] == "schedules.job_scheduled_twice"]
    assert sorted(reported) == [["new"], ["old"]]
    assert await exists("old")
    assert await exists("new")
    await deploy(cluster, "node-2", new)
    assert await exists("new")
    assert not await exists("old")


def plans(versions):
    """A schedule's version is the minute of its yearly tick."""
    if versions is None:
        return None
    return {name: Cron(f"{version} 0 1 7 *").runs(sched_idle, name) for name, version in versions.items()}


async def test_a_lasting_disagreement_is_logged_louder_and_names_the_schedule_and_the_node(
    simulated_cluster, monkeypatch
):
    logged = []

    class Log:
        def __getattr__(self, level):
            return lambda event, **fields: logged.append((level, event, fields.get("schedules"), fields.get("nodes")))

    monkeypatch.setattr(declared, "_ERROR_EVERY_S", 15.0)
    cluster = await simulated_cluster(sched_idle.runs, nodes=2, schedules=plans({"a": 1, "b": 1}))
    monkeypatch.setattr(declared, "_log", Log())
    await deploy(cluster, "node-2", plans({"a": 2, "b": 1}))
    await asyncio.sleep(60)
    assert [line[:3] for line in logged if "node-1" in (line[3] or ())][:4] == [
        ("info", "schedules.not_applied_yet", ["a"]),
        ("warning", "schedules.not_applied_yet", ["a"]),
        ("error", "schedules.not_applied", ["a"]),
        ("error", "schedules.not_applied", ["a"]),
    ]
    await deploy(cluster, "node-1", plans({"a": 2, "b": 1}))
    assert ("info", "schedules.applied", None, None) in logged


def settled(stored, nodes):
    """The reference model: the versions in force once these nodes run."""
    nodes = [node for node in nodes if node is not None]
    if not nodes:
        return stored

    def is_other_release(other, node):
        return other.items() <= node.items() or any(other[name] != node[name] for name in other.keys() & node.keys())

    result = {}
    for name in {name for node in nodes for name in node}:
        declaring, others = [node for node in nodes if name in node], [node for node in nodes if name not in node]
        is_unopposed = any(not any(is_other_release(other, node) for other in others) for node in declaring)
        if len({node[name] for node in declaring}) == 1 and (name in stored or is_unopposed):
            result[name] = declaring[0][name]
        elif name in stored:
            result[name] = stored[name]
    return result


async def compare(clusters, deploys):
    cluster = await clusters(sched_idle.runs, nodes=3)
    nodes, model = [None] * 3, {}
    for number, versions in deploys:
        # A crashed node counts until its lease has expired, so the others see it gone before its successor joins.
        cluster.crash(f"node-{number + 1}")
        await asyncio.sleep(15)
        nodes[number] = None
        model = settled(model, nodes)
        await deploy(cluster, f"node-{number + 1}", plans(versions))
        nodes[number] = versions
        model = settled(model, nodes)
        found = {name: await cluster.surely(cluster.get(Schedule, f"declared:{name}").status) for name in "abc"}
        assert {name: int(status.expression[0]) for name, status in found.items() if status} == model


VERSIONS = st.none() | st.dictionaries(st.sampled_from("abc"), st.sampled_from([1, 1, 2]))


@pytest.mark.verifies("P19")
@pytest.mark.parametrize(
    "examples", [pytest.param(3, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.long)]
)
def test_the_schedules_in_force_are_those_of_the_model(examples):
    @settings(max_examples=examples, deadline=None)
    @given(st.lists(st.tuples(st.integers(0, 2), VERSIONS), min_size=4, max_size=7))
    def check(deploys):
        clusters = SimulatedClusters()
        clusters.run(compare(clusters, deploys))

    check()


async def test_a_dropped_schedule_does_not_run_after_all_nodes_have_crashed(simulated_cluster):
    cluster = await simulated_cluster(SchedLog, sched_logged.runs, nodes=2, schedules=every_second("bill", "purge"))
    await lines_once_there_are(cluster, "log", 4)
    crashed_s = asyncio.get_running_loop().world.clock.wall_us() / 1e6
    for name in ("node-1", "node-2"):
        cluster.crash(name)
        node = cluster.node(name)
        node._settings = msgspec.structs.replace(node._settings, schedules=every_second("bill"))
    await asyncio.sleep(5)
    await cluster.heal()
    lines = await lines_once_there_are(cluster, "log", 20)
    assert {name for name, tick in lines if tick > crashed_s} == {"bill"}
