"""The cost of writes beside 1,000 subscribers that they do not concern, and the longest turn in a burst to 500 streams.

All times are CPU time of the event loop's thread. The streams' clients run in another process.
"""

import asyncio
import json
import multiprocessing
import socket
import time
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import uvicorn
from aiohttp import web

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, ShardedActor, State, applies, by, command, published, query
from actorkit.http import Allow, Api
from bench.measure import interleaved, result, scratch

SUBSCRIBERS = 1_000
WRITES = 2_000
STEADY_WRITES = 200
STEADY_PAUSE_S = 0.005
STREAMS = 500
VALUES = 600
ROUNDS = 3

_numbers = count()


class Placed(Event):
    owner: str


@dataclass(frozen=True)
class Row:
    owner: str


class Owner(State):
    owner: str = ""

    @applies(Placed)
    def placed(self, event: Placed) -> None:
        self.owner = event.owner


class Order(PersistentActor[Owner, Placed]):
    @command
    def place(self, owner: str) -> None:
        self.emit(Placed(owner))

    @published(indexes=[by("owner")])
    def rows(self) -> Row:
        return Row(self.state.owner)


class Board(ShardedActor):
    def started(self) -> None:
        self.joins = 0

    @query
    def results(self) -> str:
        self.joins += 1
        return "welcome"

    @query
    def joined(self) -> int:
        return self.joins

    @command
    def announce(self) -> None:
        for number in range(VALUES):
            self.results.publish(f"runner {number} has finished")


def _by_field(user: str) -> dict[str, Any]:
    return {"owner": user}


def _by_predicate(user: str) -> dict[str, Any]:
    def is_own(row: Row) -> bool:
        return row.owner == user

    return {"where": is_own}


async def _write_us(system: ActorSystem, conditions: Callable[[str], dict[str, Any]] | None, is_burst: bool) -> float:
    async def place() -> None:
        await system.get(Order, str(next(_numbers))).place.options(deadline_s=60)("wholesale")

    subscriptions = []
    if conditions is not None:
        view = system.view(Order.rows)
        subscriptions = [view.select(**conditions(f"user-{number}")).changes() for number in range(SUBSCRIBERS)]
    readers = [asyncio.ensure_future(each.batch(1)) for each in subscriptions]
    await asyncio.sleep(0.5)
    start = max((each.position or 0 for each in subscriptions), default=0)
    begun_s = time.thread_time()
    if is_burst:
        writes = WRITES
        await asyncio.gather(*(place() for _ in range(writes)))
    else:
        writes = STEADY_WRITES
        for _ in range(writes):
            await place()
            await asyncio.sleep(STEADY_PAUSE_S)
    while any((each.position or 0) < start + writes for each in subscriptions):
        await asyncio.sleep(0.05)
    await asyncio.sleep(1)
    spent_s = time.thread_time() - begun_s
    for each in subscriptions:
        each.close()
    await asyncio.gather(*readers)
    return spent_s / writes * 1e6


@asynccontextmanager
async def _aiohttp(api: Api, listener: socket.socket) -> AsyncGenerator[None]:
    runner = web.AppRunner(api.aiohttp())
    await runner.setup()
    await web.SockSite(runner, listener).start()
    yield
    await runner.cleanup()


@asynccontextmanager
async def _uvicorn(api: Api, listener: socket.socket) -> AsyncGenerator[None]:
    server = uvicorn.Server(uvicorn.Config(api, log_config=None, ws="none", lifespan="off"))
    serving = asyncio.create_task(server.serve([listener]))
    yield
    server.should_exit = True
    await serving


def _browse(port: int, board: str) -> None:
    async def read() -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 20)
        writer.write(f"GET /board/{board}/results HTTP/1.1\r\nHost: race\r\n\r\n".encode())
        await reader.readuntil(b"runner %d " % (VALUES - 1))
        writer.close()

    async def read_all() -> None:
        await asyncio.gather(*(read() for _ in range(STREAMS)))

    asyncio.run(read_all())


async def _longest_turn_ms(system: ActorSystem, serve: Callable[..., AbstractAsyncContextManager[None]]) -> float:
    id = str(next(_numbers))
    board = system.get(Board, id)
    api = Api(system, events={Board: [Board.results]}, authorize=lambda call: Allow())
    with (
        socket.create_server(("127.0.0.1", 0), backlog=STREAMS) as listener,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as browsers,
    ):
        async with serve(api, listener):
            browsing = asyncio.wrap_future(browsers.submit(_browse, listener.getsockname()[1], id))
            while await board.joined() < STREAMS and not browsing.done():
                await asyncio.sleep(0.1)
            done = asyncio.gather(board.announce(), browsing)
            longest_s = 0.0
            while not done.done():
                before_s = time.thread_time()
                await asyncio.sleep(0)
                longest_s = max(longest_s, time.thread_time() - before_s)
            done.result()
    return longest_s * 1e3


async def _measure() -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    for kind, conditions in {"a condition": _by_field, "where=": _by_predicate}.items():
        for pace, is_burst in {f"{WRITES:,} writes at once": True, "single writes": False}.items():
            with scratch() as directory:
                async with ActorSystem(f"sqlite:///{directory / 'journal.db'}") as system:
                    await system.view(Order.rows).caught_up(deadline_s=60)
                    beside = partial(_write_us, system, conditions, is_burst)
                    costs = await interleaved(beside, partial(_write_us, system, None, is_burst), rounds=ROUNDS)
            question = f"{pace} beside {SUBSCRIBERS:,} subscribers with {kind}, against none"
            lines.append(result(question, "µs per write", *costs, target=3.0, at_most=True))
    async with ActorSystem() as system:
        for name, serve in {"aiohttp": _aiohttp, "uvicorn": _uvicorn}.items():
            turns = [await _longest_turn_ms(system, serve) for _ in range(ROUNDS)]
            question = f"longest turn in a burst of {VALUES} values to {STREAMS} streams on {name}, against the target"
            lines.append(result(question, "ms", turns, [100.0] * ROUNDS, target=1.0, at_most=True))
    return lines


def run() -> list[dict[str, Any]]:
    return actorkit.run(_measure())


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
