"""A client that connects just as a node closes one of its ports is disconnected, and does not wait for an answer."""

import asyncio
import gc
import socket
from contextlib import asynccontextmanager, suppress

import pytest
import uvloop

from actorkit import ActorSystem
from actorkit.operations.port import OperationsPort
from actorkit.remoting.security import host_and_port
from tests.remoting.sockets import SocketNode, started


@asynccontextmanager
async def remoting_port():
    node = SocketNode("a")
    async with started(node):
        yield node.remoting.address


@asynccontextmanager
async def operations_port():
    async with ActorSystem("memory://", shards=1) as system:
        port = OperationsPort(system)
        yield await port.open("127.0.0.1:0")
        await port.close()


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
        async with open_port() as address:
            client.connect(host_and_port(address))
            for _ in range(turns):
                await asyncio.sleep(0)

    with socket.socket() as client, asyncio.Runner(loop_factory=loop_type) as runner:
        client.settimeout(10)
        runner.run(connect_and_stop(client))
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
