"""One small shop as an aiohttp application and as a FastAPI one, and the node's server around either."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp
from aiohttp import web
lazy from fastapi import Body, FastAPI, WebSocket
lazy from fastapi.responses import StreamingResponse

from actorkit import Rejected, State, StateActor, command, errors, published
from actorkit.cli.api_server import ApiServer
from actorkit.http import Allow, Api, current_system
from actorkit.http.hosting.host import HostOptions
from actorkit.problems import Problem


class Shelf(State):
    stock: int = 0


class TooFew(Rejected, code="too-few"):
    pass


class Item(StateActor[Shelf], name="hosted-item"):
    @command
    def add(self, units: int) -> int:
        if self.state.stock + units < 0:
            raise TooFew("The stock is too low.")
        self.state.stock += units
        return self.state.stock

    @command
    def crash(self) -> None:
        raise KeyError("10.0.0.7")

    @published
    def stock(self) -> int:
        return self.state.stock


ERRORS = {
    "rejected": lambda: TooFew("The stock is too low."),
    "overloaded": lambda: errors.Overloaded("a queue", limit=1, setting="a setting"),
    "unavailable": lambda: errors.Unavailable("hosted-item/tea", "10.0.0.7 is down"),
    "unknown": lambda: errors.OutcomeUnknown("hosted-item/tea", "10.0.0.7 is silent"),
    "problem": lambda: Problem(401, "sign-in", "Sign in first."),
    "bug": lambda: KeyError("10.0.0.7"),
}


class Shop:
    """The work of the routes, and what the tests can see of it."""

    def __init__(self):
        self.happened = []
        self.may_answer = asyncio.Event()

    async def add(self, id, units):
        return await current_system().get(Item, id).add(units)

    async def fail(self, error, after):
        if after == "write":
            await self.add("tea", 1)
        if error == "crash":
            await current_system().get(Item, "tea").crash()
        raise ERRORS[error]()

    async def wait(self):
        self.happened.append("waits")
        try:
            await self.may_answer.wait()
        except asyncio.CancelledError:
            self.happened.append("cancelled")
            raise
        return await self.add("tea", 1)

    @asynccontextmanager
    async def lifespan(self, app):
        # A task group must be left in the task that has entered it.
        async with asyncio.TaskGroup():
            task = asyncio.current_task()
            self.happened.append(f"opened {await self.add('visits', 1)}")
            yield
            assert asyncio.current_task() is task
            self.happened.append(f"closed {await self.add('visits', 1)}")


def api_of(system):
    return Api(system, entities={Item: [Item.add, Item.stock]}, authorize=lambda call: Allow("ann"))


def with_aiohttp(shop, system, **options):
    async def add(request):
        return web.json_response(await shop.add(request.match_info["id"], int(request.match_info["units"])))

    async def fail(request):
        await shop.fail(request.match_info["error"], request.query.get("after"))

    async def size(request):
        return web.json_response(len(await request.read()))

    async def wait(request):
        return web.json_response(await shop.wait())

    async def stream(request):
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b"first\n")
        await shop.wait()
        await response.write(b"%d\n" % await shop.add("tea", int(request.query["units"])))
        return response

    async def socket(request):
        if "denied" in request.query:
            raise ERRORS["problem"]()
        websocket = web.WebSocketResponse()
        await websocket.prepare(request)
        async for message in websocket:
            await websocket.send_json(await shop.add("tea", message.json()))
        return websocket

    async def lifespan(app):
        async with shop.lifespan(app):
            yield

    app = web.Application(**options)
    app.cleanup_ctx.append(lifespan)
    app.router.add_post("/stock/add/{id}/{units}", add)
    app.router.add_post("/fail/{error}", fail)
    app.router.add_post("/size", size)
    app.router.add_post("/wait", wait)
    app.router.add_get("/stream", stream)
    app.router.add_get("/socket", socket)
    app.add_subapp("/rpc", api_of(system).aiohttp())
    return app


def with_fastapi(shop, system, **options):
    app = FastAPI(lifespan=shop.lifespan, **options)

    @app.post("/stock/add/{id}/{units}")
    async def add(id: str, units: int) -> int:
        return await shop.add(id, units)

    @app.post("/fail/{error}")
    async def fail(error: str, after: str = "") -> None:
        await shop.fail(error, after)

    @app.post("/size")
    async def size(body: bytes = Body(media_type="application/octet-stream")) -> int:
        return len(body)

    @app.post("/wait")
    async def wait() -> int:
        return await shop.wait()

    @app.get("/stream")
    async def stream(units: int):
        async def chunks():
            yield b"first\n"
            await shop.wait()
            yield b"%d\n" % await shop.add("tea", units)

        return StreamingResponse(chunks(), media_type="text/event-stream")

    @app.websocket("/socket")
    async def socket(websocket: WebSocket):
        if "denied" in websocket.query_params:
            raise ERRORS["problem"]()
        await websocket.accept()
        while True:
            await websocket.send_json(await shop.add("tea", await websocket.receive_json()))

    app.mount("/rpc", api_of(system))
    return app


def set_least_grace(monkeypatch, seconds):
    for module in ("http.hosting.host", "cli.api_server"):
        monkeypatch.setattr(f"actorkit.{module}.GRACE_MIN_S", seconds)


class Served:
    def __init__(self, server, http):
        self.http = http
        self.address = server.address
        self._server = server
        self._stopping = None

    def stop(self, grace_s=0):
        if self._stopping is None:
            self._server.grace_ends_s = asyncio.get_running_loop().time() + grace_s
            self._stopping = asyncio.create_task(self._server.stop())
        return self._stopping


@asynccontextmanager
async def served(app, system, **options):
    server = ApiServer(app, system, HostOptions(**options))
    server.bind("127.0.0.1:0")
    async with aiohttp.ClientSession(f"http://{server.address}") as http:
        node = Served(server, http)
        try:
            await server.start()
            server.listen()
            yield node
        finally:
            await node.stop()
