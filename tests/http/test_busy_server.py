"""The server of a busy node: it accepts connections at once, counts their wait, and refuses before it works."""

import asyncio
import errno
import socket
import sys
import time

import aiohttp
import pytest
import uvloop
from aiohttp import web
from structlog.testing import capture_logs

from actorkit import ActorSystem, Overloaded, SystemSettings, Unavailable
from actorkit.cluster import ClusterSettings
from actorkit.http import Allow, Api, Listener
from actorkit.persistence.settings import PersistenceSettings
from tests.persistence.actors import Account
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.thorough


on_linux = pytest.mark.skipif(sys.platform != "linux", reason="platform: only Linux tells the wait in a socket")


def collect_into(transports):
    class Collector(asyncio.Protocol):
        def connection_made(self, transport):
            transports.append(transport)

    return Collector


def close_all(*groups):
    for group in groups:
        for each in group:
            each.close()


def stall(seconds):
    """Block the event loop, as a long computation would."""
    end_s = time.monotonic() + seconds
    block_until(lambda: time.monotonic() >= end_s)


@pytest.mark.parametrize("run", [uvloop.run, asyncio.run])
def test_many_connections_are_accepted_in_a_few_turns_of_the_loop(run):
    async def count_turns():
        accepted = []
        listener = Listener("127.0.0.1", 0)
        listener.start(collect_into(accepted))
        clients = [socket.create_connection((listener.host, listener.port)) for _ in range(100)]
        turns = 0
        while len(accepted) < 100:
            turns += 1
            await asyncio.sleep(0)
        await listener.stop()
        close_all(clients, accepted)
        return turns

    assert run(count_turns()) < 10


async def test_a_stop_serves_the_waiting_connections_and_frees_the_port():
    accepted = []
    listener = Listener("localhost", 0)
    with pytest.raises(OSError, match="in use"):
        Listener("localhost", listener.port)
    listener.start(collect_into(accepted))
    clients = [socket.create_connection((listener.host, listener.port)) for _ in range(3)]
    await listener.stop()
    await listener.stop()
    assert len(accepted) == 3
    close_all(clients, accepted)
    await Listener("localhost", listener.port).stop()


@on_linux
@pytest.mark.parametrize("is_restart", [False, True])
async def test_a_listener_that_refuses_connections_has_its_port_to_itself(is_restart):
    accepted = []
    port = 0
    if is_restart:
        previous = Listener("127.0.0.1", 0)
        previous.start(collect_into(accepted))
        port = previous.port
        with socket.create_connection(("127.0.0.1", port)) as client:
            await previous.stop()
            accepted.pop().close()
            # The server has closed first, so its end of the connection lingers.
            await asyncio.to_thread(client.recv, 1)
    listener = Listener("127.0.0.1", port, refuse_until_start=True)
    with pytest.raises(OSError, match="in use"):
        Listener("127.0.0.1", listener.port, refuse_until_start=True)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((listener.host, listener.port))
    listener.start(collect_into(accepted))
    with socket.create_connection((listener.host, listener.port)):
        await until(lambda: accepted)
    await listener.stop()
    close_all(accepted)


async def test_a_listener_without_file_descriptors_says_so_and_tries_again(monkeypatch):
    def fail(_):
        raise OSError(errno.EMFILE, "Too many open files")

    accepted = []
    listener = Listener("127.0.0.1", 0)
    listener.start(collect_into(accepted))
    with capture_logs() as logs, monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", fail)
        client = socket.create_connection((listener.host, listener.port))
        await until(lambda: logs)
    await until(lambda: accepted)
    await listener.stop()
    close_all([client], accepted)
    assert logs[0]["event"] == "http.not_accepted"


@on_linux
async def test_the_wait_in_a_socket_counts_and_a_client_that_has_left_is_noticed():
    accepted = []
    listener = Listener("127.0.0.1", 0)
    listener.start(collect_into(accepted))
    async with ActorSystem("memory://", operations="") as system:
        with socket.create_connection((listener.host, listener.port)) as client:
            (transport,) = await until(lambda: accepted)
            client.sendall(b"request")
            stall(0.3)
            assert await system.admit(deadline_s=60, transport=transport) < 59.8
            assert await system.admit(deadline_s=60) == 60
            with pytest.raises(Overloaded):
                await system.admit(deadline_s=0.2, transport=transport)
            transport.close()
            with pytest.raises(Unavailable):
                await system.admit(deadline_s=60, transport=transport)
    await listener.stop()


@on_linux
@pytest.mark.verifies("P9")
async def test_an_api_refuses_a_request_that_has_waited_for_its_whole_deadline_before_it_does_any_work():
    authorized = []

    def authorize(call):
        authorized.append(call)
        return Allow("ann")

    @web.middleware
    async def stall_first(request, handler):
        stall(1.0)
        return await handler(request)

    settings = SystemSettings(
        cluster=ClusterSettings(lease_s=60), persistence=PersistenceSettings(deadline_default_s=1)
    )
    async with ActorSystem("memory://", operations="", settings=settings) as system:
        app = web.Application(middlewares=[stall_first])
        app.add_subapp("/rpc", Api(system, entities={Account: [Account.balance]}, authorize=authorize).aiohttp())
        runner = web.AppRunner(app)
        await runner.setup()
        listener = Listener("127.0.0.1", 0)
        listener.start(runner.server)
        url = f"http://127.0.0.1:{listener.port}/rpc/account/a/balance"
        async with aiohttp.request("POST", url, json={}) as answer:
            assert answer.status == 429
            assert answer.headers["Retry-After"] == "1"
        await listener.stop()
        await runner.cleanup()
        assert authorized == []
        assert system.region.shedder.refused_requests == 1
