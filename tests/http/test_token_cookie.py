"""The cookie with a browser's write token, and what the tokens and cursors of a request can reveal."""

from base64 import urlsafe_b64encode
from contextlib import asynccontextmanager
from dataclasses import dataclass
from hashlib import blake2b
from random import Random

import msgspec
import pytest
from aiohttp import DummyCookieJar, web
from aiohttp.test_utils import TestClient as HttpClient
from aiohttp.test_utils import TestServer as HttpServer

from actorkit import Event, PersistentActor, State, applies, by, by_range, command, published
from actorkit._base.ids import PersistenceId
from actorkit._base.write_tokens import JOINED_MAX, Scope, token_of
from actorkit.errors import ConfigurationError
from actorkit.http import Allow, Api
from actorkit.http.token_cookie import WriteTokenCookie, request_token
from actorkit.readmodel import View
from tests.http.servers import client_of, problem, uvicorn_of


class Offered(Event):
    value: int


class Offer(State):
    value: int = 0

    @applies(Offered)
    def offered(self, event: Offered) -> None:
        self.value = event.value


@dataclass
class Row:
    owner: str
    value: int


class Bid(PersistentActor[Offer, Offered]):
    @command
    def offer(self, value: int) -> None:
        self.emit(Offered(value))

    @published(indexes=[by("owner"), by_range("value")])
    def rows(self) -> Row | None:
        if not self.state.value:
            return None
        return Row(self.entity_id[0], self.state.value)


async def write_and_list(system, ids):
    for id in ids:
        await system.get(Bid, id).offer(1)
    scope = Scope(request_token(), ["Bid"], 4)
    return "".join(id for id in "abc" if scope.covers(f"Bid/{id}"))


async def ask_asgi(system, ids, cookie, scheme="http", **options):
    sent = []

    async def app(scope, receive, send):
        covered = await write_and_list(system, ids)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": covered.encode()})

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "scheme": scheme, "headers": [(b"cookie", cookie.encode())]}
    await WriteTokenCookie(app, **options)(scope, None, send)
    return sent[1]["body"].decode(), [value.decode() for _, value in sent[0].get("headers", [])]


@pytest.mark.parametrize("kind", ["asgi", "returned", "raised", "streamed"])
async def test_the_cookie_collects_writes_and_survives_damage(system, kind):
    async def handler(request):
        covered = await write_and_list(system, request.query["ids"])
        if kind == "raised":
            raise web.HTTPConflict(text=covered)
        if kind == "returned":
            return web.Response(text=covered)
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(covered.encode())
        return response

    async def ask(ids, cookie):
        if kind == "asgi":
            return await ask_asgi(system, ids, cookie, parallel=False)
        async with client.get("/", params={"ids": ids}, headers={"Cookie": cookie}) as response:
            return await response.text(), response.headers.getall("Set-Cookie", [])

    app = web.Application()
    app.router.add_get("/", handler)
    WriteTokenCookie.aiohttp(app, parallel=False)
    async with HttpClient(HttpServer(app), cookie_jar=DummyCookieJar()) as client:
        assert await ask("", "") == ("", [])
        _, [first] = await ask("a", "actorkit-writes=dämaged")
        _, [second] = await ask("b", 'other={"a b; ' + first.partition(";")[0])
        cookie = second.partition(";")[0]
        assert await ask("", cookie) == ("ab", [])
        assert await ask("b", cookie) == ("ab", [second])  # renews the cookie
        covered, [deletion] = await ask("", cookie[:-2])
        assert not covered
        assert "Max-Age=0;" in deletion


async def test_the_cookie_that_arrives_last_covers_the_writes_that_were_sent_beside_it(system):
    await ask_asgi(system, "a", "")
    _, [header] = await ask_asgi(system, "b", "")
    cookie = header.partition(";")[0]
    covered, _ = await ask_asgi(system, "", cookie)
    assert {"a", "b"} <= set(covered)
    # Otherwise any old dead letter would fail the browser's reads of a table.
    assert Scope(cookie.partition("=")[2], ["Bid"], 4).since > Scope("*", ["Bid"], 4).since


