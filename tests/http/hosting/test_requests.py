"""The node's rules for the requests of an aiohttp or a FastAPI application."""

import asyncio
import decimal
import gzip
import logging
from contextlib import asynccontextmanager, closing
from contextvars import Context

import aiohttp
import pytest
from aiohttp import web

from actorkit import ActorSystem
from actorkit._util.decimals import node_decimals
from actorkit.cli.api_server import ApiServer
from actorkit.http.file_budget import FileBudget
from actorkit.remoting.security import host_and_port
from tests.http.hosting.applications import ERRORS, Item, served, with_aiohttp
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


def alarms(logs):
    return [line["event"] for line in logs if line["log_level"] in ("warning", "error")]


@asynccontextmanager
async def sent(node, data):
    reader, writer = await asyncio.open_connection(*host_and_port(node.address))
    with closing(writer):
        writer.write(data)
        yield reader


async def test_errors_become_problems_that_hide_the_cluster(app, system, logs):
    expected = {"rejected": 409, "overloaded": 429, "unavailable": 503, "unknown": 504, "problem": 401}
    async with served(app, system) as node:
        for error, status in expected.items():
            async with node.http.post(f"/fail/{error}") as response:
                assert response.status == status
                assert response.content_type == "application/problem+json"
                assert ("Retry-After" in response.headers) == (status == 429)
                assert (await response.json())["retryable"] == (status in (429, 503))
                assert "10.0.0.7" not in await response.text()
        assert alarms(logs) == []
        async with node.http.post("/fail/bug") as response:
            assert response.status == 500
            assert "10.0.0.7" not in await response.text()
    assert alarms(logs) == ["http.server_error"]


async def test_a_request_that_has_written_is_not_called_safe_to_repeat(app, system):
    async with served(app, system) as node:
        for error in ("overloaded", "unavailable"):
            async with node.http.post(f"/fail/{error}?after=write") as response:
                assert response.status == 504
                assert (await response.json())["retryable"] is False
        async with node.http.post("/fail/crash?after=write") as response:
            assert response.status == 500
            assert "may have been executed" in (await response.json())["detail"]
        # The next request on the connection has written nothing.
        async with node.http.post("/fail/unavailable") as response:
            assert response.status == 503


async def test_a_request_whose_only_command_was_refused_is_safe_to_repeat(app, system, monkeypatch):
    def refuse(call):
        call.fail(ERRORS["overloaded"]())
        return True

    async with served(app, system) as node:
        with monkeypatch.context() as patch:
            patch.setattr(system.region.shedder, "holds_back", refuse)
            patch.setattr(system.region.shedder, "countdown", 0)
            async with node.http.post("/stock/add/tea/1") as response:
                assert response.status == 429
                assert (await response.json())["retryable"] is True


async def test_each_request_is_admitted_once_and_a_refused_one_reaches_no_route(app, system, shop, monkeypatch):
    transports = []
    refusals = []

    async def admit(self, *, transport):
        transports.append(transport)
        if refusals:
            raise refusals.pop()

    monkeypatch.setattr(ActorSystem, "admit", admit)
    async with served(app, system) as node:
        async with node.http.post("/rpc/hosted-item/tea/add", json={"units": 2}) as response:
            assert await response.json() == 2
        [transport] = transports
        assert transport.get_extra_info("sockname")[1] == host_and_port(node.address)[1]
        refusals.append(ERRORS["overloaded"]())
        async with node.http.post("/wait") as response:
            assert response.status == 429
        refusals.append(ERRORS["overloaded"]())
        with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
            await node.http.ws_connect("/socket")
    assert "waits" not in shop.happened


async def test_a_large_body_gets_413_with_or_without_a_length(app, system, logs):
    async def chunks(count):
        for _ in range(count):
            yield b"x" * 50

    async with served(app, system, body_max_bytes=100) as node:
        for body, status in [(b"x" * 100, 200), (b"x" * 101, 413), (chunks(2), 200), (chunks(3), 413), (b"x", 200)]:
            async with node.http.post("/size", data=body) as response:
                assert response.status == status
    assert alarms(logs) == []


