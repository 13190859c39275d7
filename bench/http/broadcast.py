"""The servers' CPU time for each value that reaches one of 1,000 WebSockets.

The sockets are on one node, and follow an actor on another; both nodes count. The baseline is one aiohttp process that
encodes each value once and sends it to its sockets in a loop, without protection from a slow reader.
"""

import asyncio
import itertools
import sys
import time
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Any

import aiohttp
import msgspec
from aiohttp import web

import actorkit
from actorkit import ActorSystem, ShardedActor, Update, command, query
from bench.measure import interleaved, result, scratch
from bench.processes import Process, do_as_told, free_port, log_errors_only

SOCKETS = 1000
VALUES = 30
INTERVAL_S = 0.1
SIZES_BYTES = (100, 2000)
ROUNDS = 5


class Change(msgspec.Struct, frozen=True):
    number: int
    text: str


class Topic(ShardedActor):
    @query
    def changes(self) -> Change:
        return Change(-1, "")

    @command
    def post(self, change: Change) -> None:
        self.changes.publish(change)


class Server:
    """A node, or without ``join`` the baseline."""

    def __init__(self) -> None:
        self._system: ActorSystem | None = None
        self._id = ""
        self._sockets: list[web.WebSocketResponse] = []

    async def join(self, url: str) -> None:
        self._system = ActorSystem(url, shards=16, operations="")
        await self._system.start()
        await self._system.served()

    async def own_id(self) -> str:
        system = self._system
        self._id = next(str(n) for n in itertools.count() if system.owner_of(Topic, str(n)) == system.node)
        return self._id

    async def listen(self, id: str) -> int:
        self._id = id
        app = web.Application()
        app.router.add_get("/", self._connect)
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        port = free_port()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        return port

    async def _connect(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(compress=False)
        await socket.prepare(request)
        if self._system is None:
            self._sockets.append(socket)
            await socket.send_str("first")
            await socket.receive()
            return socket
        async with aclosing(self._system.get(Topic, self._id).changes.follow()) as updates:
            async for update in updates:
                await socket.send_str(msgspec.json.encode(update).decode())
        return socket

    async def post(self, size_bytes: int) -> None:
        for number in range(VALUES):
            change = Change(number, "x" * size_bytes)
            if self._system is None:
                text = msgspec.json.encode(Update(change, is_first=False)).decode()
                for socket in self._sockets:
                    await socket.send_str(text)
            else:
                await self._system.get(Topic, self._id).post(change)
            await asyncio.sleep(INTERVAL_S)

    async def cpu_s(self) -> float:
        return time.process_time()


async def cpu_us(servers: list[Process], sockets: list[aiohttp.ClientWebSocketResponse], size_bytes: int) -> float:
    """Let the first server post, and return the CPU time of all servers for each delivery."""

    async def read(socket: aiohttp.ClientWebSocketResponse) -> None:
        for _ in range(VALUES):
            assert len(await socket.receive_str()) > size_bytes

    before = await asyncio.gather(*(each.tell("cpu_s") for each in servers))
    await asyncio.gather(servers[0].tell("post", size_bytes=size_bytes), *map(read, sockets))
    after = await asyncio.gather(*(each.tell("cpu_s") for each in servers))
    return (sum(after) - sum(before)) * 1e6 / SOCKETS / VALUES


async def measure() -> list[dict[str, Any]]:
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(scratch())
        http = await stack.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)))

        async def start() -> Process:
            server = await Process.start("bench.http.broadcast", "serve")
            stack.push_async_callback(server.kill)
            return server

        async def connect(port: int) -> list[aiohttp.ClientWebSocketResponse]:
            sockets = []
            for _ in range(SOCKETS):
                sockets.append(await http.ws_connect(f"http://127.0.0.1:{port}/"))
                await sockets[-1].receive_str()
            return sockets

        plain = await start()
        gateway = await start()
        owner = await start()
        for node in (gateway, owner):
            await node.tell("join", url=f"sqlite:///{directory}/journal.db")
        followers = await connect(await gateway.tell("listen", id=await owner.tell("own_id")))
        listeners = await connect(await plain.tell("listen", id=""))
        lines = []
        for size in SIZES_BYTES:
            ours = partial(cpu_us, [owner, gateway], followers, size)
            values, floors = await interleaved(ours, partial(cpu_us, [plain], listeners, size), rounds=ROUNDS)
            question = f"CPU time to push {size:,} bytes to one of {SOCKETS:,} sockets on another node"
            lines.append(result(question, "µs", values, floors, target=2, at_most=True))
        return lines


def run() -> list[dict[str, Any]]:
    return actorkit.run(measure())


if __name__ == "__main__" and sys.argv[1:] == ["serve"]:
    log_errors_only()
    actorkit.run(do_as_told(Server()))
