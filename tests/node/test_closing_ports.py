"""A client that connects just as a node closes one of its ports is disconnected, and does not wait for an answer."""

import asyncio
import gc
import socket
from contextlib import suppress

import pytest
import uvloop
from aiohttp import web

from actorkit.operations.port import listen_on
from actorkit.remoting.security import host_and_port
from tests.remoting.sockets import SocketNode


async def remoting_port():
    remoting = SocketNode("a").remoting
    await remoting.start()
    return remoting.address, remoting.stop


async def operations_port():
    runner = web.AppRunner(web.Application(), shutdown_timeout=0.01)
    return await listen_on(runner, "127.0.0.1:0"), runner.cleanup


@pytest.fixture
def without_garbage_collection():
    """A collection would close a forgotten socket."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_garbage_collection")
@pytest.mark.parametrize("turns", range(6))
@pytest.mark.parametrize("loop_type", [asyncio.SelectorEventLoop, uvloop.Loop])
@pytest.mark.parametrize("open_port", [remoting_port, operations_port])
def test_a_connection_that_arrives_during_the_stop_is_closed(open_port, loop_type, turns):
    """A loop takes several turns to accept a connection. The port closes after each number of them."""

    async def connect_and_stop(client):
        address, close_port = await open_port()
        client.connect(host_and_port(address))
        for _ in range(turns):
            await asyncio.sleep(0)
        await close_port()

    with socket.socket() as client, asyncio.Runner(loop_factory=loop_type) as runner:
        client.settimeout(10)
        runner.run(connect_and_stop(client))
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
