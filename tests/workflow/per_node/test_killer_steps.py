"""A step that keeps killing or stalling its node ends up held. Its neighbours, and steps under deploys, do not."""

import asyncio
import subprocess
import sys
from collections import Counter

import pytest

from actorkit import Event, PersistentActor, Run, RunCancelled, State, SystemSettings, applies, command, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit.errors import ConfigurationError
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from tests.support.tiers import slow_after
from tests.workflow.kit import Approval, act, assert_names, crashed, effects, no_effects, reaches, restarted, settings

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]

weapons = []
"""The function with which a step kills its simulated process."""


@step(name="killer-work")
async def work(name: str, seconds: float) -> str:
    effects.append(name)
    await asyncio.sleep(seconds)
    if name.startswith("killer") and "fixed" not in effects:
        weapons[0](asyncio.get_running_loop().current)
        await asyncio.Event().wait()
    return name


class Counted(Event):
    pass


class Count(State):
    @applies(Counted)
    def count(self, _: Counted) -> None: ...


class Tally(PersistentActor[Count, Counted]):
    @command
    def count(self) -> None:
        self.emit(Counted())


@workflow(name="killer-job")
async def job(run: Run, seconds: float, counts_first: bool = False) -> str:
    if counts_first:
        # The outcome of a command is not stored before the next step begins.
        await run.get(Tally, "t").count()
    return await work(run.id, seconds)


async def deadly(simulated_cluster, nodes=1, *, stalls=False):
    """A cluster whose nodes a killer crashes or stalls. A supervisor restarts them."""
    cluster = await simulated_cluster(Tally, job.runs, nodes=nodes)
    cluster.allow_errors("workflow.held")
    loop = cluster.world.loop

    def kill(process):
        node = next(node for node in cluster.world.nodes if node.process is process)
        if stalls:
            loop.call_in(loop.world, 0, loop.pause, process)
            loop.call_in(loop.world, 6, loop.resume, process)
        else:
            loop.call_in(loop.world, 0, node.crash, "by a step")
            loop.call_in(loop.world, 1, node.start)

    weapons[:] = [kill]
    return cluster


async def retry(cluster, name):
    await run_call(cluster.client("operator"), PersistenceId("killer-job", name), RunEntity.resume)


async def settled(cluster, name):
    while (status := await cluster.surely(cluster.get(job, name).status)).phase == "running":
        await asyncio.sleep(2)
    return status


@pytest.mark.parametrize(("nodes", "stalls", "counts_first"), [(1, False, False), (1, False, True), (2, True, False)])
async def test_the_run_is_held_after_five_starts(simulated_cluster, nodes, stalls, counts_first):
    cluster = await deadly(simulated_cluster, nodes, stalls=stalls)
    await cluster.get(job, "killer").start(0.1, counts_first)
    status = await settled(cluster, "killer")
    assert (status.phase, status.step, effects) == ("held", "killer-work", ["killer"] * 5)
    assert_names(status.why, "killer-work#1", "interruptions_max")


async def test_a_restart_leaves_it_held_and_a_retry_allows_one_more_start(simulated_cluster):
    cluster = await deadly(simulated_cluster)
    run = cluster.get(job, "killer")
    await run.start(0.1)
    await settled(cluster, "killer")
    cluster.crash("node-1")
    await cluster.heal()
    await asyncio.sleep(20)
    assert len(effects) == 5
    await retry(cluster, "killer")
    await asyncio.sleep(20)
    assert ((await settled(cluster, "killer")).phase, len(effects)) == ("held", 6)
    effects.append("fixed")
    await retry(cluster, "killer")
    assert await run.result() == "killer"


async def test_the_held_run_can_be_cancelled_without_another_start(simulated_cluster):
    cluster = await deadly(simulated_cluster)
    run = cluster.get(job, "killer")
    await run.start(0.1)
    await settled(cluster, "killer")
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert len(effects) == 5


NEIGHBOURS = [(1, 1, 0.1, 100), (1, 1, 15, 100), (1, 3, 0.1, 100), (2, 1, 0.1, 100), (3, 2, 4, 60), (1, 1, 3, 4)]


@pytest.mark.parametrize("case", slow_after(2, NEIGHBOURS))
async def test_only_the_killers_are_held(simulated_cluster, case):
    nodes, killers, kills_after_s, others_s = case
    cluster = await deadly(simulated_cluster, nodes)
    runs = {f"other-{n}": others_s for n in range(6)} | {f"killer-{n}": kills_after_s for n in range(killers)}
    for name, seconds in runs.items():
        await cluster.surely(lambda name=name, seconds=seconds: cluster.get(job, name).start(seconds))
    phases = {name: (await settled(cluster, name)).phase for name in runs}
    assert phases == {name: "held" if name.startswith("killer") else "done" for name in runs}
    assert max(Counter(effects).values()) <= (5 if (killers, kills_after_s) == (1, 0.1) else 12)


async def test_any_number_of_clean_restarts_holds_no_run(actor_system):
    system = await actor_system()
    await system.get(job, "long").start(100)
    for _ in range(12):
        await asyncio.sleep(5)
        system = await restarted(actor_system, system)
    assert await system.get(job, "long").result() == "long"
    assert effects == ["long"] * 13


@step(name="killer-once", attempts=1, hold=True)
async def once() -> None:
    await work("once", 100)


