"""What is particular to one adapter: lifespan, prefixes and middleware."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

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
