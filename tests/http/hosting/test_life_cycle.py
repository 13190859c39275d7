"""How a node starts and stops an aiohttp or a FastAPI application."""

import asyncio
import signal
from contextlib import asynccontextmanager
from contextvars import ContextVar

import aiohttp
import click
import pytest
from aiohttp import web

from actorkit.cli.api_server import ApiServer
from actorkit.cli.node import _start_server
from actorkit.http.hosting.host import Host
from tests.http.hosting.applications import served, set_least_grace, with_aiohttp, with_fastapi
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.thorough

on_both = pytest.mark.parametrize("build", [with_aiohttp, with_fastapi])


def events(logs):
    return [line["event"] for line in logs if line["event"].startswith("http.")]


async def test_a_stop_ends_sockets_and_api_streams_and_waits_for_requests(app, system, shop, logs, monkeypatch):
    set_least_grace(monkeypatch, PATIENCE_S)
    monkeypatch.setattr("actorkit.http.asgi.POLL_S", 0.02)
    handler = signal.getsignal(signal.SIGTERM)
    async with (
        served(app, system) as node,
        node.http.ws_connect("/socket") as websocket,
        node.http.get("/rpc/hosted-item/stock", headers={"Accept": "text/event-stream"}) as stream,
    ):
        assert signal.getsignal(signal.SIGTERM) is handler
        waiting = asyncio.ensure_future(node.http.post("/wait"))
        await until(lambda: "waits" in shop.happened)
        node.stop()
        assert (await websocket.receive()).data == 1012
        assert b"data:" in await stream.read()
        shop.may_answer.set()
        async with await waiting as response:
            assert await response.json() == 1
    assert shop.happened == ["opened 1", "waits", "closed 2"]
    assert events(logs) == []


@pytest.mark.parametrize("accept", ["text/event-stream", "*/*"])
async def test_a_request_gets_the_grace_period_but_a_stream_does_not(app, system, shop, monkeypatch, accept):
    set_least_grace(monkeypatch, 0.05)
    headers = {"Accept": accept}
    async with served(app, system) as node, node.http.get("/stream?units=1", headers=headers) as stream:
        waiting = asyncio.ensure_future(node.http.post("/wait"))
        await until(lambda: shop.happened.count("waits") == 2)
        node.stop(grace_s=float("inf"))
        with pytest.raises(aiohttp.ClientPayloadError):
            await stream.read()
        await until(lambda: "cancelled" in shop.happened)
        shop.may_answer.set()
        async with await waiting as response:
            assert await response.json() == 1


async def test_a_body_may_still_arrive_during_a_stop(app, system, monkeypatch):
    hosts = []
    admit = Host.admit

    async def note_host(host, *arguments, **options):
        hosts.append(host)
        await admit(host, *arguments, **options)

    async def body():
        yield b"a"
        await until(lambda: hosts)
        node.stop()
        await until(lambda: hosts[0].stopping.is_set())
        yield b"b"

    monkeypatch.setattr(Host, "admit", note_host)
    async with served(app, system) as node, node.http.post("/size", data=body()) as response:
        assert await response.json() == 2


async def test_an_endless_stream_is_broken_off_before_the_clean_up(app, system, shop, logs, monkeypatch):
    set_least_grace(monkeypatch, 0.05)
    async with served(app, system) as node, node.http.get("/stream?units=1") as response:
        await until(lambda: "waits" in shop.happened)
        await node.stop()
        with pytest.raises(aiohttp.ClientPayloadError):
            await response.read()
    assert shop.happened == ["opened 1", "waits", "cancelled", "closed 2"]
    assert events(logs) == ["http.requests_cut_off"]


@on_both
async def test_a_failed_start_up_ends_the_command_with_its_cause_in_the_log(build, system, shop, logs):
    @asynccontextmanager
    async def lifespan(app):
        raise LookupError("no price list")
        yield

    shop.lifespan = lifespan
    with pytest.raises(click.ClickException, match=r"http\.server_error"):
        async with served(build(shop, system), system):
            pass
    assert "no price list" in repr([line for line in logs if line["event"] == "http.server_error"])


@on_both
async def test_a_signal_interrupts_the_start_up(build, system, shop):
    @asynccontextmanager
    async def lifespan(app):
        await shop.wait()
        yield

    shop.lifespan = lifespan
    server = ApiServer(build(shop, system), system)
    server.bind("127.0.0.1:0")
    stopping = asyncio.Event()
    starting = asyncio.create_task(_start_server(server, system, unless=stopping))
    await until(lambda: shop.happened)
    stopping.set()
    await starting
    await server.stop()
    assert shop.happened == ["waits", "cancelled"]


@on_both
async def test_a_clean_up_that_hangs_is_cancelled(build, system, shop, logs, monkeypatch):
    @asynccontextmanager
    async def lifespan(app):
        yield
        await shop.wait()

    shop.lifespan = lifespan
    set_least_grace(monkeypatch, 0.05)
    monkeypatch.setattr("actorkit.http.hosting.host.CLEANUP_MAX_S", 0.5)
    async with served(build(shop, system), system):
        pass
    assert "http.cleanup_cut_off" in events(logs)
    # On a busy machine, uvicorn may not have begun the clean-up by then.
    await until(lambda: shop.happened in ([], ["waits", "cancelled"]))


async def test_aiohttp_handlers_see_the_context_variables_of_the_start_up(system):
    currency = ContextVar("currency")

    async def start(app):
        currency.set("EUR")

    async def read(request):
        return web.Response(text=currency.get())

    app = web.Application()
    app.on_startup.append(start)
    app.router.add_get("/", read)
    async with served(app, system) as node, node.http.get("/") as response:
        assert await response.text() == "EUR"
