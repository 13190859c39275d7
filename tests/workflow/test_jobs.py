"""Background jobs: steps that are passed to ``get``."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from threading import Barrier
from types import ModuleType
from zoneinfo import ZoneInfo

import asyncpg
import pytest

from actorkit import (
    ActorSystem,
    Client,
    Cron,
    Debounce,
    Event,
    PersistentActor,
    Rejected,
    Run,
    RunCancelled,
    State,
    StepFailed,
    Worker,
    Workers,
    applies,
    command,
    dependency,
    inject,
    step,
    workflow,
    workflow_named,
)
from actorkit._base import program as declared
from actorkit.errors import DeclarationError, EventMismatch
from actorkit.journal.memory import MemoryJournal
from actorkit.testing import faked, killed_everywhere, replayed_everywhere, to
from actorkit.workers.declaration import POOLS
from actorkit.workflow.background_jobs import JOB_STEPS
from actorkit.workflow.storage.entity import RunEntity
from tests.support.entity_classes import module_of
from tests.support.waiting import until

HOUR = timedelta(hours=1)
pool = Workers("bj-pool")
calls = []


@pytest.fixture(autouse=True)
def no_calls():
    calls.clear()


@dependency
async def bj_mark():
    yield "!"


@step(attempts=2)
async def bj_shout(run: str, times: int = 1, *, key: str = "", mark: str = inject(bj_mark)) -> str:
    calls.append(run)
    if run == "rejected":
        raise Rejected("not this one")
    if run == "broken":
        raise OSError("no disk")
    return key + run * times + mark


@step(on=pool)
async def bj_pooled(name: str) -> None:
    calls.append(name)
    await asyncio.sleep(10)


@step
def bj_sum(numbers: list[int]) -> int:
    return sum(numbers)


@step
async def bj_tick(tick: datetime, name: str) -> None:
    calls.append((tick.minute, name))


@step
async def bj_posted(name: str) -> None:
    calls.append(name)


@step(name="bj_twin")
async def first_twin() -> int:
    return 1


@step(name="bj_twin")
async def second_twin() -> int:
    return 2


class Asked(Event):
    pass


class Asks(State):
    @applies(Asked)
    def asked(self, event: Asked) -> None:
        pass


class JobStarter(PersistentActor[Asks, Asked]):
    @command
    def ask(self) -> None:
        self.send(self.get(bj_shout.options(key="ann"), "sent").start("sent"))


@workflow
async def bj_parent(run: Run) -> str:
    return await run.get(bj_shout, "child")("child", await first_twin() + await second_twin())


@workflow
async def bj_saga(run: Run) -> None:
    shout = bj_shout.options(key="ann")
    await run.do(shout("a"), undo=shout("undo a"))
    await run.do(shout("b"), undo=shout)
    await run.wait(str)


async def test_a_job_runs_once_for_each_id_whatever_its_options(actor_system):
    system = await actor_system()
    for each in (bj_shout.options(key="ann", priority=3), bj_shout, bj_shout.delayed(HOUR)):
        assert await system.get(each, "j")("a", 2, key=">") == ">aa!"
    with pytest.raises(Rejected, match="other arguments"):
        await system.get(bj_shout, "j").start("b")
    assert calls == ["a"]
    (listed,) = [run async for run in system.runs(bj_shout.job)]
    assert (listed.workflow, listed.id, listed.phase) == ("job.bj_shout", "j", "done")
    assert await system.get(workflow_named(listed.workflow), "j").result() == ">aa!"


async def test_a_job_fails_like_its_step_and_can_be_replaced(actor_system):
    system = await actor_system()
    with pytest.raises(Rejected, match="not this one"):
        await system.get(bj_shout, "r")("rejected")
    job = system.get(bj_shout, "b")
    with pytest.raises(StepFailed):
        await job("broken")
    assert calls == ["rejected", "broken", "broken"]
    assert (await job.status()).phase == "refused"
    await job.replace("fixed")
    assert await job.result() == "fixed!"


async def test_entities_workflows_schedules_and_debounces_start_jobs(actor_system):
    system = await actor_system(schedules={"hourly": Cron("7 * * * *").runs(bj_tick.job, "cron")})
    await system.get(JobStarter, "s").ask()
    assert await system.get(bj_parent, "p")() == "childchildchild!"
    for name in ("early", "late"):
        await Debounce(bj_shout.job, quiet=HOUR / 2)(system, "key", name)
    await asyncio.sleep(3600)
    assert set(calls) == {"sent", "child", "late", (7, "cron")}


async def test_the_key_and_the_priority_reach_the_pool(actor_system):
    system = await actor_system()
    async with Worker(system, {pool.name: 1}):
        for name in ("x1", "a1", "a2", "a3", "b1", "u1"):
            await system.get(bj_pooled.options(key=name[0], priority=int(name == "u1")), name).start(name)
            await asyncio.sleep(1)
        await system.get(bj_pooled, "a3").result()
    assert calls == ["x1", "u1", "a1", "b1", "a2", "a3"]


async def test_a_delay_survives_a_restart_and_can_be_cancelled(actor_system):
    system = await actor_system()
    for name in ("kept", "cancelled"):
        await system.get(bj_shout.options(key="ann").delayed(HOUR), name).start(name)
    await system.get(bj_shout.delayed(-HOUR), "overdue")("overdue")
    await asyncio.sleep(1800)
    await system.stop()
    system = await actor_system(journal=system.store)
    await system.get(bj_shout, "cancelled").cancel()
    await asyncio.sleep(1790)
    assert calls == ["overdue"]
    await asyncio.sleep(20)
    assert calls == ["overdue", "kept"]


def now(system):
    return datetime.fromtimestamp(system.runner.services.clock.wall_us() / 1e6, UTC)


async def assert_runs_at(system, when, name):
    await asyncio.sleep(when.timestamp() - now(system).timestamp() - 1)
    assert name not in calls
    await asyncio.sleep(2)
    assert calls.count(name) == 1


async def test_a_job_starts_at_its_date_across_a_restart(actor_system):
    system = await actor_system()
    when = (now(system) + 2 * HOUR).astimezone(ZoneInfo("Asia/Kolkata"))
    job = system.get(bj_shout.options(key="ann").delayed(when), "j")
    for _ in range(2):
        await job.replace.options(idempotency_key="k")("dated")
        await asyncio.sleep(600)
    await system.get(bj_shout.delayed(when + HOUR), "j").start("dated")
    await system.stop()
    await assert_runs_at(await actor_system(journal=system.store), when, "dated")


@pytest.mark.parametrize("year", [1, 1970, 2001])
async def test_a_job_whose_date_has_passed_starts_at_once(actor_system, year):
    job = (await actor_system()).get(bj_shout.delayed(datetime(year, 1, 1, tzinfo=UTC)), "j")
    assert await asyncio.wait_for(job("late"), 1) == "late!"


@pytest.mark.parametrize(("fold", "utc"), [(0, "00:30"), (1, "01:30")])
async def test_the_fold_chooses_between_the_two_times_of_a_repeated_hour(actor_system, fold, utc):
    when = datetime(2075, 10, 27, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin"))
    job = (await actor_system()).get(bj_shout.delayed(when), "j")
    await job.start("twice")
    await asyncio.sleep(1)
    assert (await job.status()).waiting_for == (f"timer at 2075-10-27T{utc}:00Z",)


async def test_replace_moves_a_date_and_a_fork_keeps_it(actor_system):
    system = await actor_system()
    when = now(system) + HOUR
    await system.get(bj_shout.delayed(datetime.max.replace(tzinfo=UTC)), "j").start("never")
    await asyncio.sleep(60)
    job = system.get(bj_shout.delayed(when), "j")
    await job.replace("moved")
    await asyncio.sleep(600)
    await job.terminate()
    await job.fork("fork")
    await assert_runs_at(system, when, "moved")
    assert calls == ["moved"]


@step
async def bj_stamp(job_start_us: int) -> int:
    return job_start_us


async def test_a_date_reserves_no_name_of_a_parameter(actor_system):
    system = await actor_system()
    assert await system.get(bj_stamp.delayed(now(system) + HOUR), "j")(7) == 7


@workflow
async def bj_dating(run: Run) -> None:
    when = run.now + HOUR
    await asyncio.sleep(600)
    await run.get(bj_shout.delayed(when), "child").start("of a run")
    await asyncio.sleep(600)


async def test_a_late_start_by_a_workflow_does_not_move_the_date(actor_system):
    system = await actor_system()
    when = now(system) + HOUR
    await system.get(bj_dating, "r").start()
    for _ in range(2):
        await asyncio.sleep(10)
        await system.stop()
        await asyncio.sleep(900)
        system = await actor_system(journal=system.store)
    await assert_runs_at(system, when, "of a run")
    assert (await system.get(bj_dating, "r").status()).phase == "done"


async def test_a_step_with_options_compensates_under_its_name(actor_system):
    system = await actor_system()
    cancelled, terminated = system.get(bj_saga, "c"), system.get(bj_saga, "t")
    for run in (cancelled, terminated):
        await run.start()
    await asyncio.sleep(5)
    assert await terminated.terminate() == ["bj_shout for bj_shout#2", "bj_shout for bj_shout#1"]
    await cancelled.cancel()
    with pytest.raises(RunCancelled):
        await cancelled.result()
    assert calls[4:] == ["b!", "undo a"]


async def test_a_job_that_is_first_used_with_a_fake_keeps_the_real_signature(actor_system):
    @step
    async def bj_faked(number: int) -> int:
        return number

    async def fake(other):
        return -other

    system = await actor_system()
    with faked(bj_faked, by=fake):
        assert await system.get(bj_faked, "fake")(number=1) == -1
    assert await system.get(bj_faked, "real")(number=1) == 1


def test_mistakes_are_named():
    async def bj_reserved(job_key: str) -> None: ...

    with pytest.raises(DeclarationError, match=r"first_twin and .*second_twin.*name="):
        to(first_twin, "j")
    with pytest.raises(LookupError, match="second_twin"):
        workflow_named("job.bj_twin")
    with pytest.raises(DeclarationError, match="job_key"):
        to(step(bj_reserved), "j")
    with pytest.raises(DeclarationError, match="keep=3"):
        step(keep=3)(bj_reserved)
    with pytest.raises(TypeError, match=r"bj_sum.*numbers"):
        to(bj_sum, "j").start("text")
    with pytest.raises(TypeError, match="timedelta"):
        bj_sum.delayed(30)
    with pytest.raises(ValueError, match="ten years"):
        bj_sum.delayed(timedelta.max)
    with pytest.raises(ValueError, match=r"bj_sum.*time zone"):
        bj_sum.delayed(datetime.fromisoformat("2030-01-01T09:00"))


def test_the_threads_of_a_client_use_a_job_for_the_first_time_at_once():
    @step
    def bj_threaded(number: int) -> int:
        return -number

    def call(number):
        barrier.wait()
        return client(client.get(bj_threaded, str(number))(number))

    barrier = Barrier(4)
    with Client(lambda: ActorSystem(shards=4)) as client, ThreadPoolExecutor(4) as threads:
        assert list(threads.map(call, range(4))) == [0, -1, -2, -3]


def test_the_testing_kit_kills_a_job_everywhere():
    async def check(system):
        assert await system.get(bj_sum, "j").result() == 3

    killed_everywhere(to(bj_sum, "j").start([1, 2]), check=check)


@pytest.mark.long
def test_other_processes_replay_a_job():
    replayed_everywhere(to(bj_sum.delayed(HOUR), "j").start([1, 2]))


@pytest.mark.slow
async def test_sql_starts_a_job_that_the_program_has_never_used(postgres):
    schema = postgres.new_schema()
    url = f"{postgres.url}&schema={schema}"
    rows = [
        ("good", '{"name": "a", "job_key": "ann", "job_priority": 1, "job_delay_s": {"start_us": 1}}'),
        ("priority", '{"name": "b", "job_priority": 1000001}'),
        ("delay", '{"name": "c", "job_delay_s": 1e300}'),
    ]

    async def all_are_handled():
        return calls and len(await system.store.read_rejected(after=0, limit=9)) == 2

    async with ActorSystem(url, shards=4) as system:
        insert = f"INSERT INTO {schema}.inbox(type, id, command, arguments) VALUES ('job.bj_posted', $1, 'start', $2)"
        async with asyncpg.create_pool(postgres.url, min_size=1) as database:
            await database.executemany(insert, rows)
        await until(all_are_handled)
    assert calls == ["a"]


# -------------------------------------------------------------------------------------------------------------- deploys

PROGRAM = """
import asyncio
from datetime import timedelta
from actorkit import Run, Workers, step, workflow

