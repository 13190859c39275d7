"""Real servers on loopback, with an API mounted at ``/rpc``."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager

import httpx
import pytest
import uvicorn
from aiohttp import web
from starlette.applications import Starlette

from tests.support.waiting import PATIENCE_S, until


@asynccontextmanager
async def with_aiohttp(api, middlewares=()):
    app = web.Application(middlewares=middlewares)
    app.add_subapp("/rpc", api.aiohttp())
    runner = web.AppRunner(app, shutdown_timeout=10 * PATIENCE_S)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}/rpc"
    finally:
        await runner.cleanup()


@asynccontextmanager
async def with_uvicorn(api, **options):
    app = Starlette()
    app.mount("/rpc", api)
    async with uvicorn_of(app, **options) as base:
        yield base + "/rpc"


on_both = pytest.mark.parametrize(
    "server", [with_aiohttp, pytest.param(with_uvicorn, marks=pytest.mark.slow)], ids=["aiohttp", "uvicorn"]
)


@asynccontextmanager
async def uvicorn_of(app, **options):
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none", **options))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        serving = asyncio.create_task(server.serve([listener]))
        try:
            await until(lambda: server.started or serving.done())
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            await serving


def client_of(base):
    return httpx.AsyncClient(
        base_url=base, headers={"X-User": "ann"}, timeout=PATIENCE_S, verify=False, trust_env=False
    )


@asynccontextmanager
async def stream(client, path, **headers):
    """Yield the response, and an iterator of its lines that are not empty."""
    async with client.stream("GET", path, headers={"Accept": "text/event-stream", **headers}) as response:
        yield response, (line async for line in response.aiter_lines() if line)


async def next_page(lines):
    async for line in lines:
        if line.startswith("data: "):
            return json.loads(line.removeprefix("data: "))
    return None


def ids(page):
    return [entry["id"] for entry in page["entries"]]


def problem(response):
    """Return the status and the name of a problem document."""
    assert response.headers["Content-Type"] == "application/problem+json"
    assert response.json()["status"] == response.status_code
    return response.status_code, response.json()["type"].removeprefix("/problems/")
