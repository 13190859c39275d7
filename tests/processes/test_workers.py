"""Real nodes and workers on PostgreSQL. Each step records its starts.

Tests that count starts exactly have a lease that no load can break. Tests that lose a worker need a short lease, and
assert only what also holds if load expels another member.
"""

import asyncio
import signal
from contextlib import asynccontextmanager, suppress

import pytest

from actorkit import RunCancelled, StepFailed
from actorkit.errors import CallError
from tests.processes import farm_steps as steps
from tests.processes.farm import Farm, is_dead
from tests.processes.freezing import freeze
from tests.processes.proxies import Proxies
from tests.replication.pair import running_pair, sql
from tests.support.postgres import running_server
from tests.support.waiting import until
from tests.system.databases import Postgres

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PATIENT_S, QUICK_S = 600, 3


@pytest.fixture(scope="module")
def server():
    with running_server() as server:
        yield server


@pytest.fixture(scope="module")
def shared(server, tmp_path_factory):
    directory = tmp_path_factory.mktemp("farm")
    with Farm(directory, Postgres(server).url, lease_s=PATIENT_S, interruptions_max=3).running() as farm:
        yield farm


@pytest.fixture
async def farm(shared):
    async with serving(shared):
        yield shared


@asynccontextmanager
async def serving(farm, *more):
    async with farm.connected():
        await farm.up("n1", "w1", *more)
        yield
        await until(farm.is_idle, "no ticket is left")


@asynccontextmanager
async def own_farm(directory, url, *more, **options):
    with Farm(directory, url, **options).running() as farm:
        async with serving(farm, *more):
            yield farm


async def answer(call):
    """Repeat an idempotent call, whose outcome a fault may have left unknown."""

    async def attempt():
        with suppress(CallError):
            return [await call()]

    return (await until(attempt))[0]


async def reaches(job, **fields):
    async def matching():
        status = await answer(job.status)
        return status if all(getattr(status, name) == value for name, value in fields.items()) else None

    return await until(matching, str(fields))


async def rendering(farm, name):
    """Start a job, and return its newest start once its node has its progress."""
    job = farm.system.get(steps.farm_render, name)
    await answer(lambda: job.start(name))
    await reaches(job, progress=f"{name} is half done")
    return farm.starts(name)[-1]


async def finish(farm, name):
    """Let the job finish. Return the worker whose result and parts it has."""
    job = farm.system.get(steps.farm_render, name)
    farm.touch(f"finish {name}")
    await reaches(job, phase="done")
    worker = await answer(job.result)
    assert [part.value async for part in job.parts()] == [f"began on {worker}", f"ended on {worker}"]
    assert len({start.key for start in farm.starts(name)}) == 1
    return worker


async def finishes_without_a_restart(farm, start):
    assert await finish(farm, start.name) == start.worker
    assert farm.starts(start.name) == [start]


async def moves(farm, start):
    """Return the next start of the step on another worker."""

    def moved():
        starts = farm.starts(start.name)
        return next((each for each in starts[starts.index(start) :] if each.worker != start.worker), None)

    return await until(moved, f"{start.name} leaves {start.worker}")


# Nodes and the database stop


@pytest.mark.heavy
@pytest.mark.verifies("P25")
async def test_steps_start_once_while_nodes_restart_and_only_slots_import_their_library(farm):
    async def more_frames():
        wanted = len(farm.starts("frame")) + 50
        await until(lambda: len(farm.starts("frame")) >= wanted)

    start = await rendering(farm, "deployed")
    films = [farm.system.get(steps.farm_film, str(number)) for number in range(8)]
    for film in films:
        await film.start()
    for new, old in [("n2", "n1"), ("n1", "n2")]:
        await more_frames()
        await farm.up(new)
        await more_frames()
        assert await farm.end(old) == 0
    await more_frames()
    farm.touch("ENOUGH")
    frames = [f"frame {id} {n}" for id, film in enumerate(films) for n in range(await answer(film.result))]
    assert sorted(each.name for each in farm.starts("frame")) == sorted(frames)
    await finishes_without_a_restart(farm, start)
    slots = {f"{each.worker} {each.pid}" for each in farm.starts("frame")}
    assert sorted((farm.directory / "imports").read_text().splitlines()) == sorted(slots)
    assert f"w1 {farm.processes['w1'].pid}" not in slots


