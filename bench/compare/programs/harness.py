"""What the Python programs share: a minimal TCP front end, the in-process load, and the control channel.

``python -m bench.compare.programs.NAME PORT DATABASE`` starts a program. ``pekko/Harness.java`` does the same.

* On the port, a request is the line ``ID KEY UNITS``, and its reply is ``ID STATUS``, in any order. The key selects
  the entity, or names the workflow run.
* On standard input, a line is a method of ``Control`` and its integer arguments. The answer is a line of JSON on
  standard output. The first line of output describes the program. The program exits when its input ends.
"""

import asyncio
import gc
import itertools
import json
import os
import platform
import random
import sys
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from importlib.metadata import version
from typing import Any

lazy import uvloop

from bench.compare.schedule import DONE, ENTITIES, FAILED, REJECTED

STOCK = 10**12
"""The units that each entity starts with."""
KEYS = range(ENTITIES)
GC_THRESHOLDS = 20_000, 50, 10
"""Those of ``actorkit.tune_gc``. The peers' environments cannot import actorkit."""


class SoldOut(Exception):
    """The rejection of the programs whose library has no exception for it."""


@dataclass
class Program:
    """A peer that is ready to serve."""

    call: Callable[[int, int], Awaitable[object]]
    """Takes a key and the units, and returns after the commit."""
    stored: Callable[[], Awaitable[dict[int, int]]]
    """The number of stored commands or finished runs, by key."""
    packages: list[str]
    settings: dict[str, object]
    rejection: type[Exception] = SoldOut
    versions: dict[str, str] = field(default_factory=dict)
    """The versions of what is not an installed package."""
    keyed_call: Callable[[int, int, str], Awaitable[object]] | None = None
    """Like ``call``, with an idempotency key. A repeat stores nothing, and returns the first reply."""


class _Connection(asyncio.Protocol):
    def __init__(self, program: Program) -> None:
        self._program = program
        self._loop = asyncio.get_running_loop()
        self._rest = b""
        self._replies: list[bytes] = []
        self._tasks: dict[bytes, asyncio.Task[None]] = {}

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            id, key, units = line.split()
            self._tasks[id] = self._loop.create_task(self._handle(id, int(key), int(units)))

    async def _handle(self, id: bytes, key: int, units: int) -> None:
        try:
            await self._program.call(key, units)
            status = DONE
        except self._program.rejection:
            status = REJECTED
        except Exception:  # noqa: BLE001 - the driver counts it
            traceback.print_exc(limit=0)
            status = FAILED
        del self._tasks[id]
        if not self._replies:
            self._loop.call_soon(self._flush)
        self._replies.append(b"%b %d\n" % (id, status))

    def _flush(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._replies))
        self._replies.clear()


class Control:
    """The requests on standard input."""

    def __init__(self, program: Program) -> None:
        self._program = program

    async def peak(self, first_key: int, entities: int, keyed: int, callers: int, for_ms: int) -> dict[str, Any]:
        """Each caller calls again after each reply. If ``keyed``, every call has a random idempotency key.

        With 0 entities, every call starts a new run.
        """
        call = self._program.call
        keyed_call = self._program.keyed_call
        running = True
        acknowledged: Counter[int] = Counter()
        new_keys = itertools.count(first_key)

        async def same_key(key: int) -> None:
            replies = 0
            while running:
                await (keyed_call(key, 1, random.randbytes(16).hex()) if keyed else call(key, 1))
                replies += 1
            acknowledged[key] += replies

        async def new_key() -> None:
            while running:
                await call(key := next(new_keys), 1)
                acknowledged[key] += 1

        def caller(number: int) -> Awaitable[None]:
            if entities:
                return same_key(number % entities)
            return new_key()

        begin_s = time.perf_counter()
        calls = asyncio.gather(*map(caller, range(callers)))
        await asyncio.sleep(for_ms / 1000)
        running = False
        await calls
        return {"seconds": time.perf_counter() - begin_s, "acknowledged": acknowledged}

    async def repeat(self) -> list[object]:
        """The replies to two concurrent commands to entity 0, which always have the same idempotency key."""
        return await asyncio.gather(*(self._program.keyed_call(0, 1, "repeated") for _ in range(2)))

    async def stored(self) -> dict[int, int]:
        return await self._program.stored()


async def listen(program: Program, port: int) -> None:
    """Starts the TCP front end."""
    await asyncio.get_running_loop().create_server(lambda: _Connection(program), "127.0.0.1", port)


def run_tuned(main: Coroutine[Any, Any, None]) -> None:
    """Gives a peer the event loop and the garbage collector settings that ``actorkit.run`` gives actorkit."""
    gc.set_threshold(*GC_THRESHOLDS)
    uvloop.run(main)


def serve(
    start: Callable[[str], AbstractAsyncContextManager[Any]],
    *,
    run: Callable[[Coroutine[Any, Any, None]], None] = run_tuned,
    front_end: Callable[[Program, int], Awaitable[None]] | None = listen,
    control: Callable[[Any], object] = Control,
) -> None:
    """Runs the program that ``start`` makes from the address of its database."""
    port, database = sys.argv[1:]
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Whatever a library prints goes to the log.

    async def main() -> None:
        requests = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
        async with start(database) as program:
            if front_end is not None:
                await front_end(program, int(port))
            versions = {**program.versions, **{name: version(name) for name in program.packages}}
            versions["Python"] = platform.python_version()
            print(json.dumps({"versions": versions, "settings": program.settings}), file=answers, flush=True)
            methods = control(program)
            while line := await requests.readline():
                method, *arguments = line.decode().split()
                print(json.dumps(await getattr(methods, method)(*map(int, arguments))), file=answers, flush=True)

    run(main())
