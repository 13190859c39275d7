"""How long does a request to a run take, and how long does the command line take to resume 10,000 held runs?"""

import asyncio
import logging
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import structlog

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Request, Run, State, applies, command, step, workflow
from actorkit._node.config import SystemSettings
from actorkit.workflow.settings import WorkflowSettings
from bench.measure import interleaved, result, scratch
from tests.support.postgres import running_server

CALLS = 1_500
HELD = 10_000
AT_ONCE = 200
RESUME_BOUND_S = 30
outages: set[str] = set()


class Renamed(Event):
    title: str


class Title(State):
    title: str = ""

    @applies(Renamed)
    def rename(self, event: Renamed) -> None:
        self.title = event.title


class Film(PersistentActor[Title, Renamed]):
    @command
    def rename(self, title: str) -> str:
        self.emit(Renamed(title))
        return title


@dataclass
class Rename(Request[str]):
    title: str


@workflow
async def editing(run: Run) -> None:
    while True:
        async with run.receive(Rename) as request:
            request.reply(request.value.title)


@step(attempts=1, hold=True)
async def collect() -> None:
    if outages:
        raise ConnectionError("The bank is down.")


async def _median_ms(call: Callable[[], Awaitable[object]]) -> float:
    times_ms: list[float] = []
    for _ in range(CALLS):
        begun_s = time.perf_counter()
        await call()
        times_ms.append(1e3 * (time.perf_counter() - begun_s))
    return statistics.median(times_ms)


async def _resume_s(system: ActorSystem, url: str) -> float:
    async def start(first: int) -> None:
        for number in range(first, HELD, AT_ONCE):
            await system.get(collect, str(number)).start()

    async def until_all(phase: str) -> None:
        while (await system.store.count_runs()).get((collect.job.name, phase)) != HELD:
            await asyncio.sleep(0.2)

    outages.add("bank")
    await asyncio.gather(*map(start, range(AT_ONCE)))
    await until_all("held")
    outages.clear()
    begun_s, line = (
        time.perf_counter(),
        ("-m", "_actorkit_main", "runs", "--journal", url, "--held", "resume"),
    )
    process = await asyncio.create_subprocess_exec(sys.executable, *line, stdout=asyncio.subprocess.DEVNULL)
    if await process.wait():
        raise RuntimeError(f"actorkit runs resume exited with status {process.returncode}.")
    await until_all("done")
    return time.perf_counter() - begun_s


async def _requests(system: ActorSystem, question: str) -> dict[str, Any]:
    job, film = system.get(editing, question), system.get(Film, question)
    await job.start()
    asked, commanded = await interleaved(
        lambda: _median_ms(lambda: job.ask(Rename("a"))), lambda: _median_ms(lambda: film.rename("a")), rounds=5
    )
    return result(f"{question}, against a command", "ms", asked, commanded, target=3, at_most=True)


async def _measure(name: str, url: str) -> list[dict[str, Any]]:
    async with ActorSystem(url, settings=SystemSettings(workflows=WorkflowSettings(linger_s=0))) as system:
        waking = await _requests(system, f"a request that wakes its run on {name}")
    async with ActorSystem(url) as system:
        awake = await _requests(system, f"a request to a run in memory on {name}")
        resume_s = await _resume_s(system, url)
    question = f"resuming {HELD:,} held runs on {name}"
    return [awake, waking, result(question, "s", [resume_s], [RESUME_BOUND_S], target=1, at_most=True)]


def run() -> list[dict[str, Any]]:
    # Each held run logs an error.
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with scratch() as directory:
        lines = actorkit.run(_measure("SQLite", f"sqlite:///{directory}/steering.db"))
        with running_server() as server:
            return lines + actorkit.run(_measure("PostgreSQL", f"{server.url}&schema={server.new_schema()}"))