async def kill_nodes_until_a_step_has_ended(farm, *, skips_leases):
    ending, lasting = await rendering(farm, "ending"), await rendering(farm, "lasting")
    await farm.end_nodes(signal.SIGKILL)
    farm.touch("finish ending")
    await farm.has_left(ending)
    if skips_leases:
        await farm.skip_leases()
    await farm.up("n1")
    for start in (ending, lasting):
        await finishes_without_a_restart(farm, start)


@pytest.mark.heavy
@pytest.mark.verifies("P25")
async def test_a_worker_keeps_its_steps_and_results_while_all_nodes_are_dead(farm):
    await kill_nodes_until_a_step_has_ended(farm, skips_leases=True)


@pytest.mark.heavy
@pytest.mark.verifies("P25")
async def test_steps_outlast_a_crash_of_the_database(farm, server):
    during, after = await rendering(farm, "during"), await rendering(farm, "after")
    await asyncio.to_thread(server.kill)
    farm.touch("finish during")
    await farm.has_left(during)
    await asyncio.to_thread(server.start)
    for start in (during, after):
        await finishes_without_a_restart(farm, start)


@pytest.mark.long
async def test_steps_outlast_a_fail_over_of_the_database_and_the_leases_of_dead_nodes(tmp_path):
    with running_pair() as pair:
        await pair.synchronous()
        url = f"postgresql:///postgres?host={pair.primary.directory},{pair.standby.directory}&user=postgres"
        async with own_farm(tmp_path, url, "n2", lease_s=15) as farm:
            during, after = await rendering(farm, "during"), await rendering(farm, "after")
            await asyncio.to_thread(pair.primary.kill)
            farm.touch("finish during")
            await farm.has_left(during)
            assert await sql(pair.standby, "SELECT pg_promote()")
            for start in (during, after):
                await finishes_without_a_restart(farm, start)
            await kill_nodes_until_a_step_has_ended(farm, skips_leases=False)


@pytest.mark.long
async def test_a_backup_is_restored_while_a_worker_keeps_running(tmp_path, server):
    database = Postgres(server)
    with Farm(tmp_path, database.url, lease_s=15).running() as farm:
        async with farm.connected():
            await farm.up("n1", "w1")
            kept, repeated = await rendering(farm, "kept"), await rendering(farm, "repeated")
            await database.back_up(tmp_path / "backup")
            await finishes_without_a_restart(farm, repeated)
            lost = await rendering(farm, "lost")
        await farm.end_nodes(signal.SIGTERM)
        await database.restore(tmp_path / "backup")
        async with serving(farm):
            await farm.has_left(lost)
            await reaches(farm.system.get(steps.farm_render, "lost"), phase="")
            await finishes_without_a_restart(farm, kept)
            await finish(farm, "repeated")
            assert len(farm.starts("repeated")) <= 2


# Steps misbehave


async def test_a_step_that_holds_the_gil_stalls_no_node_and_can_be_cancelled(farm):
    """https://github.com/temporalio/sdk-python/issues/1048"""
    await (job := farm.system.get(steps.farm_hog, "1")).start("hog")
    (start,) = await until(lambda: farm.starts("hog"))
    await finishes_without_a_restart(farm, await rendering(farm, "neighbour"))
    before = await farm.heartbeats()

    async def nodes_go_on():
        now = await farm.heartbeats()
        return now and all(now[member] > beats for member, beats in before.items())

    await until(nodes_go_on)
    await job.cancel()
    with pytest.raises(RunCancelled):
        await job.result()
    assert is_dead(start.pid)
    assert farm.starts("hog") == [start]


@pytest.mark.heavy
async def test_a_step_that_always_segfaults_fails_or_holds_its_run_and_says_how(farm):
    start = await rendering(farm, "bystander")
    with pytest.raises(StepFailed, match="SIGSEGV"):
        await farm.system.get(steps.farm_crash_twice, "1")("limited")
    await (job := farm.system.get(steps.farm_crash, "1")).start("unlimited")
    assert "SIGSEGV" in (await reaches(job, phase="held")).why
    assert (len(farm.starts("limited")), len(farm.starts("unlimited"))) == (2, 3)
    await finishes_without_a_restart(farm, start)


# Workers stop


