"""What holds for every call: authentication, methods, sizes, types, errors; and the calls for operating a node."""

import asyncio
import gc
import gzip
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest
from aiohttp import web

from actorkit.errors import HandlerFailed, JournalUnavailable, OutcomeUnknown, Overloaded, Rejected, Unavailable
from actorkit.persistence.calls import Call
from actorkit.readmodel.view import View
from examples.capacity_service.entity import Pool
from tests.capacity_service.service import DOCUMENT, Client, serving, settings

pytestmark = pytest.mark.thorough

JSON = {"Content-Type": "application/json"}
CALLS = ("pools", "reserve", "release", "availability")


@pytest.mark.parametrize("call", CALLS)
async def test_bodies(service: Client, call: str) -> None:
    requests = [
        (b"{}" + b" " * 65_535, JSON, "request-too-large"),
        (b"", JSON, "invalid-request"),
        (b"[]", JSON, "invalid-request"),
        (b'{"unknown":1}', JSON, "invalid-request"),
        (b'{"\xff":1}', JSON, "invalid-request"),
        (b"{}", {"Content-Type": "text/plain"}, "unsupported-media-type"),
        (b"{}", {"Content-Type": "application/octet-stream"}, "unsupported-media-type"),
    ]
    for body, headers, problem in requests:
        reply = await service.request("POST", f"/rpc/{call}", data=body, headers=headers)
        assert reply.problem == problem, (body[:20], headers)


@pytest.mark.verifies("P13")
async def test_a_body_of_64_kib_is_taken(service: Client) -> None:
    body = b"{}" + b" " * 65_534
    assert (await service.request("POST", "/rpc/availability", data=body, headers=JSON)).status == 200


@pytest.mark.parametrize("chunked", [True, None])
@pytest.mark.parametrize(("size", "status"), [(65_536, 200), (65_537, 413)])
async def test_the_limit_of_a_body_holds_for_its_decompressed_size(
    service: Client, chunked: bool | None, size: int, status: int
) -> None:
    body = gzip.compress(b"{" + b" " * (size - 2) + b"}")
    headers = JSON | {"Content-Encoding": "gzip"}
    reply = await service.request("POST", "/rpc/availability", data=body, headers=headers, chunked=chunked)
    assert reply.status == status


async def test_a_probe_and_a_link_to_the_page_may_have_parameters(service: Client) -> None:
    assert (await service.get("/health/ready?x=1")).status == 200
    async with aiohttp.ClientSession() as session, session.get(f"{service.base}/?utm_source=mail") as page:
        assert page.status == 200


async def test_head_works_wherever_get_does(service: Client) -> None:
    await service.pool("p")
    async with aiohttp.ClientSession() as session:
        for path in ("/health/live", "/health/ready", "/rpc/pools/p", "/openapi.json"):
            async with session.head(service.base + path) as response:
                assert response.status == 200, path
    # The answer to GET has no end; that to HEAD has no body, so that the next answer is found after it.
    reader, writer = await asyncio.open_connection(*service.node.http_address.split(":"))
    for path in ("/rpc/availability/changes", "/health/live"):
        writer.write(f"HEAD {path} HTTP/1.1\r\nHost: {service.node.http_address}\r\n\r\n".encode())
    async with asyncio.timeout(10):
        for _ in range(2):
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
    writer.close()


@pytest.mark.verifies("P13")
@pytest.mark.parametrize(
    "headers", [{"Host": "evil.example"}, {"Origin": "http://evil.example"}, {"Host": "evil.example:80"}]
)
async def test_a_node_on_loopback_does_not_answer_pages_of_other_sites(
    service: Client, headers: dict[str, str]
) -> None:
    reply = await service.request("POST", "/rpc/availability", data=b"{}", headers={**JSON, **headers})
    assert (reply.status, reply.problem) == (403, "forbidden")
    own = {"Origin": service.base}
    assert (await service.request("POST", "/rpc/availability", data=b"{}", headers={**JSON, **own})).status == 200


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"])
async def test_methods(service: Client, method: str) -> None:
    for template, operations in DOCUMENT["paths"].items():
        if method.lower() not in operations:
            path = template.replace("{pool_id}", "p").replace("{reservation_id}", "p~x")
            reply = await service.request(method, path)
            assert (reply.status, reply.problem) == (405, "method-not-allowed")
            assert set(reply.headers["Allow"].lower().split(",")) - {"head"} == set(operations)


