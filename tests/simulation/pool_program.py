"""The workflows of the pool simulation. Their steps record each attempt in ``seen``, which no crash erases."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from actorkit import HoldRun, Limit, Rule, Run, StepFailed, Workers, last_progress, progress, publish, step, workflow
from actorkit.testing.simulation.process import Process

POOL, TOTAL, EACH_KEY, ATTEMPTS = "simulated-pool", 5, 3, 3
CLEANUP_S = 0.3
pool = Workers(POOL, total=Rule(at_once=TOTAL), each_key=Rule(at_once=EACH_KEY))
limit = Limit("simulated-pool-limit", total=Rule(at_once=1))


@dataclass
class Start:
    """One attempt, or one compensation."""

    name: str
    failures: int
    process: Process
    at_s: float
    beside: list[Start]
    """The attempts that were running when this one started."""
    has_ended: bool = False

    @property
    def is_running(self) -> bool:
        return self.process.alive and not self.has_ended


class Seen:
    def __init__(self) -> None:
        self.starts: list[Start] = []
        self.fixed: set[str] = set()
        self.machines = {}
        self.undos = []
        """A crashed node never closes its compensations, and Python would warn of them in a later test."""

    def start(self, name: str) -> Start:
        loop, beside = asyncio.get_running_loop(), [each for each in self.starts if each.is_running]
        self.starts.append(Start(name, last_progress(0), loop.current, loop.now_s, beside))
        return self.starts[-1]

    def of(self, name: str) -> list[Start]:
        return [each for each in self.starts if each.name == name]


seen = Seen()


async def _work(name: str, seconds: float, failures: int, parts: int) -> str:
    start = seen.start(name)
    try:
        for n in range(parts):
            publish([start.failures, n])
            await asyncio.sleep(seconds / parts)
        await asyncio.sleep(0 if parts else seconds)
        if start.failures < failures:
            progress(start.failures + 1)
            raise OSError("injected")
    except asyncio.CancelledError:
        await asyncio.sleep(CLEANUP_S)
        raise
    finally:
        start.has_ended = True
    return name


@step(on=pool)
async def sp_work(name: str, seconds: float, failures: int = 0, parts: int = 0) -> str:
    return await _work(name, seconds, failures, parts)


@step(on=pool, attempts=ATTEMPTS)
async def sp_hopeless(name: str, seconds: float) -> str:
    return await _work(name, seconds, 1_000, 0)


@step(on=pool)
async def sp_undo(name: str) -> None:
    seen.start(f"{name} undo").has_ended = True


@step(on=pool)
async def sp_check(name: str) -> None:
    if name not in seen.fixed:
        raise HoldRun("injected")


@step(on=pool)
async def sp_kill(name: str) -> None:
    loop, process = asyncio.get_running_loop(), seen.start(name).process
    loop.call_in(loop.world, 0.2, seen.machines[process.name]._ended, process, "killed by its step")
    await asyncio.sleep(1)


def _undo(name: str):
    seen.undos.append(sp_undo(name))
    return seen.undos[-1]


def key_of(name: str) -> str:
    return "fan" if name.startswith("fan") else ""


@workflow
async def sp_run(run: Run, kind: str, seconds: float) -> str:
    """Return the run's id, by way of a step's result where there is one."""
    id = run.id
    match kind:
        case "parts":
            return await sp_work(id, seconds, 1, 4)
        case "fan":
            names = [f"{id}.{n}" for n in range(5)]
            assert await asyncio.gather(*(sp_work.options(key="fan")(name, seconds / 2) for name in names)) == names
        case "hopeless":
            with suppress(StepFailed):
                await sp_hopeless(id, seconds / 2)
        case "cancel" | "terminate" | "replace":
            await run.do(sp_work(f"{id}.0", seconds / 4), undo=_undo(f"{id}.0"))
            await run.do(sp_work(f"{id}.1", 1_000), undo=_undo(f"{id}.1"))
        case "timeout":
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * seconds):
                    await run.do(sp_work(id, 1_000), undo=_undo(id))
        case "again":
            await sp_work(f"{id}.0", seconds)
            run.again(sp_run, "plain", seconds)
        case "limit":
            async with limit(run):
                return await sp_work.options(priority=1)(id, seconds)
        case "hold" | "rewind":
            sibling = asyncio.ensure_future(sp_work(id, seconds, 1))
            await sp_undo(f"{id}.rewound")
            await asyncio.sleep(1.5 * seconds)
            await sp_check(id)
            return await sibling
        case "kill":
            await sp_kill(id)
        case _:
            return await sp_work(id, seconds)
    return id