@pytest.mark.heavy
async def test_after_sigterm_a_worker_finishes_its_step_and_takes_no_other(farm):
    async def offers_nothing():
        return not await farm.workers()

    start = await rendering(farm, "graceful")
    farm.processes["w1"].terminate()
    await until(offers_nothing)
    await (late := farm.system.get(steps.farm_render, "late")).start("late")
    await reaches(late, phase="waiting")
    await finishes_without_a_restart(farm, start)
    assert (await farm.exit_status("w1"), farm.starts("late")) == (0, [])
    await late.cancel()


@pytest.mark.long
async def test_a_step_that_outlasts_the_grace_period_resumes_on_the_next_worker(tmp_path, server):
    with Farm(tmp_path, Postgres(server).url, lease_s=PATIENT_S).running() as farm:
        farm.launch("w1", "--grace-s=0.5")
        async with serving(farm):
            start = await rendering(farm, "slow")
            assert await farm.end("w1") == 0
            assert is_dead(start.pid)
            await farm.up("w2")
            assert await finish(farm, "slow") == "w2"
            assert [each.progress for each in farm.starts("slow")] == [None, "slow is half done"]


@pytest.mark.heavy
async def test_the_step_of_a_killed_worker_resumes_from_its_progress(tmp_path, server):
    database = Postgres(server)

    async def progress_is_stored():
        return "killed is half done" in repr(await database.rows())

    async with own_farm(tmp_path, database.url, lease_s=QUICK_S) as farm:
        await rendering(farm, "killed")
        await farm.up("w2")
        await until(progress_is_stored)
        start = farm.starts("killed")[-1]
        await farm.end(start.worker, signal.SIGKILL)
        await until(lambda: is_dead(start.pid))
        assert (await moves(farm, start)).progress == "killed is half done"
        assert await finish(farm, "killed") != start.worker


async def is_replaced_and_returns(farm, fault):
    """During the fault one of the worker's steps ends, and the other keeps running. Neither attempt may count."""
    stale, running = await rendering(farm, "stale"), await rendering(farm, "running")
    async with fault:
        farm.touch("finish stale on w1")
        await farm.up("w2")
        for start in (stale, running):
            await moves(farm, start)
        assert await finish(farm, "stale") == "w2"
    await farm.has_left(running)
    await finish(farm, "running")
    assert await finish(farm, "stale") == "w2"
    assert await farm.end("w2") == 0
    await rendering(farm, "next")
    assert await finish(farm, "next") == "w1"


@pytest.mark.long
async def test_a_frozen_worker_loses_its_steps_and_stops_them_when_it_wakes(tmp_path, server):
    @asynccontextmanager
    async def frozen():
        await freeze(farm.processes["w1"].pid, farm.url)
        yield
        farm.processes["w1"].send_signal(signal.SIGCONT)

    async with own_farm(tmp_path, Postgres(server).url, lease_s=QUICK_S) as farm:
        await is_replaced_and_returns(farm, frozen())


@asynccontextmanager
async def cut(links, ways):
    for way in ways:
        await links.cut(way)
    yield
    assert links.did["held"]
    for way in ways:
        await links.mend(way)


@pytest.mark.long
async def test_a_worker_that_reaches_only_the_journal_loses_its_steps(tmp_path, server):
    async with (
        (links := Proxies()).opened(tmp_path, ["n1", "n2", "w1"]) as places,
        own_farm(tmp_path, Postgres(server).url, "n2", lease_s=QUICK_S, places=places) as farm,
    ):
        await is_replaced_and_returns(farm, cut(links, [("w1", "n1"), ("n1", "w1"), ("w1", "n2"), ("n2", "w1")]))


@pytest.mark.long
async def test_a_cut_that_is_shorter_than_the_lease_loses_no_step(tmp_path, server):
    """https://github.com/temporalio/sdk-java/issues/1258"""
    async with (
        (links := Proxies()).opened(tmp_path, ["n1", "w1"]) as places,
        own_farm(tmp_path, Postgres(server).url, lease_s=PATIENT_S, places=places) as farm,
    ):

        async def says_why():
            return "w1" in (await farm.system.get(steps.farm_render, "after").status()).why

        during, after = await rendering(farm, "during"), await rendering(farm, "after")
        async with cut(links, [("w1", "n1"), ("n1", "w1")]):
            farm.touch("finish during")
            await farm.has_left(during)
            await until(says_why)
        for start in (during, after):
            await finishes_without_a_restart(farm, start)
