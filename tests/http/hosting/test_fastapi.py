"""A FastAPI application keeps its own handlers, middleware and settings under a node."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest
from fastapi import BackgroundTasks, FastAPI, Request, WebSocket
from fastapi.middleware.cors import CORSMiddleware
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.responses import PlainTextResponse

from actorkit import Rejected
from actorkit.http import WriteTokenCookie
from actorkit.remoting.security import host_and_port
from tests.http.hosting.applications import ERRORS, served, with_fastapi
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

ORIGIN = "https://shop.example.com"


async def test_an_own_exception_handler_goes_first(system, shop):
    app = with_fastapi(shop, system)
    app.add_exception_handler(Rejected, lambda request, error: PlainTextResponse(error.reason, 400))
    app.add_exception_handler(Exception, lambda request, error: PlainTextResponse("sorry", 599))
    async with served(app, system) as node:
        for error, status in {"rejected": 400, "overloaded": 429, "bug": 599, "crash": 599}.items():
            async with node.http.post(f"/fail/{error}") as response:
                assert response.status == status


async def test_a_problem_passes_the_middleware_of_a_wrapped_and_mounted_application(system, shop, logs):
    app = FastAPI()
    app.mount("/v1", with_fastapi(shop, system))
    app.add_middleware(CORSMiddleware, allow_origins=[ORIGIN])

    @app.middleware("http")
    async def sign_in(request, call_next):
        if "fail" in request.query_params:
            raise ERRORS["unavailable"]()
        return await call_next(request)

    async with served(WriteTokenCookie(app), system) as node:
        async with node.http.post("/v1/stock/add/tea/-1", headers={"Origin": ORIGIN}) as response:
            assert response.status == 409
            assert response.headers["Access-Control-Allow-Origin"] == ORIGIN
        async with node.http.post("/v1/stock/add/tea/1") as response:
            assert "actorkit-writes" in response.cookies
        async with node.http.post("/v1/stock/add/tea/1?fail") as response:
            assert response.status == 503
    assert [line for line in logs if line["log_level"] == "error"] == []


def in_closure(app):
    async def wrapper(scope, receive, send):
        await app(scope, receive, send)

    return wrapper


def mounted(app):
    outer = FastAPI()
    outer.mount("/", in_closure(app))

    @outer.middleware("http")
    async def in_another_task(request, call_next):
        return await call_next(request)

    return outer


@pytest.mark.parametrize("wrap", [WriteTokenCookie, in_closure, mounted])
async def test_behind_any_wrapper_a_rejection_is_409_and_middleware_sees_a_bug(system, shop, logs, wrap):
    app = with_fastapi(shop, system)

    @app.middleware("http")
    async def track_errors(request, call_next):
        try:
            return await call_next(request)
        except Exception as error:
            shop.happened.append(type(error).__name__)
            raise

    async with served(CORSMiddleware(wrap(app), allow_origins=[ORIGIN]), system) as node:
        for error, status in {"rejected": 409, "crash": 500}.items():
            async with node.http.post(f"/fail/{error}", headers={"Origin": ORIGIN}) as response:
                assert response.status == status
                assert (await response.json())["status"] == status
                assert response.headers["Access-Control-Allow-Origin"] == ORIGIN
    assert "HandlerFailed" in shop.happened
    assert [line["event"] for line in logs if line["event"].startswith("http.")] == ["http.request_failed"]


async def test_an_own_error_page_shows_for_a_bug_but_not_for_a_rejection(system, shop):
    app = with_fastapi(shop, system)
    app.add_exception_handler(Exception, lambda request, error: PlainTextResponse("sorry", 500))
    async with served(in_closure(app), system) as node:
        async with node.http.post("/fail/rejected") as response:
            assert response.status == 409
        async with node.http.post("/fail/crash") as response:
            assert await response.text() == "sorry"


async def test_a_client_that_leaves_a_task_group_logs_no_error(system, shop, logs):
    app = FastAPI()

    @app.websocket("/")
    async def talk(websocket: WebSocket):
        await websocket.accept()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(shop.wait())
            tasks.create_task(websocket.receive_text())

    async with served(app, system) as node:
        async with node.http.ws_connect("/"):
            pass
        await until(lambda: "cancelled" in shop.happened)
    assert [line for line in logs if line["log_level"] == "error"] == []


async def test_a_mounted_middleware_rejects_behind_compression(system, shop):
    inner = FastAPI()
    inner.middleware("http")(lambda request, call_next: shop.add("tea", -1))
    app = FastAPI()
    app.mount("/", inner)
    app.middleware("http")(lambda request, call_next: call_next(request))
    app.add_middleware(GZipMiddleware)
    async with served(app, system) as node, node.http.get("/") as response:
        assert response.status == 409


@pytest.mark.parametrize("text", ["sorry", "Internal Server Error"])
async def test_an_own_500_does_not_wait_for_its_background_task(system, shop, text):
    app = FastAPI()

    @app.get("/")
    async def fail(tasks: BackgroundTasks):
        tasks.add_task(shop.wait)
        return PlainTextResponse(text, 500)

    async with served(app, system) as node, node.http.get("/") as response:
        assert await response.text() == text
        shop.may_answer.set()


@pytest.mark.parametrize(("trusted", "client"), [("127.0.0.1", "192.0.2.1"), ("192.0.2.9", "127.0.0.1")])
async def test_state_root_path_and_proxy_headers_work_as_under_uvicorn(system, monkeypatch, trusted, client):
    @asynccontextmanager
    async def lifespan(app):
        yield {"currency": "EUR"}

    app = FastAPI(lifespan=lifespan)

    @app.get("/me")
    async def me(request: Request):
        return {"state": request.scope["state"], "client": request.client.host, "url": request.url_for("me").path}

    monkeypatch.setenv("FORWARDED_ALLOW_IPS", trusted)
    headers = {"X-Forwarded-For": "192.0.2.1"}
    async with served(app, system, root_path="/shop/") as node, node.http.get("/me", headers=headers) as response:
        assert await response.json() == {"state": {"currency": "EUR"}, "client": client, "url": "/shop/me"}


async def test_a_bug_in_a_route_does_not_fail_the_next_request_on_its_connection(system, shop):
    async with served(with_fastapi(shop, system), system) as node:
        reader, writer = await asyncio.open_connection(*host_and_port(node.address))
        with closing(writer):
            writer.write(b"POST /fail/bug HTTP/1.1\r\nHost: a\r\n\r\n")
            await reader.readuntil(b"\r\n\r\nInternal Server Error")
            writer.write(b"POST /stock/add/tea/1 HTTP/1.1\r\nHost: a\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