async def test_an_aiohttp_handler_that_streams_the_body_has_the_same_limit(system, shop, logs):
    async def count(request):
        shop.happened.append("reads")
        return web.json_response(sum([len(chunk) async for chunk in request.content.iter_any()]))

    app = with_aiohttp(shop, system)
    app.router.add_post("/count", count)
    chunked = b"POST /count HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    end = b"0\r\n\r\n"
    async with served(app, system, body_max_bytes=100) as node:
        for size, last, status in [(100, end, 200), (101, end, 413), (101, b"", 413)]:
            shop.happened.clear()
            reader, writer = await asyncio.open_connection(*host_and_port(node.address))
            with closing(writer):
                writer.write(chunked)
                await until(lambda: "reads" in shop.happened)
                writer.write(b"%x\r\n%s\r\n%s" % (size, b"x" * size, last))
                assert (await reader.readline()).startswith(b"HTTP/1.1 %d" % status)
        for size, status in [(100, 200), (10_000, 413)]:
            body = gzip.compress(b"x" * size)
            async with node.http.post("/count", data=body, headers={"Content-Encoding": "gzip"}) as response:
                assert response.status == status
    assert alarms(logs) == []


async def test_a_mounted_api_answers_a_large_chunked_body_with_413(app, system):
    head = (
        b"POST /rpc/hosted-item/tea/add HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
        b"Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
    async with served(app, system, body_max_bytes=100) as node:
        reader, writer = await asyncio.open_connection(*host_and_port(node.address))
        with closing(writer):
            writer.write(head)
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b'70\r\n%s{"units": 2}\r\n0\r\n\r\n' % (b" " * 100))
            assert (await reader.readline()).startswith(b"HTTP/1.1 413")


async def test_a_raised_limit_keeps_what_a_middleware_stores_for_the_response(system, shop):
    key = web.RequestKey("trace", str)

    @web.middleware
    async def trace(request, handler):
        request[key] = "t-1"
        return await handler(request)

    async def add_header(request, response):
        response.headers["X-Trace"] = request.get(key, "lost")

    app = with_aiohttp(shop, system, middlewares=[trace])
    app.on_response_prepare.append(add_header)
    async with served(app, system, body_max_bytes=1 << 21) as node, node.http.post("/size") as response:
        assert response.headers["X-Trace"] == "t-1"


@pytest.mark.parametrize(
    ("options", "limits", "status"),
    [
        ({}, {}, 413),
        ({"client_max_size": 1 << 21}, {}, 200),
        ({"client_max_size": 0}, {}, 200),
        ({}, {"body_max_bytes": 1 << 21}, 200),
    ],
)
async def test_either_aiohttp_or_the_node_raises_the_limit(system, shop, options, limits, status):
    async with (
        served(with_aiohttp(shop, system, **options), system, **limits) as node,
        sent(node, b"POST /size HTTP/1.1\r\nHost: a\r\nContent-Length: 1100000\r\n\r\n" + b"x" * 1_100_000) as reader,
    ):
        assert (await reader.readline()).startswith(b"HTTP/1.1 %d" % status)


async def test_a_slow_body_gets_408_but_a_slow_route_does_not(app, system, shop, logs):
    async with served(app, system, body_timeout_s=0.05) as node:
        waiting = asyncio.ensure_future(node.http.post("/wait", data=b"x"))
        await until(lambda: "waits" in shop.happened)
        async with sent(node, b"POST /size HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nx") as reader:
            assert (await reader.readline()).startswith(b"HTTP/1.1 408")
        shop.may_answer.set()
        async with await waiting as response:
            assert response.status == 200
    assert alarms(logs) == []


