"""What is particular to one adapter: lifespan, prefixes and middleware."""

import asyncio
import re
from contextlib import AsyncExitStack
from functools import partial
from urllib.parse import quote

import httpx
import pytest
from aiohttp import web
from fastapi import FastAPI
from fastapi.middleware.gzip import GZipMiddleware

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from actorkit.http import Allow, asgi
from tests.http.servers import client_of, ids, next_page, stream, uvicorn_of, with_aiohttp
from tests.http.shop import Cart, shop_api
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.thorough


@pytest.mark.slow
async def test_an_asgi_server_starts_and_stops_the_system_behind_a_proxy():
    system = ActorSystem("memory://", shards=1)
    async with uvicorn_of(shop_api(system), root_path="/v1/shop") as base, client_of(base) as http:
        assert (await http.post("/cart/a%2Fb/name", json={})).json() == "a/b"
        assert (await http.get("/openapi.json")).json()["servers"] == [{"url": "/v1/shop"}]
    assert not system.is_running


async def lifespan(api, sent):
    messages = [{"type": "lifespan.shutdown"}, {"type": "lifespan.startup"}]

    async def receive():
        return messages.pop()

    async def send(message):
        sent.append(message["type"])

    await api({"type": "lifespan"}, receive, send)


async def test_the_lifespan_leaves_a_running_system_alone(system):
    sent = []
    await lifespan(shop_api(system), sent)
    assert sent == ["lifespan.startup.complete", "lifespan.shutdown.complete"]
    assert system.is_running


async def test_the_lifespan_reports_a_failed_start(tmp_path):
    (tmp_path / "shop.db").write_text("This is no database." * 100)
    sent = []
    with pytest.raises(ConfigurationError):
        await lifespan(shop_api(ActorSystem(f"sqlite:///{tmp_path}/shop.db")), sent)
    assert sent == ["lifespan.startup.failed"]


async def test_the_path_need_not_include_the_root_and_may_be_rewritten(system):
    api = shop_api(system)

    async def rewriting(scope, receive, send):
        await api(scope | {"path": scope["path"].replace("/old/", "/50%41/")}, receive, send)

    transport = httpx.ASGITransport(rewriting, root_path="/ca")
    async with httpx.AsyncClient(transport=transport, base_url="http://shop", headers={"X-User": "ann"}) as http:
        assert (await http.post("/cart/a%2Fb/name", json={})).json() == "a/b"
        assert (await http.post("/cart/old/name", json={})).json() == "50%41"


async def test_a_middleware_of_aiohttp_may_read_the_body_first(system):
    @web.middleware
    async def audit(request, handler):
        await request.read()
        return await handler(request)

    async with with_aiohttp(shop_api(system), [audit]) as base, client_of(base) as http:
        assert (await http.post("/cart/1/echo", json={"value": 1})).json() == 1
        assert (await http.post("/cart/a%0Ab/name", json={})).json() == "a\nb"


async def test_a_body_that_a_middleware_has_consumed_is_not_taken_for_an_empty_one(system):
    @web.middleware
    async def consume(request, handler):
        await request.content.read()
        return await handler(request)

    async with with_aiohttp(shop_api(system), [consume]) as base, client_of(base) as http:
        assert (await http.post("/cart/1/echo", json={"value": 1})).status_code == 500


@pytest.mark.slow
async def test_a_stream_works_behind_the_middleware_of_fastapi(system):
    app = FastAPI()
    app.add_middleware(GZipMiddleware, minimum_size=1)

    @app.middleware("http")
    async def sign_in(request, call_next):
        request.state.user = "cy"
        return await call_next(request)

    app.mount("/rpc", shop_api(system, lambda call: Allow(call.request["state"]["user"])))
    async with uvicorn_of(app) as base, client_of(base) as http, stream(http, "/rpc/cart/rows") as (_, lines):
        assert ids(await next_page(lines)) == []
        await http.post("/rpc/cart/1/put", json={"item": "fig"})
        assert (await next_page(lines))["entries"][0]["value"]["owner"] == "cy"


@pytest.mark.slow
async def test_a_shutdown_of_uvicorn_ends_a_stream_behind_a_middleware(system, monkeypatch):
    monkeypatch.setattr(asgi, "POLL_S", 0.01)
    api = shop_api(system)

    async def app(scope, receive, send):
        await api(scope, lambda: receive(), send)

    async with asyncio.timeout(PATIENCE_S), AsyncExitStack() as clients:
        async with uvicorn_of(app) as base:
            http = await clients.enter_async_context(client_of(base))
            _, lines = await clients.enter_async_context(stream(http, "/cart/rows"))
            assert await next_page(lines)
        assert await next_page(lines) is None


