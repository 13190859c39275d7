"""What httptools and a plain socket would get wrong."""

import asyncio
import socket
from contextlib import suppress

import httpx
import pytest

from actorkit.http import Listener
from tests.http.hosting.applications import api_of, served

pytestmark = pytest.mark.thorough

HEAD = b"POST /rpc/hosted-item/tea/add HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
OFFER = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n"
SIZED = b'Content-Length: 11\r\n\r\n{"units":5}'
CHUNKED = b'Transfer-Encoding: chunked\r\n\r\nb\r\n{"units":5}\r\n0\r\n\r\n'


async def test_a_request_that_offers_http_2_keeps_its_body(app, system):
    async with served(app, system) as node:
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        for stock, rest in ((5, SIZED), (10, OFFER + SIZED), (15, OFFER + CHUNKED), (20, SIZED)):
            writer.write(HEAD + rest)
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            assert await reader.readexactly(int(head.split(b"content-length:")[1].split()[0])) == b"%d" % stock
        writer.close()


async def test_a_connection_sends_small_writes_at_once():
    accepted = asyncio.get_running_loop().create_future()

    class Noting(asyncio.Protocol):
        def connection_made(self, transport):
            accepted.set_result(transport)

    listener = Listener("127.0.0.1", 0)
    listener.start(Noting)
    with socket.create_connection((listener.host, listener.port)):
        transport = await accepted
        has_no_delay = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        transport.close()
    await listener.stop()
    assert has_no_delay


@pytest.mark.parametrize("rest", [SIZED, CHUNKED], ids=["sized", "chunked"])
async def test_the_body_of_an_offer_may_arrive_after_its_head(app, system, rest):
    """https://github.com/Kludex/uvicorn/pull/3064"""
    framing, _, body = rest.partition(b"\r\n\r\n")
    async with served(app, system) as node:
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(HEAD + OFFER + b"Expect: 100-continue\r\n" + framing + b"\r\n\r\n")
        assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
        writer.write(body)
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        assert await reader.readexactly(1) == b"5"
        writer.close()


@pytest.mark.parametrize("offer", [b"", OFFER], ids=["plain", "offer"])
async def test_headers_have_a_limit(app, system, offer):
    async with served(app, system) as node:
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(HEAD + offer + b"Cookie: " + b"a" * 70_000)
        with suppress(ConnectionResetError):
            async with asyncio.timeout(30):
                assert b" 400 " in await reader.read()
        writer.close()


async def test_an_api_runs_no_command_whose_body_another_server_has_dropped(system):
    headers = {"Upgrade": "h2c", "Content-Type": "application/json", "Content-Length": "11"}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api_of(system)), base_url="http://a") as http:
        response = await http.post("/hosted-item/tea/add", headers=headers)
    assert response.status_code == 400
    assert "Upgrade" in response.json()["detail"]