async def test_a_client_that_leaves_or_speaks_no_http_logs_no_error_and_no_secret(app, system, logs):
    async with served(app, system) as node:
        head = b"POST /size HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
        async with sent(node, head) as reader:
            assert (await reader.readline()).startswith(b"HTTP/1.1 100")
        async with node.http.ws_connect("/socket"):
            pass
        async with sent(node, b"GET / HTTP/1.1\r\nAuthorization : hunter2\r\n\r\n") as reader:
            assert b" 400 " in await reader.readline()
    assert set(alarms(logs)) <= {"http.server_warning"}
    assert "hunter2" not in repr(logs)


async def test_the_root_loggers_level_does_not_turn_the_access_log_on(app, system, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    for name, value in {"level": logging.NOTSET, "handlers": [], "propagate": True}.items():
        monkeypatch.setattr(logging.getLogger("uvicorn.access"), name, value)  # Other tests' servers change them.
    async with served(app, system) as node, node.http.post("/stock/add/tea/1?key=hunter2"):
        pass
    assert "hunter2" not in caplog.text


async def test_a_request_cannot_change_the_precision_of_the_next(app, system, shop):
    async def add(id, units):
        decimal.getcontext().prec += units
        return decimal.getcontext().prec

    with decimal.localcontext(prec=10):
        async with served(app, system) as node:
            shop.add = add
            for _ in range(2):
                async with node.http.post("/stock/add/tea/1") as response:
                    assert await response.json() == 11


async def test_the_rounding_of_an_aiohttp_start_up_reaches_the_entities():
    async def round_up(app):
        decimal.getcontext().rounding = decimal.ROUND_UP

    app = web.Application()
    app.on_startup.append(round_up)
    system = ActorSystem("memory://", shards=2, operations="")
    program = Context()
    server = program.run(ApiServer, app, system)
    server.bind("127.0.0.1:0")
    try:
        await asyncio.create_task(system.start(), context=program.copy())
        await asyncio.create_task(server.start(), context=program.copy())
        assert node_decimals.run(decimal.getcontext).rounding == decimal.ROUND_UP
    finally:
        await server.stop()
        await system.stop()


async def test_a_connection_without_a_request_is_closed(app, system, monkeypatch):
    for module in ("aiohttp_server", "uvicorn_server"):
        monkeypatch.setattr(f"actorkit.http.hosting.{module}.IDLE_MAX_S", 0.05)
    monkeypatch.setattr("actorkit.http.hosting.uvicorn_server._SWEEP_S", 0.01)
    async with served(app, system) as node, sent(node, b"GET / HT") as reader:
        assert await reader.read() == b""


async def test_a_stream_arrives_in_parts_and_an_error_breaks_it(app, system, shop, logs):
    async with served(app, system) as node:
        async with node.http.get("/stream?units=1") as response:
            assert await response.content.readline() == b"first\n"
            shop.may_answer.set()
            assert await response.read() == b"2\n"
        with pytest.raises(aiohttp.ClientPayloadError):
            async with node.http.get("/stream?units=-9", raise_for_status=True) as response:
                await response.read()
    assert len(alarms(logs)) == 1


async def test_a_websocket_calls_entities_and_an_error_closes_it(app, system, logs):
    async with served(app, system) as node:
        async with node.http.ws_connect("/socket") as websocket:
            await websocket.send_json(3)
            assert await websocket.receive_json() == 3
            await websocket.send_json(-4)
            closed = await websocket.receive()
        assert closed.data == 1008
        assert closed.extra == "too-few"
        with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
            await node.http.ws_connect("/socket?denied")
    assert alarms(logs) == []


async def test_streams_leave_open_files_to_short_requests(app, system, monkeypatch):
    monkeypatch.setattr(FileBudget, "admits_stream", lambda _, open_streams: open_streams < 1)
    async with served(app, system) as node, node.http.ws_connect("/socket"):
        async with node.http.get("/stream?units=1", headers={"Accept": "text/event-stream"}) as response:
            assert response.status == 429
        async with node.http.post("/stock/add/tea/1") as response:
            assert response.status == 200
    assert await system.get(Item, "tea").add(0) == 1
