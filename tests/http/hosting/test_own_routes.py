"""A route that is written by hand gets what a generated one has, in both frameworks, under the node and `hosted`."""

import asyncio
import gc
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from prometheus_client import REGISTRY

import actorkit
from actorkit import Run, State, StateActor, command, errors, workflow
from actorkit.http import Allow, ApiSettings, StreamEvent, authorize, configure_routes, current_system, read_your_writes
from actorkit.http.hosting.host import Host
from actorkit.problems import Problem
from actorkit.testing import hosted
from tests.http.hosting.applications import Item, api_of, served
from tests.support.tuning import tuned
from tests.support.waiting import until

ANN = {"Authorization": "ann"}
BOB = {"Authorization": "bob"}
TOKEN = "X-Consistency-Token"


class Nothing(State):
    pass


class Witness(StateActor[Nothing], name="hosted-witness"):
    @command
    def seen(self) -> dict[str, str]:
        return dict(actorkit.current_context())


@workflow
async def hosted_ride(run: Run, bike: str) -> str:
    return f"rode {bike}"


class Bikes:
    """The routes. Each gets the caller and the last segment of its path."""

    def __init__(self):
        self.users = {"ann": Allow("ann"), "bob": Allow("bob"), "eve": Allow("eve", in_context=False)}
        self.users["staff"] = Allow("staff", any_run=True)
        self.happened = []

    def check(self, request):
        if "Authorization" not in request.headers:
            raise Problem(401, "unauthenticated", "Sign in first.")
        return self.users.get(request.headers["Authorization"])

    async def answer(self, name, request, value, respond):
        caller = await authorize(self.check, request)
        if value == "guarded":
            caller = await authorize(lambda _: Allow("ann"), request)
        if value == "written":
            await self.add(caller, 1)
        if name == "stream":
            return await caller.stream(self.events(value))
        return respond(await getattr(self, name)(caller, value))

    async def add(self, caller, units):
        return await current_system().get(Item, "tea").add.options(idempotency_key=caller.key)(int(units))

    async def both(self, caller, units):
        return [await current_system().get(Item, id).add(int(units)) for id in ("tea", "jam")]

    async def lose(self, caller, keys):
        await self.add(caller, 1)
        if keys == "some":
            await current_system().get(Item, "tea").add(1)
        raise errors.Unavailable("hosted-item/jam", "its node is down")

    async def write_and_read(self, caller, _):
        await self.add(caller, 1)
        return await self.stock(caller, "tea")

    async def watch_and_lose(self, caller, id):
        await caller.run(hosted_ride, id)
        raise errors.Unavailable("hosted-item/jam", "its node is down")

    async def context(self, caller, _):
        return await current_system().get(Witness, "w").seen()

    async def stock(self, caller, id):
        view = current_system().view(Item.stock)
        await read_your_writes(view)
        return view.get(id).value

    async def start(self, caller, id):
        return await (await caller.start(hosted_ride, id, "b-1")).result()

    async def result(self, caller, id):
        return await (await caller.run(hosted_ride, id)).result()

    async def events(self, kind):
        try:
            while kind == "endless":
                yield "x" * 100_000
            if kind == "large":
                yield "x" * 10_000_000
                return
            if kind == "lose":
                await current_system().get(Item, "tea").add(1)
                raise errors.Unavailable("hosted-item/jam", "its node is down")
            if kind == "all":
                yield {"free": 3}
                yield [StreamEvent(1, "dock", "7"), StreamEvent("a\u2028b")]
                await current_system().get(Item, "tea").add(-1)
            self.happened.append("waits")
            await asyncio.Event().wait()
        finally:
            self.happened.append("closed")


def with_aiohttp(bikes):
    async def route(request):
        return await bikes.answer(request.match_info["name"], request, request.match_info["value"], web.json_response)

    app = web.Application()
    app.router.add_post("/bikes/{name}/{value}", route)
    return app


def with_fastapi(bikes):
    from fastapi import FastAPI, Request  # noqa: PLC0415

    app = FastAPI()

    @app.post("/bikes/{name}/{value}")
    async def route(name: str, value: str, request: Request):
        return await bikes.answer(name, request, value, lambda answer: answer)

    return app


