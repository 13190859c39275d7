"""The last node's requests leave its sharded actors the time to save."""

import asyncio
import signal
from contextlib import nullcontext

import aiohttp
import pytest

from actorkit import ShardedActor, command
from actorkit.cli.api_server import ApiServer
from actorkit.cli.node import _serve
from actorkit.cli.serving import CommandSystem
from tests.http.hosting.applications import Item, set_least_grace, with_aiohttp
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def test_an_endless_request_does_not_delay_the_saves(shop, monkeypatch):
    class Till(ShardedActor, name="hosted-till"):
        @command
        def open(self) -> None:
            pass

        async def stopped(self) -> None:
            shop.happened.append(f"saved {await system.get(Item, 'cash').add(7)}")

    set_least_grace(monkeypatch, 0.05)
    handlers = {}
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "add_signal_handler", lambda number, handler, _: handlers.setdefault(number, handler))
    system = CommandSystem("memory://", shards=8, operations="")
    server = ApiServer(with_aiohttp(shop, system), system)
    address = server.bind("127.0.0.1:0")
    serving = asyncio.create_task(_serve(system, None, server, nullcontext(), [], 0, grace_s=3600))
    await until(lambda: system.why_idle is None)
    await system.get(Till, "first").open()
    async with aiohttp.ClientSession() as http:
        request = asyncio.ensure_future(http.post(f"http://{address}/wait"))
        await until(lambda: "waits" in shop.happened)
        handlers[signal.SIGTERM](signal.SIGTERM)
        await until(lambda: "saved 7" in shop.happened)
        await serving
        with pytest.raises(aiohttp.ClientError):
            await request