@workflow(name="killer-limited")
async def limited(run: Run, restarts: bool = False, prepares: bool = False) -> None:
    if restarts:
        run.again(limited)
    if prepares:
        await act("prepare")
    if "early bug" in effects:
        raise ValueError
    await once()
    if "bug" in effects:
        raise ValueError


@pytest.mark.parametrize("how", ["start", "signal", "again", "fork", "rewind"])
async def test_the_first_interruption_is_free_however_the_history_began(actor_system, how):
    system = await actor_system()
    run = system.get(limited, "a")
    if how in ("fork", "rewind"):
        effects.append("bug")
        await run.start(prepares=True)
        await reaches(run, "held")
        effects.clear()
    if how == "fork":
        await run.terminate("a bug")
        await run.fork("b", step="killer-once")
    elif how == "rewind":
        await run.rewind("killer-once")
    elif how == "signal":
        await run.signal(Approval(), start=run.start())
    else:
        await run.start(how == "again")
    await asyncio.sleep(5)
    system = await crashed(actor_system, system)
    await reaches(system.get(limited, "b" if how == "fork" else "a"), "done")
    assert effects == ["once"] * 2


@pytest.mark.parametrize("how", ["resume", "deploy"])
@pytest.mark.parametrize("prepares", [False, True])
@pytest.mark.parametrize(("crashes", "phase"), [(1, "done"), (2, "held")])
async def test_a_hold_for_a_bug_is_no_interruption(actor_system, how, prepares, crashes, phase):
    system = await actor_system()
    effects.append("early bug")
    await system.get(limited, "a").start(prepares=prepares)
    await reaches(system.get(limited, "a"), "held")
    effects.clear()
    if how == "resume":
        await system.get(limited, "a").resume()
    else:
        system = await restarted(actor_system, system)
    for _ in range(crashes):
        await asyncio.sleep(5)
        system = await crashed(actor_system, system)
    await asyncio.sleep(200)
    assert (await system.get(limited, "a").status()).phase == phase
    assert effects == ["once"] * 2


@pytest.mark.parametrize("prepares", [False, True])
@pytest.mark.parametrize("resumes", [0, 1])
async def test_a_hold_in_a_replay_hides_no_interruption(actor_system, prepares, resumes):
    system = await actor_system()
    await system.get(limited, "a").start(prepares=prepares)
    await asyncio.sleep(5)
    effects.append("early bug")
    system = await crashed(actor_system, system)
    await reaches(system.get(limited, "a"), "held")
    for _ in range(resumes):
        await system.get(limited, "a").resume()
        await reaches(system.get(limited, "a"), "held")
    effects.remove("early bug")
    await system.get(limited, "a").resume()
    await asyncio.sleep(5)
    system = await crashed(actor_system, system)
    await asyncio.sleep(200)
    assert effects.count("once") == 2
    assert (await system.get(limited, "a").status()).phase == "held"


async def test_any_number_of_hand_offs_holds_no_run(simulated_cluster):
    quick = SystemSettings(workflows=WorkflowSettings(stop_timeout_s=0.1))
    cluster = await simulated_cluster(job.runs, nodes=2, settings=quick)
    await cluster.get(job, "long").start(60)
    for node in ["node-1", "node-2"] * 4:
        cluster.node(node).leave()
        await asyncio.sleep(2)
        await cluster.heal()
        await asyncio.sleep(2)
    assert (await settled(cluster, "long")).phase == "done"
    assert len(effects) > 6


@workflow(name="killer-rounds")
async def rounds(run: Run, left: int) -> None:
    await act("one")
    await asyncio.sleep(100)
    await act("two")
    if left:
        run.again(rounds, left - 1)


async def test_no_attempt_is_stored_in_advance_without_a_crash(actor_system):
    system = await actor_system(settings=settings(runs_max=1))
    for number in range(3):
        await system.get(rounds, str(number)).start(2)
    for number in range(3):
        await reaches(system.get(rounds, str(number)), "done")
        page = await system.store.read_events(f"killer-rounds/{number}", after=0, limit=1000)
        assert not any(b"interrupted" in payload for payload in page.payloads)
    assert len(effects) == 18


def test_too_few_interruptions_are_refused():
    with pytest.raises(ConfigurationError, match="interruptions_max"):
        WorkflowSettings(interruptions_max=2)


PROGRAM = """
import asyncio, os
import actorkit
from actorkit.cluster.settings import ClusterSettings
from actorkit.workflow.settings import WorkflowSettings

@actorkit.step
def convert() -> None:
    print("started", flush=True)
    os._exit(3)

@actorkit.workflow
async def job(run: actorkit.Run) -> None:
    await convert()

async def main():
    settings = actorkit.SystemSettings(workflows=WorkflowSettings(interruptions_max=3))
    async with actorkit.ActorSystem("sqlite:///j.db", name="n", shards=1, operations="", settings=settings) as system:
        await system.get(job, "j").start()
        while (await system.get(job, "j").status()).phase != "held":
            await asyncio.sleep(0.05)

actorkit.run(main())
"""


@pytest.mark.slow
@pytest.mark.heavy
def test_a_real_process_comes_to_rest_and_logs_the_step(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    lives = [
        subprocess.run([sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
        for _ in range(4)
    ]
    assert [(life.returncode, life.stdout) for life in lives] == [(3, "started\n")] * 3 + [(0, "")], lives[-1].stderr
    assert "workflow.held" in lives[-1].stderr
    assert "convert#1" in lives[-1].stderr
