"""Small applications that run under their own server and under the node. Each route is one behaviour.

``python -m tests.http.hosting.compared FACTORY PORT`` runs one under its own server.
"""

import asyncio
import decimal
import logging
import multiprocessing
import sys
import time
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar

from aiohttp import web
lazy from fastapi import FastAPI, Request

from actorkit import ActorSystem
from actorkit.http import current_system
from tests.http.hosting.applications import Item

decimal.getcontext().rounding = decimal.ROUND_HALF_UP
set_by = ContextVar("set_by")
set_by.set("import")
for name in ("uvicorn.access", "aiohttp.access"):
    logging.getLogger(name).setLevel(logging.INFO)
    logging.getLogger(name).addHandler(logging.StreamHandler(sys.stdout))
found = {}


async def rounding():
    return str(round(decimal.Decimal("0.125"), 2))


async def context():
    before = set_by.get()
    set_by.set("request")
    return before


async def command():
    return await found["tea"].add(1)


async def rejection():
    await found["tea"].add(-100)


async def bug_in_command():
    await found["tea"].crash()


async def bug_in_route():
    raise KeyError


async def tracked():
    return found.pop("error", None)


async def subprocess():
    child = await asyncio.create_subprocess_exec("sleep", "600")
    child.terminate()
    return await child.wait()


async def fork():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    child.start()
    child.terminate()
    await asyncio.to_thread(child.join)
    return child.exitcode


ROUTES = {
    each.__name__: each
    for each in (rounding, context, command, rejection, bug_in_command, bug_in_route, tracked, subprocess, fork)
}


@asynccontextmanager
async def lifespan(app):
    set_by.set("lifespan")
    async with AsyncExitStack() as opened:
        if __name__ == "__main__":
            system = await opened.enter_async_context(ActorSystem(shards=1, operations=""))
        else:
            system = current_system()
        found["tea"] = system.get(Item, "tea")
        await found["tea"].add(10)
        yield
        print("closed with", await found["tea"].add(0))


async def track_errors(request, handler):
    try:
        return await handler(request)
    except Exception as error:
        found["error"] = type(error).__name__
        raise


def create_fastapi(*, settings=None):
    assert settings is None
    app = FastAPI(lifespan=lifespan)
    app.middleware("http")(track_errors)

    @app.post("/{name}")
    async def answer(name: str, request: Request):
        await request.body()
        return await ROUTES[name]()

    return app


async def create_aiohttp():
    async def answer(request):
        await request.read()
        return web.json_response(await ROUTES[request.match_info["name"]]())

    async def run(app):
        async with lifespan(app):
            yield

    app = web.Application(middlewares=[web.middleware(track_errors)])
    app.cleanup_ctx.append(run)
    app.router.add_post("/{name}", answer)
    return app


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    if sys.argv[1] == "create_aiohttp":
        web.run_app(create_aiohttp(), host="127.0.0.1", port=int(sys.argv[2]))
    else:
        import uvicorn

        uvicorn.run(create_fastapi, factory=True, port=int(sys.argv[2]), log_config=None)