def with_middleware(bikes):
    app = with_fastapi(bikes)

    @app.middleware("http")
    async def pass_on(request, call_next):
        return await call_next(request)

    return app


@pytest.fixture
def bikes():
    return Bikes()


@pytest.fixture(params=[with_aiohttp, pytest.param(with_fastapi, marks=pytest.mark.thorough)])
def serving(request, bikes, system):
    @asynccontextmanager
    async def serve(**rules):
        app = request.param(bikes)
        configure_routes(app, statuses={"too-few": 410}, **rules)
        async with served(app, system) as node:
            yield node

    return serve


async def post(http, path, headers):
    async with http.post(f"/bikes/{path}", headers=headers) as response:
        return response.status, await response.json(content_type=None), response.headers


async def test_a_route_has_its_user_and_their_keys(serving):
    key = {"Idempotency-Key": "k-1"}
    async with serving() as node:
        assert (await post(node.http, "add/1", {}))[0] == 401
        assert (await post(node.http, "add/1", {"Authorization": "nobody"}))[0] == 403
        assert [(await post(node.http, "add/1", user | key))[1] for user in (ANN, ANN, BOB)] == [1, 1, 2]
        assert (await post(node.http, "add/1", ANN | {"Idempotency-Key": "k" * 257}))[0] == 400
        assert (await post(node.http, "context/-", ANN))[1] == {"user": "ann"}
        assert (await post(node.http, "context/-", {"Authorization": "eve"}))[1] == {}
        assert (await post(node.http, "add/-9", ANN))[0] == 410


async def test_a_run_belongs_to_the_user_who_started_it(serving):
    async with serving() as node:
        assert [(await post(node.http, "start/r-1", ANN))[1] for _ in range(2)] == ["rode b-1"] * 2
        assert (await post(node.http, "start/r-1", BOB))[0] == 409
        assert (await post(node.http, "result/r-1", BOB))[0] == 404
        assert (await post(node.http, "result/r-2", ANN))[0] == 404
        assert (await post(node.http, "result/r-1", {"Authorization": "staff"}))[1] == "rode b-1"


async def test_answers_have_tokens_and_hints_and_are_counted(serving):
    labels = {"method": "POST", "route": "/bikes/{name}/{value}", "status": "410"}

    def rejections():
        return REGISTRY.get_sample_value("actorkit_http_request_duration_seconds_count", labels) or 0

    async with serving() as node:
        _, _, wrote = await post(node.http, "add/5", ANN)
        assert wrote["Entity-Owner"] == wrote["Served-By"]
        _, stock, read = await post(node.http, "stock/tea", ANN | {TOKEN: wrote[TOKEN]})
        assert stock == 5
        assert TOKEN not in read

        _, _, several = await post(node.http, "both/1", ANN)
        assert "Entity-Owner" not in several
        _, _, merged = await post(node.http, "add/1", ANN | {TOKEN: several[TOKEN]})
        assert merged[TOKEN] == several[TOKEN]

        assert (await post(node.http, "add/1", ANN | {TOKEN: "damaged"}))[0] == 400
        before = rejections()
        _, _, rejected = await post(node.http, "add/-8", ANN)
        assert rejected[TOKEN] == wrote[TOKEN]
        assert rejections() == before + 1


@pytest.mark.thorough
@pytest.mark.parametrize(("keys", "is_retryable"), [("all", True), ("some", False)])
async def test_a_request_that_has_written_is_retryable_only_if_each_write_has_its_key(serving, keys, is_retryable):
    async with serving() as node:
        status, problem, _ = await post(node.http, f"lose/{keys}", ANN | {"Idempotency-Key": "k-1"})
    assert status == 504
    assert problem["retryable"] is is_retryable


