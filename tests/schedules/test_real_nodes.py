"""Schedules and limits on SQLite and PostgreSQL: the command line and kill -9."""

import asyncio
import json
import sys
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise

import pytest
from click.testing import CliRunner

from actorkit import ActorSystem, Cron, Limit, Rule, Run, Schedule, workflow
from actorkit.cli.main import main
from actorkit.limits.listing import read_limit
from actorkit.schedules.listing import read_schedule
from tests.cli.processes import ACTORKIT, PROJECT, started
from tests.schedules.shared_workflow import sched_shared
from tests.support.dates import distant_yearly_cron
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(240)]

one = Limit("sched-one", total=Rule(at_once=1), each_key=Rule(per_second=100, burst=5))
YEARLY = Cron(distant_yearly_cron(), "Europe/Berlin")


@workflow
async def sched_limited(run: Run, tick: datetime, key: str = "") -> None:
    async with one(run, key=key):
        if key == "broken":
            raise KeyError("\x1b[31m")
        await run.wait(bool)


EVERY_SECOND = {"second": Cron("* * * * * *", overlap="allow", catch_up=1000).runs(sched_limited)}


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


async def cli(url, command, *arguments, status=0):
    environment = {"ACTORKIT_JOURNAL": url, "COLUMNS": "200"}
    done = await asyncio.to_thread(CliRunner().invoke, main, [command, *arguments], env=environment)
    assert done.exit_code == status, done.output
    # The node in this process logs to stderr meanwhile.
    return done.stderr if status else done.stdout


async def limit_has(system, holding, waiting):
    status = await read_limit(system.store, one.name)
    return status is not None and (status.holding, status.waiting) == (holding, waiting)


@pytest.mark.heavy_cases("postgresql")
async def test_an_operator_manages_schedules_and_sees_a_held_run_in_both_listings(url):
    async with ActorSystem(url, shards=4, schedules={"yearly": YEARLY.runs(sched_limited, "broken")}) as system:
        await system.get(Schedule, "[b]old\x1b").set(YEARLY.runs(sched_shared))
        await until(system.get(Schedule, "declared:yearly").status)
        assert "nightly" in await cli(url, "schedules", "pause", "yearly", "nightly", status=1)
        assert "declared in code" in await cli(url, "schedules", "remove", "yearly", status=1)
        await cli(url, "schedules", "pause", "yearly", "[b]old\x1b")
        await cli(url, "schedules", "resume", "[b]old\x1b")
        run = (await cli(url, "schedules", "trigger", "declared:yearly")).split()[-1]

        async def is_held():
            return (await read_schedule(system.store, "declared:yearly")).last_run_phase == "held"

        await until(is_held)
        await system.get(sched_limited, "next").start(datetime.now(UTC), "acme")
        await until(lambda: limit_has(system, 1, 1))

    listed = json.loads(await cli(url, "schedules", "--json"))
    assert [(each["id"], each["paused"]) for each in listed] == [("[b]old\x1b", False), ("declared:yearly", True)]
    assert len(json.loads(await cli(url, "schedules", "--workflow", "sched_shared", "--json"))) == 1
    (limit,) = json.loads(await cli(url, "limits", "--json"))
    assert [each["run"] for each in limit["holders"] + limit["waiters"]] == [run, "sched_limited/next"]
    assert json.loads(await cli(url, "limits", one.name, "--key", "acme", "--json"))["holding"] == 0
    assert "gpu" in await cli(url, "limits", "gpu", status=1)
    for command in (["schedules"], ["limits"], ["limits", one.name]):
        output = await cli(url, *command)
        assert f"{run} is held" in output
        assert "\x1b" not in output
    assert "sched_limited/next" in output


async def tick_times(store):
    ids = [
        stream.rpartition("@")[2]
        for stream in await store.streams("sched_limited", after="", limit=1000)
        if "@" in stream
    ]
    return [datetime.fromisoformat(id) for id in ids]


async def has_ticks_after(store, time):
    return [each for each in await tick_times(store) if each > time]


@pytest.mark.long_cases("sqlite")
@pytest.mark.verifies("P19")
@pytest.mark.slow
async def test_ticks_and_permits_survive_kill_9(url, tmp_path):
    node = [*ACTORKIT, "node", __name__, "--journal", url, "--shards", "4", "--log-level", "error"]
    async with ActorSystem(url, shards=4, owns=False) as client:
        for _ in range(2):
            with started([*node, "--schedules", f"{__name__}:EVERY_SECOND"], tmp_path) as process:
                await until(partial(has_ticks_after, client.store, datetime.now(UTC)))
                process.kill()
    async with ActorSystem(url) as system:
        await until(partial(has_ticks_after, system.store, datetime.now(UTC)))
        await system.get(Schedule, "declared:second").pause()
        count = (await system.get(Schedule, "declared:second").status()).started
        for left in reversed(range(count)):
            await until(partial(limit_has, system, 1, left))
            (holder,) = (await read_limit(system.store, one.name)).holders
            await system.get(sched_limited, holder.run.partition("/")[2]).signal(True)
        await until(lambda: limit_has(system, 0, 0))
        ticks = await tick_times(system.store)
        assert (len(ticks), {b - a for a, b in pairwise(ticks)}) == (count, {timedelta(seconds=1)})


PLAIN_PROGRAM = """
import asyncio, sys
from actorkit import ActorSystem
from tests.schedules.shared_workflow import sched_shared

async def main():
    async with ActorSystem(sys.argv[1], shards=2) as system:
        await system.served()
        print([name for name in ("actorkit.schedules", "actorkit.limits", "cronsim") if name in sys.modules])
        print(len((await system.store.read_schemas()).releases), flush=True)
        await asyncio.to_thread(sys.stdin.readline)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.heavy
async def test_a_program_without_schedules_loads_them_only_to_serve_those_of_others(tmp_path):
    url, pipe = f"sqlite:///{tmp_path}/journal.db", asyncio.subprocess.PIPE
    start = partial(asyncio.create_subprocess_exec, sys.executable, "-c", PLAIN_PROGRAM, url, stdin=pipe, stdout=pipe)
    node = await start(cwd=PROJECT)
    try:
        assert await node.stdout.readline() == b"[]\n"
        async with ActorSystem(url, owns=False) as client:
            await client.get(Schedule, "s").set.options(deadline_s=60)(Cron("* * * * * *").runs(sched_shared))
            await until(partial(client.store.streams, "sched_shared", after="", limit=1))
            programs = len((await client.store.read_schemas()).releases)
    finally:
        await node.communicate(b"\n")
    output, _ = await (await start(cwd=PROJECT)).communicate(b"\n")
    assert b"actorkit.schedules" in output
    assert int(output.split()[-1]) == programs
