"""``hosted`` gives test clients what ``actorkit node`` gives real ones."""

import asyncio
from contextlib import asynccontextmanager
from decimal import ROUND_UP, getcontext, localcontext

import pytest
from anyio import from_thread
from httpx import ASGITransport, AsyncClient
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import JSONResponse, PlainTextResponse, StreamingResponse
from starlette.routing import Route, WebSocketRoute
from starlette.testclient import TestClient

from actorkit import ActorSystem, Rejected, State, StateActor, command, published, query
from actorkit.errors import ConfigurationError, HandlerFailed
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

    @published
    def left(self) -> int:
        return self.state.left

    @command
    def divide(self, by: int) -> None:
        self.state.left //= by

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


def as_wrapper(app):
    return hosted(app)


def as_middleware(app):
    app.add_middleware(hosted)
    return app


forms = pytest.mark.parametrize("wrap", [as_wrapper, as_middleware])


def shop_with_bugs():
    async def route(request):
        return {}["jam"]

    async def command(request):
        await shelf().divide(0)

    async def task(request):
        return JSONResponse(1, background=BackgroundTask(route, request))

    async def rejected_task(request):
        async def take():
            await shelf().add(-1)

        return JSONResponse(1, background=BackgroundTask(take))

    return Starlette(routes=[Route(f"/{each.__name__}", each) for each in (route, command, task, rejected_task)])


@forms
@pytest.mark.parametrize(
    ("path", "error", "status"),
    [
        ("/route", KeyError, 500),
        ("/command", HandlerFailed, 500),
        ("/task", KeyError, 200),
        ("/rejected_task", RuntimeError, 200),
    ],
)
def test_a_bug_reaches_the_test_unless_the_client_is_told_otherwise(wrap, path, error, status):
    app = wrap(shop_with_bugs())
    with TestClient(app) as client, pytest.raises(error):
        client.get(path)
    with TestClient(app, raise_server_exceptions=False) as client:
        assert client.get(path).status_code == status


@pytest.mark.parametrize(
    ("wrap", "path"), [(as_wrapper, "/route"), (as_wrapper, "/command"), (as_middleware, "/route")]
)
def test_a_suite_tests_its_own_handler_of_status_500(wrap, path):
    app = shop_with_bugs()
    app.add_exception_handler(Exception, lambda request, error: PlainTextResponse("Sorry.", 500))
    with TestClient(wrap(app), raise_server_exceptions=False) as client:
        assert client.get(path).text == "Sorry."


@forms
def test_each_client_of_one_application_has_an_empty_system(wrap):
    app = wrap(shop())
    with TestClient(app) as outer:
        assert outer.post("/", json=5).json() == 5
        for _ in range(2):
            with TestClient(app) as inner:
                assert inner.post("/", json=2).json() == 2
                assert outer.post("/", json=0).json() == 5
        assert outer.post("/", json=1).json() == 6


def test_a_given_system_keeps_its_journal():
    app = hosted(shop(), ActorSystem("memory://", shards=2))
    for expected in (5, 10):
        with TestClient(app) as client:
            assert client.post("/", json=5).json() == expected


@forms
def test_a_rejection_passes_the_middleware_as_a_response(wrap):
    app = shop()
    app.add_middleware(CORSMiddleware, allow_origins=["*"])
    with TestClient(wrap(app)) as client:
        rejected = client.post("/", json=-1, headers={"Origin": "http://site"})
    assert rejected.status_code == 409
    assert rejected.headers["Access-Control-Allow-Origin"] == "*"


def test_a_plain_def_route_follows_the_advice_of_its_error():
    def route(request):
        system = current_system()
        with pytest.raises(RuntimeError, match=r"from_thread\.run\("):
            asyncio.run(shelf().add(1))
        with pytest.raises(RuntimeError, match=r"from_thread\.run_sync\("):
            system.view(Shelf.left).items()
        from_thread.run(shelf().add, 3)
        from_thread.run(lambda: system.view(Shelf.left).caught_up())
        entries = from_thread.run_sync(lambda: system.view(Shelf.left).items())
        return JSONResponse({id: entry.value for id, entry in entries.items()})

    with TestClient(hosted(Starlette(routes=[Route("/", route)]))) as client:
        assert client.get("/").json() == {"tea": 3}
