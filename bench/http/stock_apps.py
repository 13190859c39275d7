"""One small entity behind each way in. ``python -m bench.http.stock_apps PORT DATABASE`` embeds the bare routes."""

import asyncio
import sys
from collections.abc import AsyncGenerator
from typing import Any

import msgspec
from aiohttp import web
lazy from fastapi import FastAPI, Request
lazy from pydantic import BaseModel

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published
from actorkit.http import Allow, Api, ApiSettings, authorize, configure_routes

PAGE = 20
SETTINGS = ApiSettings(user_streams_max=1_000)


class Reserved(Event):
    units: int


class Sold(State):
    units: int = 0

    @applies(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.units += event.units


class Stock(PersistentActor[Sold, Reserved]):
    @command
    def reserve(self, units: int) -> int:
        self.emit(Reserved(units))
        return self.state.units


class Shelf(Stock):
    @published
    def sold(self) -> int:
        return self.state.units


class Order(msgspec.Struct):
    units: int


CLASSES: dict[str, type[Stock]] = {"stock": Stock, "shelf": Shelf}


def check(_: object) -> Allow:
    return Allow("ann")


def _shown(page: Any) -> dict[str, Any]:
    entries = [{"id": id, "version": entry.version, "value": entry.value} for id, entry in page.entries.items()]
    return {"entries": entries, "next": page.next}


async def _pages(system: ActorSystem) -> AsyncGenerator[dict[str, Any]]:
    async for page in system.view(Shelf.sold).select().follow(limit=PAGE):
        yield _shown(page)


def bare(system: ActorSystem, *, has_users: bool = False) -> web.Application:
    decode = msgspec.json.Decoder(Order).decode

    async def reserve(request: web.Request) -> web.Response:
        key = (await authorize(check, request)).key if has_users else request.headers.get("Idempotency-Key")
        order = decode(await request.read())
        stock = system.get(CLASSES[request.match_info["type"]], request.match_info["id"])
        reply = await stock.reserve.options(idempotency_key=key)(order.units)
        return web.Response(body=msgspec.json.encode(reply), content_type="application/json")

    async def sold(request: web.Request) -> web.StreamResponse:
        if "Accept" not in request.headers:
            page = _shown(system.view(Shelf.sold).select().page(limit=PAGE))
            return web.Response(body=msgspec.json.encode(page), content_type="application/json")
        if has_users:
            response: web.StreamResponse = await (await authorize(check, request)).stream(_pages(system))
            return response
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        async for page in _pages(system):
            try:
                await response.write(b"data: %b\n\n" % msgspec.json.encode(page))
            except ConnectionError:
                break
        return response

    app = web.Application()
    app.router.add_post("/{type}/{id}/reserve", reserve)
    app.router.add_get("/shelf/sold", sold)
    return app


def with_users(system: ActorSystem) -> web.Application:
    app = bare(system, has_users=True)
    configure_routes(app, settings=SETTINGS)
    return app


def generated(system: ActorSystem) -> Api:
    entities = {Stock: [Stock.reserve], Shelf: [Shelf.reserve, Shelf.sold]}
    return Api(system, entities=entities, authorize=check, settings=SETTINGS)


def with_fastapi(system: ActorSystem) -> FastAPI:
    class OrderModel(BaseModel):
        units: int

    app = FastAPI()

    @app.post("/{type}/{id}/reserve")
    async def reserve(type: str, id: str, order: OrderModel, request: Request) -> int:
        key = request.headers.get("Idempotency-Key")
        return await system.get(CLASSES[type], id).reserve.options(idempotency_key=key)(order.units)

    @app.get("/shelf/sold")
    async def sold(request: Request) -> Any:
        if "Accept" in request.headers:
            return await (await authorize(lambda _: Allow(), request)).stream(_pages(system))
        return _shown(system.view(Shelf.sold).select().page(limit=PAGE))

    return app


async def main(port: int, database: str) -> None:
    async with ActorSystem(database) as system:
        await system.served()
        runner = web.AppRunner(bare(system), access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        await asyncio.Event().wait()


if __name__ == "__main__":
    actorkit.run(main(int(sys.argv[1]), sys.argv[2]))