@step({options})
async def {function}(name: str{parameters}) -> str:
    await asyncio.sleep(600)
    calls.append(name)
    return name

@workflow
async def bj_caller(run: Run) -> str:
    direct = await {function}("direct")
    await run.get({function}.options(key="ann"), "child").start("child")
    return direct + await run.wait(str)
"""


@pytest.fixture
def deploy(actor_system, monkeypatch):
    """Return a function that replaces the running node with one that has freshly imported a program."""
    journal, running, retired = MemoryJournal(), [], []
    visible = declared.entity_classes
    monkeypatch.setattr(declared, "entity_classes", lambda base: [cls for cls in visible(base) if cls not in retired])

    def forget():
        JOB_STEPS.pop("job.bj_deployed", None)
        POOLS.pop("bj-deployed", None)

    async def deploy(options="", function="bj_deployed", parameters="", *, program=PROGRAM):
        while running:
            await running.pop().stop()
        forget()
        retired.extend(each for each in declared.entity_classes(RunEntity) if module_of(each) == "bj_release")
        module = ModuleType("bj_release")
        module.calls = calls
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(program.format(options=options, function=function, parameters=parameters), vars(module))
        running.append(await actor_system(journal=journal))
        return running[0]

    yield deploy
    monkeypatch.undo()
    forget()


def deployed(system, name, id):
    return system.get(workflow_named(name), id)


ON_POOL = {"options": 'on=Workers("bj-deployed")'}
CHANGES = {
    "a new parameter": ({}, {"parameters": ", size: int = 3"}),
    "a rollback of a new parameter": ({"parameters": ", size: int = 3"}, {}),
    "a renamed function": ({}, {"options": 'name="bj_deployed"', "function": "renamed"}),
    "a pool": ({}, ON_POOL),
    "no pool any more": (ON_POOL, {}),
}


@pytest.mark.thorough
@pytest.mark.parametrize("change", CHANGES)
async def test_open_jobs_survive_a_deploy(deploy, change):
    before, after = CHANGES[change]
    system = await deploy(**before)
    await deployed(system, "job.bj_deployed", "j").start("open", job_key="ann")
    system = await deploy(**after)
    await asyncio.sleep(700)
    assert calls == ["open"]
    assert await deployed(system, "job.bj_deployed", "j")("open") == "open"


async def test_a_rollback_holds_a_job_that_uses_the_new_parameter(deploy):
    await deployed(await deploy(parameters=", size: int = 3"), "job.bj_deployed", "j").start("open", 4)
    job = deployed(await deploy(), "job.bj_deployed", "j")
    await asyncio.sleep(700)
    status = await job.status()
    assert (status.phase, "size" in status.why) == ("held", True)
    assert await deployed(await deploy(parameters=", size: int = 3"), "job.bj_deployed", "j").result() == "open"


@pytest.mark.parametrize("change", ["a new parameter", "a renamed function"])
async def test_a_run_that_has_awaited_a_step_and_started_its_job_survives_a_deploy(deploy, change):
    await deployed(await deploy(), "bj_caller", "c").start()
    await asyncio.sleep(700)
    caller = deployed(await deploy(**CHANGES[change][1]), "bj_caller", "c")
    await caller.signal("!")
    await asyncio.sleep(1)
    assert (await caller.status()).why == ""
    assert await caller.result() == "direct!"


async def test_a_restarted_node_removes_old_jobs_and_then_needs_their_step_no_more(deploy):
    await deployed(await deploy("keep=timedelta(hours=1)"), "job.bj_deployed", "j")("a")
    with pytest.raises(EventMismatch, match=r"@step\(name='bj_deployed'\)"):
        await deploy(program="")
    system = await deploy("keep=timedelta(hours=1)")
    await asyncio.sleep(3 * 3600)
    assert not await system.store.streams("job.bj_deployed", after="", limit=1)
    await deploy(program="")


async def test_a_release_that_only_adds_a_job_can_be_rolled_back(deploy):
    await deploy(program="")
    system = await deploy(program=PROGRAM.partition("@workflow")[0])
    assert [each for each in declared.entity_classes(RunEntity) if module_of(each) == "bj_release"] == []
    await deployed(system, "job.bj_deployed", "j")("a")
    await deploy(program="")