async def test_a_retry_after_a_cancelled_handler_takes_effect_once(system):
    transport = httpx.ASGITransport(shop_api(system))
    async with httpx.AsyncClient(transport=transport, base_url="http://shop", headers={"X-User": "ann"}) as http:
        for turns in range(20):
            put = partial(http.post, "/cart/1/put", json={"item": "fig"}, headers={"Idempotency-Key": str(turns)})
            first = asyncio.create_task(put())
            for _ in range(turns):
                await asyncio.sleep(0)
            first.cancel()
            await asyncio.wait([first])
            assert (await put()).json() == turns + 1


async def test_an_api_works_on_virtual_time(actor_system):
    system = await actor_system(Cart)
    transport = httpx.ASGITransport(shop_api(system))
    async with httpx.AsyncClient(transport=transport, base_url="http://shop", headers={"X-User": "ann"}) as http:
        await http.post("/checkout/o-1/start", json={"cents": 1})
        began_s = system.loop.time()
        assert (await http.get("/checkout/o-1/result")).status_code == 202
        assert system.loop.time() - began_s == pytest.approx(20, abs=1)


def client_in_process(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop", headers={"X-User": "ann"})


def under_fastapi(api):
    app = FastAPI()
    app.root_path = "/v1"  # As an argument, it causes a deprecation warning.
    app.mount("/rpc", api)
    return app


def as_under_litestar(api):
    """Pass on the scope that a mount of Litestar 2.25 gets."""

    async def app(scope, receive, send):
        path = re.sub("/+", "/", scope["path"].removeprefix("/v1").removeprefix("/rpc") + "/")
        await api(scope | {"path": path, "root_path": "/v1"}, receive, send)

    return app


@pytest.mark.parametrize("mounted", [under_fastapi, as_under_litestar])
@pytest.mark.parametrize("prefix", ["/rpc", "/v1/rpc"])
async def test_a_mount_works_whether_or_not_a_proxy_strips_the_root(system, mounted, prefix):
    async with client_in_process(mounted(shop_api(system))) as http:
        for id in ("1", "a/", "/", "https://a/b?c", "rpc", "é %41"):
            assert (await http.post(f"{prefix}/cart/{quote(id, safe='')}/name", json={})).json() == id
        assert ids((await http.get(f"{prefix}/cart/rows?limit=1")).json()) == []
        assert (await http.get(f"{prefix}/openapi.json")).json()["servers"] == [{"url": "/v1/rpc"}]
        assert (await http.post(f"{prefix}/more/cart/1/name", json={})).status_code == 404


def test_without_a_lifespan_the_system_runs_from_the_first_request_to_the_end_of_the_loop(tmp_path):
    system = ActorSystem(f"sqlite:///{tmp_path}/shop.db", shards=1)
    (tmp_path / "shop.db").write_text("This is no database." * 100)

    async def visit():
        async with client_in_process(shop_api(system, start_on_request=True)) as http:
            put = partial(http.post, "/cart/1/put", json={"item": "fig"})
            assert (await put()).status_code == 503
            (tmp_path / "shop.db").unlink()
            assert {each.text for each in await asyncio.gather(put(), put(), put())} == {"1", "2", "3"}

    asyncio.run(visit())
    assert not system.is_running


async def test_a_program_can_start_its_system_after_the_first_request():
    system = ActorSystem("memory://", shards=1)
    async with client_in_process(shop_api(system)) as http:
        assert (await http.post("/cart/1/read", json={})).status_code == 503
        async with system:
            assert (await http.post("/cart/1/read", json={})).json() == {}


def test_a_mounted_api_starts_its_system_only_if_told_to_and_never_restarts_it():
    system = ActorSystem("memory://", shards=1)

    async def visit():
        async with client_in_process(under_fastapi(shop_api(system))) as http:
            assert "start_on_request" in (await http.post("/rpc/cart/1/read", json={})).json()["detail"]
        async with client_in_process(under_fastapi(shop_api(system, start_on_request=True))) as http:
            assert (await http.post("/rpc/cart/1/read", json={})).json() == {}
            await system.stop()
            assert (await http.post("/rpc/cart/1/read", json={})).status_code == 503

    asyncio.run(visit())