async def test_the_options_of_the_cookie(system):
    _, [header] = await ask_asgi(system, "a", "", "https", name="w", max_age_s=5, parallel=True)
    assert {"Secure", "HttpOnly", "Max-Age=5"} <= set(header.split("; "))
    assert await ask_asgi(system, "", header.partition(";")[0], name="w") == ("abc", [])
    with pytest.raises(ConfigurationError):
        await ask_asgi(system, "", "", name="a;b")
    with pytest.raises(ConfigurationError, match="WriteTokenCookie"):
        request_token()


def with_cookie_under_asgi(api):
    return uvicorn_of(WriteTokenCookie(api, parallel=False), lifespan="off")


@asynccontextmanager
async def with_cookie_under_aiohttp(api):
    app = web.Application()
    WriteTokenCookie.aiohttp(app, parallel=False)
    app.add_subapp("/rpc", api.aiohttp())
    async with HttpServer(app) as server:
        yield str(server.make_url("/rpc"))


@pytest.mark.parametrize(
    "with_cookie", [with_cookie_under_aiohttp, pytest.param(with_cookie_under_asgi, marks=pytest.mark.slow)]
)
async def test_a_view_route_waits_for_the_cookie_and_the_header(system, with_cookie, monkeypatch):
    awaited = []

    async def caught_up(view, token, *, deadline_s):
        scope = Scope(token, ["Bid"], 4)
        awaited.append("".join(id for id in "abc" if scope.covers(f"Bid/{id}")))

    monkeypatch.setattr(View, "caught_up", caught_up)
    api = Api(system, entities={Bid: [Bid.offer, Bid.rows]}, authorize=lambda call: Allow("ann"))
    other = token_of(PersistenceId("Bid", "b"))
    async with with_cookie(api) as base, client_of(base) as http:
        await http.get("/bid/rows")
        await http.get("/bid/rows", headers={"Cookie": "actorkit-writes=damaged"})
        assert awaited == []
        await http.post("/bid/a/offer", json={"value": 1})
        await http.get("/bid/rows")
        await http.head("/bid/rows", headers={"Accept": "text/event-stream"})
        await http.get("/bid/rows", headers={"X-Consistency-Token": other})
        await http.get("/bid/rows", headers={"X-Consistency-Token": ",".join([other] * JOINED_MAX)})
        assert awaited == ["a", "a", "ab", "ab"]
        assert problem(await http.get("/bid/rows", headers={"X-Consistency-Token": "x"})) == (400, "invalid-token")


def cursor_of_0_4_0(code, data, id):
    payload = msgspec.msgpack.encode((code, data, id.encode()))
    checksum = blake2b(b"The view Bid.rows, sorted by value, Decimal float int" + payload, digest_size=8).digest()
    return urlsafe_b64encode(checksum + payload).rstrip(b"=").decode()


@pytest.mark.thorough
async def test_no_status_or_body_depends_on_the_entries_of_other_users(system):
    api = Api(system, entities={Bid: [Bid.rows]}, authorize=lambda call: Allow("b", only={"owner": "b"}))
    for value in [1, 2, 3]:
        await system.get(Bid, f"b{value}").offer(value)
    digests = [blake2b(value).digest() for value in [b"0x1", b"0x2", b""]]
    cursors = [cursor_of_0_4_0("digest", digest, id) for id in ["b1", "a1", "c1"] for digest in digests]
    cursors += [cursor_of_0_4_0("i", b"0x2", "a1"), "damaged"]

    async def answers():
        seen = []
        for token in ["*", token_of(PersistenceId("Bid", "a1")), "damaged"]:
            for cursor in cursors:
                params = {"order_by": "value", "limit": "1", "cursor": cursor}
                async with client.get("/bid/rows", params=params, headers={"X-Consistency-Token": token}) as response:
                    seen.append((response.status, await response.json()))
        return seen

    rng = Random(1)
    async with HttpClient(HttpServer(api.aiohttp())) as client:
        alone = await answers()
        assert alone[0][1]["next"] == cursor_of_0_4_0("i", b"0x2\t", "b2")  # The tab is the view's version.
        for _ in range(5):
            for id in ["a1", "c1"]:
                await system.get(Bid, id).offer(rng.randrange(3))
            assert await answers() == alone
