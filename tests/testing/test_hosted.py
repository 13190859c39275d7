"""``hosted`` gives test clients what ``actorkit node`` gives real ones."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from decimal import ROUND_UP, getcontext, localcontext

import pytest
from httpx import ASGITransport, AsyncClient
from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route, WebSocketRoute
from starlette.testclient import TestClient

from actorkit import ActorSystem, Rejected, State, StateActor, command, query
from actorkit.errors import ConfigurationError
from actorkit.http import current_system
from actorkit.testing import hosted


class Units(State):
    left: int = 0


class Shelf(StateActor[Units], name="hosted-shelf"):
    @command
    def add(self, units: int) -> int:
        if self.state.left + units < 0:
            raise Rejected("Too few.")
        self.state.left += units
        return self.state.left

    @query
    def rounding(self) -> str:
        return getcontext().rounding


def shelf():
    return current_system().get(Shelf, "tea")


def shop(lifespan=None):
    async def add(request):
        return JSONResponse(await shelf().add(await request.json()))

    async def state(request):
        return JSONResponse([request.state.first, await shelf().rounding()])

    async def stream(request):
        return StreamingResponse(str(await shelf().add(units)) for units in (1, -5))

    async def socket(websocket):
        await websocket.accept()
        async for units in websocket.iter_json():
            await websocket.send_json(await shelf().add(units))

    routes = [Route("/", add, methods=["POST"]), Route("/state", state), Route("/stream", stream)]
    return Starlette(routes=[*routes, WebSocketRoute("/", socket)], lifespan=lifespan)


def test_each_test_has_an_empty_system_and_sees_a_rejection_as_409():
    app = shop()
    for _ in range(2):
        with TestClient(hosted(app)) as client:
            assert client.post("/", json=2).json() == 2
            rejected = client.post("/", json=-3)
            assert rejected.status_code == 409
            assert rejected.json()["detail"] == "Too few."


async def test_httpx_sends_concurrent_requests_on_virtual_time(actor_system):
    transport = ASGITransport(hosted(shop(), await actor_system()))
    async with AsyncClient(transport=transport, base_url="http://shop") as client:
        await client.post("/", json=2)
        responses = await asyncio.gather(*(client.post("/", json=-1) for _ in range(3)))
    assert sorted(each.status_code for each in responses) == [200, 200, 409]
    with pytest.raises(ConfigurationError, match="hosted"):
        current_system()


def test_the_lifespan_calls_entities_of_a_given_system():
    last = []

    @asynccontextmanager
    async def lifespan(app):
        yield {"first": await shelf().add(1)}
        last.append(await shelf().add(1))

    system = ActorSystem("memory://", shards=2)
    with localcontext(rounding=ROUND_UP), TestClient(hosted(shop(lifespan), system)) as client:
        assert client.get("/state").json() == [1, ROUND_UP]
    assert last == [2]
    assert not system.is_running


def test_a_failed_lifespan_raises_its_error_and_stops_the_system():
    system = ActorSystem("memory://", shards=2)
    with pytest.raises(ZeroDivisionError), TestClient(hosted(shop(lambda app: 1 / 0), system)):
        pass
    assert not system.is_running


def test_a_client_without_a_lifespan_is_told_the_remedy():
    with pytest.raises(ConfigurationError, match="with TestClient"):
        TestClient(hosted(shop())).post("/", json=1)


def test_a_websocket_calls_entities_and_is_closed_by_a_rejection():
    with TestClient(hosted(shop())) as client:
        with client.websocket_connect("/") as socket:
            socket.send_json(1)
            assert socket.receive_json() == 1
        with client.websocket_connect("/") as socket:
            socket.send_json(-2)
            assert socket.receive()["code"] == 1008


def test_a_broken_stream_does_not_look_complete():
    with TestClient(hosted(shop())) as client, pytest.raises((ConnectionAbortedError, RuntimeError)):
        client.get("/stream")


def test_a_body_has_a_limit():
    with TestClient(hosted(shop(), body_max_bytes=2)) as client:
        assert client.post("/", json=10).status_code == 200
        assert client.post("/", json=100).status_code == 413


def test_the_search_for_applications_evaluates_no_lazy_proxy():
    class Lazy:
        __slots__ = ()

        def __call__(self):
            pass

        def __getattr__(self, name):
            raise RuntimeError("Working outside of a request.")

    class Wrapper:
        def __init__(self, inner):
            self.user = Lazy()
            self.inner = inner

        async def __call__(self, scope, receive, send):
            await self.inner(scope, receive, send)

    with TestClient(hosted(Wrapper(shop()))) as client:
        assert client.post("/", json=-1).status_code == 409
