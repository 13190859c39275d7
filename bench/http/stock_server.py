"""The comparison's stocks behind ``POST /stock/{id}/reserve``: ``stock_server generated|by-hand PORT DATABASE``."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
from aiohttp import web

import actorkit
from actorkit import ActorkitError, ActorSystem
from actorkit.http import Allow, Api
from actorkit.problems import Problem
from bench.compare.programs.actorkit_commands import Stock
from bench.compare.programs.harness import serve

USER = "ann"
TOKEN = "X-Consistency-Token"


class Order(msgspec.Struct, forbid_unknown_fields=True):
    units: int


def generated(system: ActorSystem) -> web.Application:
    return Api(system, entities={Stock: [Stock.reserve]}, authorize=lambda call: Allow(USER)).aiohttp()


def by_hand(system: ActorSystem) -> web.Application:
    decode, encode = msgspec.json.Decoder(Order).decode, msgspec.json.Encoder().encode

    async def reserve(request: web.Request) -> web.Response:
        if request.content_type != "application/json":
            raise web.HTTPUnsupportedMediaType
        key = request.headers.get("Idempotency-Key")
        try:
            order = decode(await request.read())
            with actorkit.context(user=USER), actorkit.writes() as written:
                stock = system.get(Stock, request.match_info["id"])
                reply = await stock.reserve.options(idempotency_key=key and f"{USER}/{key}")(order.units)
        except msgspec.DecodeError as error:
            raise web.HTTPBadRequest(text=str(error)) from None
        except ActorkitError as error:
            problem = Problem.of(error)
            return web.Response(status=problem.status, body=problem.json(), content_type=problem.media_type)
        return web.Response(body=encode(reply), content_type="application/json", headers={TOKEN: written.token})

    app = web.Application()
    app.router.add_post("/stock/{id}/reserve", reserve)
    return app


def main() -> None:
    application = {"generated": generated, "by-hand": by_hand}[sys.argv.pop(1)]

    @asynccontextmanager
    async def start(database: str) -> AsyncIterator[SimpleNamespace]:
        async with ActorSystem(database) as system:
            await system.served()
            runner = web.AppRunner(application(system), access_log=None)
            await runner.setup()
            await web.TCPSite(runner, "127.0.0.1", int(sys.argv[1])).start()
            yield SimpleNamespace(versions={}, packages=[], settings={})

    serve(start, run=actorkit.run, front_end=None)


if __name__ == "__main__":
    main()