@pytest.mark.thorough
async def test_no_problem_of_the_library_invites_a_second_write(serving, system, monkeypatch):
    async def stay_behind(*_, **__):
        raise TimeoutError

    monkeypatch.setattr(type(system.view(Item.stock)), "caught_up", stay_behind)
    async with serving(settings=ApiSettings(user_streams_max=1)) as node:
        assert (await post(node.http, "stock/tea", ANN))[0] == 503
        assert (await post(node.http, "write_and_read/-", ANN | {"Idempotency-Key": "k-1"}))[0] == 503
        assert (await post(node.http, "write_and_read/-", ANN))[1]["retryable"] is False
        async with node.http.post("/bikes/stream/lose", headers=BOB) as response:
            assert '"retryable":false' in await response.text()
        async with node.http.post("/bikes/stream/quiet", headers=ANN):
            assert (await post(node.http, "stream/written", ANN))[1]["retryable"] is False


@pytest.mark.thorough
async def test_reading_a_run_is_no_write(serving):
    async with serving() as node:
        await post(node.http, "start/r-1", ANN)
        assert (await post(node.http, "watch_and_lose/r-1", ANN))[0] == 503


@pytest.mark.thorough
async def test_a_busy_node_answers_unshed_paths(serving, system, monkeypatch):
    async def refuse(*_):
        raise errors.Overloaded("a queue", limit=1, setting="a setting")

    async with serving(unshed=["/bikes/context/health"]) as node:
        monkeypatch.setattr(system.region.shedder, "admit", refuse)
        assert (await post(node.http, "context/health", ANN))[0] == 200
        status, _, headers = await post(node.http, "context/other", ANN)
    assert status == 429
    assert "Served-By" in headers


async def test_a_stream_sends_its_events_and_then_its_error(serving, bikes):
    async with serving() as node, node.http.post("/bikes/stream/all", headers=ANN) as response:
        text = await response.text()
    events, problem = text.split("event: problem\n")
    assert response.headers["Content-Type"] == "text/event-stream"
    assert events == 'retry: 1000\ndata: {"free":3}\n\nid: 7\nevent: dock\ndata: 1\n\ndata: "a\\u2028b"\n\n'
    assert '"status":410' in problem
    assert bikes.happened == ["closed"]


@pytest.mark.thorough
@pytest.mark.parametrize("end", ["token", "node", "client"])
async def test_a_quiet_stream_has_heartbeats_and_a_limit_and_ends(serving, bikes, end):
    settings = tuned(ApiSettings, heartbeat_s=0.01, reauthorize_s=0.05, user_streams_max=1)
    async with serving(settings=settings) as node, node.http.post("/bikes/stream/quiet", headers=ANN) as response:
        await response.content.readuntil(b":\n\n")
        assert (await post(node.http, "stream/quiet", ANN))[0] == 429
        if end == "client":
            response.close()
        else:
            if end == "token":
                del bikes.users["ann"]
            else:
                node.stop()
            await response.read()  # It raises if the stream is broken off.
        await until(lambda: bikes.happened == ["waits", "closed"])


@pytest.mark.thorough
async def test_a_stream_ends_with_any_check_of_its_request(serving, bikes):
    settings = tuned(ApiSettings, reauthorize_s=0.05)
    async with serving(settings=settings) as node, node.http.post("/bikes/stream/guarded", headers=ANN):
        del bikes.users["ann"]
        await until(lambda: "closed" in bikes.happened)


@pytest.mark.thorough
@pytest.mark.parametrize("framework", [with_aiohttp, with_fastapi, with_middleware])
async def test_a_stream_and_its_connection_end_if_the_client_stops_reading(framework, bikes, system, monkeypatch):
    monkeypatch.setattr("actorkit.http.asgi.POLL_S", 0.05)
    sockets = []
    monkeypatch.setattr(Host, "begin_stream", lambda *given: sockets.append(given[-1].get_extra_info("socket")))
    app = framework(bikes)
    # A shorter limit could expire during a pause of this process, while the socket still has room.
    configure_routes(app, settings=tuned(ApiSettings, heartbeat_s=0.01, stalled_s=1))
    async with served(app, system) as node, node.http.post("/bikes/stream/endless", headers=ANN):
        await until(lambda: bikes.happened == ["closed"])
        await until(lambda: sockets[0].fileno() == -1)