@pytest.mark.parametrize("path", ["/page", "/rpc", "/rpc/", "/rpc/pools/", "/rpc/pools/a/b", "/rpc/nothing", "/health"])
async def test_unknown_paths(service: Client, path: str) -> None:
    assert (await service.get(path)).problem == "not-found"


@pytest.mark.verifies("P13")
async def test_tokens(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    file.write_text("# two of them\nfirst\nsecond\n")
    node = settings(tmp_path, http_tokens=file)
    async with serving(node, token="second") as service:
        assert (await service.pool("p")).status == 200
        assert (await service.get("/openapi.json")).body == DOCUMENT
    async with serving(node) as service:
        for path in ("/rpc/pools/p", "/openapi.json", "/nothing"):
            reply = await service.request("GET", path)
            assert (reply.status, reply.headers["WWW-Authenticate"]) == (401, "Bearer")
        assert (await service.get("/health/live")).status == 200
        assert (await service.get("/health/ready")).status == 200
        wrong = await service.get("/rpc/pools/p", headers={"Authorization": "Bearer third"})
        assert wrong.problem == "unauthenticated"


# ----------------------------------------------------------------------------------------------- how calls may end


@pytest.mark.verifies("P10")
@pytest.mark.parametrize(
    ("error", "status", "problem", "retryable"),
    [
        (Overloaded("its mailbox", limit=1), 429, "overloaded", True),
        (Unavailable("pool/p", "nobody is there"), 503, "unavailable", True),
        (JournalUnavailable("the file is locked"), 503, "unavailable", True),
        (OutcomeUnknown("pool/p", "late"), 504, "outcome-unknown", False),
        (HandlerFailed("pool/p", "ValueError"), 500, "internal-error", False),
    ],
)
async def test_how_calls_may_end(
    service: Client, monkeypatch: pytest.MonkeyPatch, error: Exception, status: int, problem: str, retryable: bool
) -> None:
    async def fail(*args: object, **kwargs: object) -> Any:
        raise error

    def begin(call: Call[Any]) -> Any:
        call.close()
        return asyncio.ensure_future(fail())

    monkeypatch.setattr(service.node.system.region, "begin", begin)
    reply = await service.reserve("p")
    assert (reply.status, reply.problem, reply.body["retryable"]) == (status, problem, retryable)
    if status == 504:
        assert (await service.reserve("p", key="k")).body["retryable"] is True
        assert (await service.reserve("p", key="k" * 200)).body["retryable"] is True
    if status == 429:
        assert int(reply.headers["Retry-After"]) >= 1


async def test_a_read_model_that_is_behind(service: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    token = (await service.pool("p")).token

    async def behind(self: View[Any], id: str, *, version: int, deadline_s: float) -> None:
        assert (id, version) == ("p", 1)
        assert deadline_s <= 2.0
        raise TimeoutError

    monkeypatch.setattr(View, "wait_for", behind)
    reply = await service.post("availability", {}, token=token)
    assert (reply.status, reply.problem, reply.body["retryable"]) == (504, "read-model-behind", True)


async def test_calls_get_what_is_left_of_the_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(settings(tmp_path, request_deadline_s=4.5)) as service:
        region, deadlines = service.node.system.region, []
        original = region.begin

        def begin(call: Call[Any]) -> Any:
            deadlines.append(call.deadline_s)
            return original(call)

        monkeypatch.setattr(region, "begin", begin)
        await service.pool("p")
        await service.get("/rpc/pools/p")
        assert all(0 < deadline <= 4.5 for deadline in deadlines)
        assert len(deadlines) == 2


@pytest.mark.verifies("P9")
async def test_a_busy_node_refuses_calls_but_no_health_check(service: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await service.pool("p")
    monkeypatch.setattr(service.node.system, "admit", AsyncMock(side_effect=Overloaded("the node", limit=1)))
    reply = await service.reserve("p")
    assert (reply.status, reply.problem, reply.headers["Retry-After"]) == (429, "overloaded", "1")
    assert (await service.get("/health/ready")).status == 200
    monkeypatch.undo()
    assert (await service.reserve("p")).status == 200


async def test_a_body_that_stalls_gets_408(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorkit.http.hosting.host.BODY_TIMEOUT_S", 0.05)
    async with serving(settings(tmp_path)) as client, asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(*client.node.http_address.split(":"))
        head = "Host: localhost\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n"
        writer.write(f"POST /rpc/reserve HTTP/1.1\r\n{head}{{".encode())
        assert (await reader.readline()).startswith(b"HTTP/1.1 408 ")
        writer.close()


def live_requests() -> int:
    return sum(isinstance(each, web.Request | Rejected) for each in gc.get_objects())


async def test_requests_leave_nothing_to_the_garbage_collector(service: Client) -> None:
    await service.pool("p", 1)
    gc.collect()
    gc.disable()
    try:
        before = live_requests()
        for _ in range(10):
            await service.reserve("p")
            await service.reserve("p", 0)
            await service.pool_ids()
        assert live_requests() <= before + 1  # The connection holds its last request.
    finally:
        gc.enable()


@pytest.mark.verifies("callers disconnect")
async def test_a_client_that_hangs_up_in_its_body_causes_no_traceback(
    service: Client, caplog: pytest.LogCaptureFixture
) -> None:
    host, port = service.node.http_address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    head = "Content-Type: application/json\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"
    writer.write(f"POST /rpc/reserve HTTP/1.1\r\nHost: {host}:{port}\r\n{head}".encode())
    await reader.readline()
    writer.write_eof()
    await reader.read()
    writer.close()
    await service.pool("p", 5)
    assert "Traceback" not in caplog.text


async def test_a_client_that_hangs_up_cancels_no_write(service: Client) -> None:
    await service.pool("p", 5)
    host, port = service.node.http_address.split(":")
    _, writer = await asyncio.open_connection(host, int(port))
    body = b'{"pool_id":"p","reservation_id":"x"}'
    head = f"Host: {service.node.http_address}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    writer.write(f"POST /rpc/reserve HTTP/1.1\r\n{head}".encode() + body)
    await writer.drain()
    writer.transport.abort()
    async with asyncio.timeout(10):
        while (await service.get("/rpc/pools/p")).body["reserved"] == 0:
            await asyncio.sleep(0)


# ------------------------------------------------------------------------------------------------------- operations


async def test_health(service: Client) -> None:
    assert (await service.get("/health/live")).body == {"status": "live"}
    assert (await service.get("/health/ready")).body == {"status": "ready"}


async def test_a_node_that_leaves_is_not_ready_and_serves_what_still_comes(service: Client) -> None:
    await service.pool("p")
    await service.node.system.leave()
    reply = await service.get("/health/ready")
    assert (reply.status, reply.body["detail"]) == (503, "it is leaving")
    assert (await service.reserve("p")).status == 200
    assert (await service.get("/health/live")).status == 200


async def test_a_client_that_never_finishes_a_head_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorkit.http.hosting.aiohttp_server.IDLE_MAX_S", 0.05)
    async with serving(settings(tmp_path)) as client, asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(*client.node.http_address.split(":"))
        writer.write(b"GET /health/live HT")
        assert await reader.read() == b""
        writer.close()


async def test_a_request_on_an_idle_connection_of_a_node_that_closes_is_answered(service: Client) -> None:
    host, port = service.node.http_address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    stopping = asyncio.create_task(service.node.stop())
    with suppress(ConnectionError):
        while not stopping.done():
            (await asyncio.open_connection(host, int(port)))[1].close()
    writer.write(f"GET /health/live HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
    answer = await reader.read()
    assert answer.startswith(b"HTTP/1.1 200 ")
    assert b"\r\nConnection: close\r\n" in answer
    writer.close()
    await stopping


async def test_the_description(service: Client) -> None:
    document = (await service.get("/openapi.json")).body
    assert document["openapi"].startswith("3.1")
    assert sorted(document["paths"]) == sorted(DOCUMENT["paths"])


def test_the_service_uses_its_own_settings() -> None:
    assert Pool.settings.reservations_max >= 100_000
