"""HTTP clients never get the last open files of a process."""

import asyncio
import resource
import socket
import sys
from contextlib import AsyncExitStack, ExitStack

import pytest
from structlog.testing import capture_logs

import actorkit
from actorkit import ActorSystem
from actorkit._util import open_files
from actorkit._util.open_files import files_max, raise_files_max
from actorkit.http import Listener
from actorkit.http.file_budget import FileBudget
from tests.http.servers import client_of, problem, stream, with_aiohttp
from tests.http.shop import Cart, Put, shop_api
from tests.support.lazy_imports import uninstall
from tests.support.waiting import until

UNLIMITED = resource.RLIM_INFINITY


@pytest.fixture
def limits(monkeypatch):
    """The soft and the hard limit of an imitated system, which rejects a soft limit above ``accepted``."""
    limits = {"soft": 1024, "hard": 524_288, "accepted": 2**30}

    def set_limits(_, pair):
        if pair[0] > limits["accepted"]:
            raise ValueError("current limit exceeds maximum limit")
        limits["soft"], limits["hard"] = pair

    monkeypatch.setattr(resource, "getrlimit", lambda _: (limits["soft"], limits["hard"]))
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    return limits


@pytest.mark.parametrize(
    ("given", "soft"),
    [
        ({}, 65_536),
        ({"hard": 4096}, 4096),
        ({"hard": 1024}, 1024),
        ({"soft": 100_000}, 100_000),
        ({"soft": UNLIMITED, "hard": UNLIMITED}, UNLIMITED),
        ({"hard": UNLIMITED, "accepted": 10_240}, 10_240),
        ({"accepted": 0}, 1024),
    ],
)
def test_the_soft_limit_rises_as_far_as_the_system_allows(limits, given, soft):
    limits |= given
    hard = limits["hard"]
    raise_files_max()
    assert limits["soft"] == soft
    assert limits["hard"] == hard


def test_a_program_and_an_embedded_api_raise_the_limit(limits):
    actorkit.run(asyncio.sleep(0))
    assert limits["soft"] == 65_536
    limits["soft"] = 1024
    shop_api(ActorSystem())
    assert limits["soft"] == 65_536


def test_a_platform_without_limits_admits_everything(monkeypatch):
    uninstall(monkeypatch, "resource", used_by=open_files)
    assert FileBudget().admits_connection(10**6)
    assert files_max() == sys.maxsize


@pytest.mark.parametrize(("hard", "streams", "files"), [(256, 128, 192), (1024, 768, 896)])
def test_the_reserves_are_those_of_the_reference(limits, hard, streams, files):
    limits |= {"soft": hard, "hard": hard}
    budget = FileBudget()
    assert budget.admits_stream(streams - 1)
    assert not budget.admits_stream(streams)
    assert budget.admits_connection(files - 1)
    assert not budget.admits_connection(files)


async def test_a_stream_beyond_the_limit_gets_429_and_loses_its_connection(limits):
    limits |= {"soft": 4, "hard": 4}
    async with AsyncExitStack() as opened:
        system = await opened.enter_async_context(ActorSystem("memory://", operations=""))
        base = await opened.enter_async_context(with_aiohttp(shop_api(system, events={Cart: [Put]})))
        client = await opened.enter_async_context(client_of(base))
        path = "/cart/ann/events"
        for _ in range(2):
            response, _ = await opened.enter_async_context(stream(client, path))
            assert response.status_code == 200
        reader, writer = await asyncio.open_connection(client.base_url.host, client.base_url.port)
        opened.callback(writer.close)
        writer.write(f"GET /rpc{path} HTTP/1.1\r\nHost: shop\r\nX-User: ann\r\n\r\n".encode())
        assert (await reader.read()).startswith(b"HTTP/1.1 429")
        assert (await client.get("/openapi.json")).status_code == 200


async def test_connections_beyond_the_limit_get_429_and_one_warning(limits):
    accepted = []

    class Served(asyncio.Protocol):
        def connection_made(self, transport):
            accepted.append(transport)
            transport.close()

    limits |= {"soft": 4, "hard": 4}
    listener = Listener("127.0.0.1", 0)
    listener.start(Served)
    with capture_logs() as logs:
        async with client_of(f"http://127.0.0.1:{listener.port}") as client:
            answers = await asyncio.gather(*(client.post("/", content=b"x" * 60_000) for _ in range(40)))
    assert {problem(each) for each in answers} == {(429, "overloaded")}
    assert answers[0].headers["Retry-After"] == "1"
    [line] = logs
    assert line["event"] == "http.out_of_files"
    assert "ulimit" in line["hint"]
    limits["soft"] = 65_536
    with socket.create_connection((listener.host, listener.port)):
        await until(lambda: accepted)
    await listener.stop()


async def test_silent_clients_beyond_the_limit_borrow_few_files_for_a_short_time(limits, monkeypatch):
    monkeypatch.setattr("actorkit.http.listener._REJECTION_MAX_S", 0.01)
    limits |= {"soft": 4, "hard": 4}
    accept = socket.socket.accept
    connections = []
    borrowed = []

    def counting(listening):
        connection, address = accept(listening)
        connections.append(connection)
        borrowed.append(sum(each.fileno() >= 0 for each in connections))
        return connection, address

    monkeypatch.setattr(socket.socket, "accept", counting)
    listener = Listener("127.0.0.1", 0)
    listener.start(asyncio.Protocol)
    with ExitStack() as clients:
        for _ in range(50):
            clients.enter_context(socket.create_connection((listener.host, listener.port)))
        await until(lambda: len(connections) == 50)
        await listener.stop()
    assert max(borrowed) == 16
