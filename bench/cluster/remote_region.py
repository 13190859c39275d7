"""What does it cost that an entity lives on another node, through everything a call goes through?

Two nodes are processes on one SQLite journal; each owns half of the shards. The callers are in one of them. Durable
commands and queries to the other node's entities, through router, remoting, the owner's region, the entity and back,
are measured against the same to the entities of the callers' own node; one query at a time, against a message that
comes back over a bare WebSocket between the same two processes.
"""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web

import actorkit
from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from bench.cluster.remote_ask import ARGUMENTS, websocket_to
from bench.cluster.remote_echo import echoes
from bench.measure import interleaved, result, scratch
from bench.pools import Counter
from bench.processes import free_port, log_errors_only

ENTITIES = 1_000
IN_FLIGHT = 1_000
COMMANDS_EACH = 10
QUERIES_EACH = 10
ONE_BY_ONE = 500
ROUNDS = 5
TARGET_COMMANDS = 0.6
TARGET_COMMAND_US = 1.5
TARGET_CPU = 1.6
TARGET_QUERIES = 0.25
TARGET_ONE = 2.0
SETTLING_S = 1.0
START_MAX_S = 60.0
SHARDS = 64


def system_of(name: str, journal: str) -> ActorSystem:
    return ActorSystem(journal, name=name, shards=SHARDS, entities=[Counter])


async def _serve(journal: str, bare_port: int) -> None:
    """Runs the other node, and a bare WebSocket beside it, until the process is killed."""
    app = web.Application()
    app.router.add_get("/echoes", echoes)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", bare_port).start()
    async with system_of("other", journal):
        await asyncio.Event().wait()


@contextmanager
def _other_node(*arguments: str) -> Iterator[int]:
    process = subprocess.Popen([sys.executable, "-m", "bench.cluster.remote_region", *arguments])
    try:
        yield process.pid
    finally:
        process.kill()
        process.wait()


async def _owners(system: ActorSystem) -> dict[int, bool]:
    """Which shards are ours, once both nodes have their share of them and nothing moves any more."""
    give_up_s = time.monotonic() + START_MAX_S
    before: dict[int, Any] = {}
    while time.monotonic() < give_up_s:
        await asyncio.sleep(SETTLING_S)
        now = {each.shard: each.owner for each in await system.shards()}
        if now == before and len(now) == SHARDS and len(set(now.values())) == 2 and "" not in now.values():
            return {shard: owner == str(system.node) for shard, owner in now.items()}
        before = now
    raise RuntimeError(f"the nodes have not come to share the shards: {before}")


async def _rate(targets: list[Any], handler: str, each: int, *arguments: Any) -> float:
    """Calls a second; caller n asks target n."""

    async def caller(target: Any) -> None:
        call = getattr(target, handler)
        for _ in range(each):
            await call(*arguments)

    begin_s = time.perf_counter()
    await asyncio.gather(*(caller(targets[number % len(targets)]) for number in range(IN_FLIGHT)))
    return IN_FLIGHT * each / (time.perf_counter() - begin_s)


async def _cpu_us(targets: list[Any], other: int) -> float:
    """The CPU time of both nodes' event loops for one command. ``other`` is the process id of the other node."""

    def used_ns() -> int:
        return time.thread_time_ns() + int(Path(f"/proc/{other}/schedstat").read_text().split()[0])

    begin_ns = used_ns()
    await _rate(targets, "reserve", COMMANDS_EACH, 1)
    return (used_ns() - begin_ns) / 1000 / (IN_FLIGHT * COMMANDS_EACH)


async def _mean_us(target: Any, handler: str, rounds: int, *arguments: Any) -> float:
    call = getattr(target, handler)
    begin_s = time.perf_counter()
    for _ in range(rounds):
        await call(*arguments)
    return (time.perf_counter() - begin_s) / rounds * 1e6


async def _measure(directory: Path, bare_port: int) -> list[dict[str, Any]]:
    journal = f"sqlite:///{directory / 'bench.db'}"
    async with system_of("callers", journal) as system, aiohttp.ClientSession() as session:
        with _other_node(journal, str(bare_port)) as other:
            echoes = await websocket_to(f"http://127.0.0.1:{bare_port}/echoes", session)
            ours = await _owners(system)
            pools: dict[bool, list[Any]] = {True: [], False: []}
            for number in range(8 * ENTITIES):
                of_ours = pools[ours[shard_of(f"Counter/pool-{number}", SHARDS)]]
                if len(of_ours) < ENTITIES:
                    of_ours.append(system.get(Counter, f"pool-{number}"))
            here, there = pools[True], pools[False]

            async def echo() -> float:
                begin_s = time.perf_counter()
                for _ in range(ONE_BY_ONE):
                    await echoes.send_bytes(ARGUMENTS)
                    await echoes.receive()
                return (time.perf_counter() - begin_s) / ONE_BY_ONE * 1e6

            commands = await interleaved(
                lambda: _rate(there, "reserve", COMMANDS_EACH, 1),
                lambda: _rate(here, "reserve", COMMANDS_EACH, 1),
                rounds=ROUNDS,
            )
            cpu = await interleaved(lambda: _cpu_us(there, other), lambda: _cpu_us(here, other), rounds=3 * ROUNDS)
            command = await interleaved(
                lambda: _mean_us(there[0], "reserve", ONE_BY_ONE // 10, 1),
                lambda: _mean_us(here[0], "reserve", ONE_BY_ONE // 10, 1),
                rounds=ROUNDS,
            )
            queries = await interleaved(
                lambda: _rate(there, "free", QUERIES_EACH), lambda: _rate(here, "free", QUERIES_EACH), rounds=ROUNDS
            )
            query = await interleaved(lambda: _mean_us(there[0], "free", ONE_BY_ONE), echo, rounds=ROUNDS)
    return [
        result(
            "durable commands to another node's entities, 1,000 in flight, against our own node's",
            "1/s",
            *commands,
            target=TARGET_COMMANDS,
        ),
        result(
            "CPU time of both event loops for a command to another node's entity, against our own node's",
            "µs",
            *cpu,
            target=TARGET_CPU,
            at_most=True,
        ),
        result(
            "one durable command at a time to another node's entity, against our own node's",
            "µs",
            *command,
            target=TARGET_COMMAND_US,
            at_most=True,
        ),
        result(
            "queries to another node's entities, 1,000 in flight, against our own node's",
            "1/s",
            *queries,
            target=TARGET_QUERIES,
        ),
        result(
            "one query at a time to another node's entity, against a bare WebSocket's round trip",
            "µs",
            *query,
            target=TARGET_ONE,
            at_most=True,
        ),
    ]


def run() -> list[dict[str, Any]]:
    """All five lines."""
    with scratch() as directory:
        return actorkit.run(_measure(directory, free_port()))


if __name__ == "__main__":
    if sys.argv[1:]:
        log_errors_only()
        actorkit.run(_serve(sys.argv[1], int(sys.argv[2])))
    else:
        print(json.dumps(run(), indent=2))