@pytest.mark.thorough
async def test_a_slow_client_gets_the_end_of_a_stream(serving, bikes, monkeypatch):
    monkeypatch.setattr("actorkit.http.asgi.POLL_S", 0.001)
    async with serving() as node, node.http.post("/bikes/stream/large", headers=ANN) as response:
        received = 0
        while part := await response.content.read(4_096):
            received += len(part)
            await asyncio.sleep(0)
    assert received > 10_000_000


@pytest.mark.thorough
async def test_the_metric_has_the_prefix_of_an_included_router(bikes, system):
    from fastapi import FastAPI  # noqa: PLC0415

    app = FastAPI()
    app.include_router(with_fastapi(bikes).router, prefix="/v2")
    configure_routes(app)
    async with served(app, system) as node:
        await node.http.post("/v2/bikes/add/1", headers=ANN)
    labels = {"method": "POST", "route": "/v2/bikes/{name}/{value}", "status": "200"}
    assert REGISTRY.get_sample_value("actorkit_http_request_duration_seconds_count", labels) == 1


def test_an_event_cannot_forge_another():
    with pytest.raises(ValueError, match="line break"):
        StreamEvent(1, id="7\n\ndata: forged")


async def test_authorize_says_that_it_needs_a_host(bikes):
    with pytest.raises(errors.ConfigurationError, match="hosted"):
        await authorize(bikes.check, None)


async def test_hosted_applies_the_rules_to_aiohttp(bikes):
    app = with_aiohttp(bikes)
    configure_routes(app, statuses={"too-few": 410})
    async with TestClient(TestServer(hosted(app))) as http:
        assert (await post(http, "context/-", ANN))[1] == {"user": "ann"}
        status, _, headers = await post(http, "add/-1", ANN)
    assert status == 410
    assert TOKEN in headers


@pytest.mark.thorough
@pytest.mark.parametrize("is_middleware", [False, True])
def test_hosted_applies_the_rules_to_fastapi(bikes, is_middleware):
    from fastapi.testclient import TestClient  # noqa: PLC0415

    app = with_fastapi(bikes)
    configure_routes(app, statuses={"too-few": 410})
    if is_middleware:
        app.add_middleware(hosted)
    with TestClient(app if is_middleware else hosted(app)) as http:
        assert http.post("/bikes/context/-", headers=ANN).json() == {"user": "ann"}
        assert http.post("/bikes/add/-1", headers=ANN).status_code == 410
        assert "event: problem" in http.post("/bikes/stream/all", headers=ANN).text


@pytest.mark.thorough
@pytest.mark.parametrize("units", [1, -1_000], ids=["answer", "rejection"])
@pytest.mark.parametrize("way", ["aiohttp", "fastapi", "api", "mounted api"])
async def test_no_way_in_leaves_cycles(way, units, bikes, system):
    path = f"/bikes/add/{units}"
    if way == "api":
        app = api_of(system)
        path = "/hosted-item/tea/add"
    else:
        app = with_aiohttp(bikes) if way == "aiohttp" else with_fastapi(bikes)
        configure_routes(app)
    if way == "mounted api":
        app.mount("/rpc", api_of(system))
        path = "/rpc/hosted-item/tea/add"
    body = b'{"units":%d}' % units
    head = f"POST {path} HTTP/1.1\r\nHost: a\r\nAuthorization: ann\r\nContent-Type: application/json\r\n"

    async def send(count):
        """Without a client library, which has cycles of its own."""
        for _ in range(count):
            writer.write(b"%bContent-Length: %d\r\n\r\n%b" % (head.encode(), len(body), body))
            answer = (await reader.readuntil(b"\r\n\r\n")).lower()
            assert answer.startswith(b"http/1.1 200" if units > 0 else b"http/1.1 409")
            await reader.readexactly(int(answer.split(b"content-length:")[1].split()[0]))

    async with served(app, system) as node:
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        await send(3)
        garbage = []
        gc.collect()
        gc.disable()
        try:
            for _ in range(2):  # One round may also collect the remains of an earlier test.
                await send(100)
                garbage.append(gc.collect())
        finally:
            gc.enable()
            writer.close()
    assert min(garbage) < 100
