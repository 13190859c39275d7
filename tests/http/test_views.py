"""Views as pages and as streams, through both adapters."""

import asyncio
import socket
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

import httpx
import pytest

from actorkit import ActorSystem, Presence, View, by, writes
from actorkit._base.ids import PersistenceId
from actorkit._base.write_tokens import token_of
from actorkit.http import Allow, ApiSettings, aiohttp_app, asgi
from actorkit.readmodel import Query, before, one_of
from tests.http.servers import client_of, ids, next_page, on_both, problem, stream, with_aiohttp, with_uvicorn
from tests.http.shop import Cart, Row, shop_api
from tests.support.tuning import tuned
from tests.support.waiting import PATIENCE_S, until


async def fill(http):
    for id, user, item, count in [
        ("a", "ann", "fig", 3),
        ("b", "bob", "fig", 1),
        ("c", "ann", "a,b", 2),
        ("d", "cy", "x", 4),
    ]:
        await http.post(f"/cart/{id}/put", json={"item": item, "count": count}, headers={"X-User": user})


def own_rows(call):
    user = call.headers["X-User"]
    return Allow(user, {"owner": user} if call.kind == "view" else None)


@on_both
async def test_a_page_has_conditions_an_order_and_a_cursor(http):
    await fill(http)
    expected = {
        "": "abcd",
        "owner=ann": "ac",
        "owner=": "abcd",
        "cursor=": "abcd",
        "owner.in=bob&owner.in=cy": "bd",
        "items=fig&order_by=itemCount": "ba",
        "items.in=a,b": "c",
        "itemCount.gte=2&itemCount.lt=4": "ac",
        "itemCount.gt=1&itemCount.lte=2": "c",
        "size=l": "ad",
        "price=1.5": "a",
        'labels={"fig":3}': "a",
        "due.gt=2030-01-01T00:00:00Z": "ac",
        "order_by=-due": "acbd",
    }
    for query, found in expected.items():
        assert ids((await http.get(f"/cart/rows?{query}")).json()) == list(found), query
    first = (await http.get("/cart/rows?order_by=-itemCount&limit=3")).json()
    assert ids(first) == ["d", "a", "c"]
    last = (await http.get("/cart/rows", params={"order_by": "-itemCount", "cursor": first["next"]})).json()
    value = {"owner": "bob", "itemCount": 1, "items": ["fig"], "labels": {"fig": 1}, "size": "s", "price": "0.5"}
    assert last == {
        "entries": [{"id": "b", "version": 1, "value": value | {"due": "2030-01-01T00:00:00Z"}}],
        "next": None,
    }


async def test_a_page_is_marked_incomplete_if_the_view_completes_just_after_the_read(http, monkeypatch):
    await fill(http)
    read = Query.page_async

    async def read_and_complete(*args, **kwargs):
        page = await read(*args, **kwargs)
        asyncio.get_running_loop().call_soon(monkeypatch.setattr, View, "incomplete", None)
        return page

    monkeypatch.setattr(View, "incomplete", "It is loading.")
    monkeypatch.setattr(Query, "page_async", read_and_complete)
    assert (await http.get("/cart/rows")).json()["incomplete"]
    assert "incomplete" not in (await http.get("/cart/rows")).json()


@pytest.mark.slow
@on_both
async def test_invalid_parameters_are_refused(http):
    await fill(http)
    queries = (
        "onwer=ann owner=ann&owner=bob limit=0 limit=101 limit=1&limit=2 order_by=owner item_count=1 owner.lt=a "
        "size=xl itemCount=many cursor=x owner=%FF labels=fig due.lt=2030-01-01T00:00:00 "
        "price.lt=NaN price=sNaN due.gt=2030 due.in=2030"
    )
    for query in [*queries.split(), "owner.in=a&" * 201]:
        assert problem(await http.get(f"/cart/rows?{query}"))[0] == 400, query
    assert problem(await http.get("/cart/rows", headers={"X-Consistency-Token": "x"}))[0] == 400
    assert problem(await http.get("/cart/rows?cursor=x", headers={"Accept": "text/event-stream"}))[0] == 400


@pytest.mark.slow
async def test_a_client_can_narrow_the_forced_conditions_but_not_widen_them(serve):
    http = await serve(authorize=own_rows)
    await fill(http)
    bobs = (await http.get("/cart/rows?owner.in=ann&owner.in=bob", headers={"X-User": "bob"})).json()
    assert ids(bobs) == ["b"]
    assert ids((await http.get("/cart/rows")).json()) == ["a", "c"]
    assert ids((await http.get("/cart/rows?owner=bob")).json()) == []
    assert ids((await http.get("/cart/rows?items=fig")).json()) == ["a"]


@pytest.mark.slow
async def test_a_forced_condition_never_fails_open(serve):
    forced = [{"owner": None}, {"labels": {}}, {"price": before(None)}, {"onwer": "ann"}, {"price": "high"}]
    forced += [{"labels": {"fig": None}}, {"items": []}, {"items": ()}]
    http = await serve(authorize=lambda call: Allow("ann", forced.pop()) if call.kind == "view" else Allow("ann"))
    await fill(http)
    while forced:
        assert problem(await http.get("/cart/rows")) == (500, "internal-error")
    forced.append({"owner": one_of([])})
    assert ids((await http.get("/cart/rows")).json()) == []


@pytest.mark.slow
async def test_a_view_that_is_behind_or_loading_asks_for_a_retry(http, system, monkeypatch):
    async def time_out(self, token, deadline_s):
        raise TimeoutError

    monkeypatch.setattr(View, "caught_up", time_out)
    response = await http.get("/cart/rows", headers={"X-Consistency-Token": "any"})
    assert problem(response) == (503, "view-behind")
    assert response.json()["retryable"] is True
    monkeypatch.setattr(type(system.read_model), "not_ready", "it is loading")
    assert problem(await http.get("/cart/rows")) == (503, "unavailable")


@pytest.mark.slow
async def test_a_token_does_not_reveal_which_entity_of_another_user_has_no_value(serve, tmp_path, monkeypatch):
    def row_unless_of_bob(owner, *fields):
        if owner == "bob":
            raise ValueError(owner)
        return Row(owner, *fields)

    url = f"sqlite:///{tmp_path}/shop.db"
    async with ActorSystem(url, shards=1) as earlier:
        await fill(await serve(earlier))
    monkeypatch.setattr("tests.http.shop.Row", row_unless_of_bob)
    async with ActorSystem(url) as system:
        await until(lambda: system.ready is None)
        monkeypatch.undo()
        http = await serve(system, authorize=lambda call: Allow("ann", {"owner": "ann"}))
        expected = (await http.get("/cart/rows")).json()
        assert ids(expected) == ["a", "c"]
        assert expected["incomplete"]
        for id in ("a", "b", "d", "unused"):
            token = token_of(PersistenceId(Cart.entity_type.name, id))
            assert (await http.get("/cart/rows", headers={"X-Consistency-Token": token})).json() == expected


@pytest.mark.slow
async def test_a_page_and_a_stream_say_whether_the_view_is_incomplete(serve, monkeypatch):
    http = await serve(settings=tuned(ApiSettings, heartbeat_s=0.01))
    monkeypatch.setattr(View, "incomplete", "a value cannot be decoded")
    assert (await http.get("/cart/rows")).json() == {"entries": [], "next": None, "incomplete": True}
    async with stream(http, "/cart/rows") as (_, lines):
        assert (await next_page(lines))["incomplete"] is True
        monkeypatch.undo()
        assert await next_page(lines) == {"entries": [], "next": None}


@dataclass
class Seen:
    room: str


online = Presence("online", Seen, indexes=[by("room")])


@pytest.mark.slow
async def test_a_presence_is_served_like_a_view(serve, system):
    def authorize(call):
        return Allow("ann", {"room": "lobby"} if call.target is online else None)

    http = await serve(presences=[online], authorize=authorize)
    token = (await http.post("/cart/1/put", json={"item": "fig"})).headers["X-Consistency-Token"]
    online.set(system, "bob", Seen("attic"), ttl_s=1e4)
    async with stream(http, "/presence/online") as (_, lines):
        assert ids(await next_page(lines)) == []
        async with online.hold(system, "ann", Seen("lobby")):
            assert ids(await next_page(lines)) == ["ann"]
            page = (await http.get("/presence/online?room=lobby", headers={"X-Consistency-Token": token})).json()
            assert [entry["value"] for entry in page["entries"]] == [{"room": "lobby"}]
        assert ids(await next_page(lines)) == []


@pytest.mark.slow
async def test_a_stream_sends_the_users_page_whenever_it_changes(serve):
    http = await serve(authorize=own_rows, settings=tuned(ApiSettings, heartbeat_s=0.01))
    async with stream(http, "/cart/rows?order_by=-itemCount") as (response, lines):
        assert response.headers["Content-Type"] == "text/event-stream"
        assert response.headers["Cache-Control"] == "no-store"
        assert await next_page(lines) == {"entries": [], "next": None}
        assert await anext(lines) == ":"
        await fill(http)
        while (shown := ids(await next_page(lines))) != ["a", "c"]:
            assert shown == ["a"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "later", [None, Allow("bob", {"owner": one_of(["ann", "cy"])}), Allow("ann")], ids=["denied", "user", "only"]
)
async def test_a_stream_ends_when_its_authorization_changes(serve, later):
    answers = [later, *(Allow("ann", {"owner": one_of(["ann", "cy"])}) for _ in range(2))]
    http = await serve(authorize=lambda call: answers.pop(), settings=tuned(ApiSettings, reauthorize_s=0.01))
    async with stream(http, "/cart/rows") as (_, lines):
        assert await next_page(lines)
        assert await next_page(lines) is None
    assert answers == []


@pytest.mark.slow
@on_both
async def test_a_stream_ends_with_its_lifetime(serve):
    http = await serve(settings=ApiSettings(stream_lifetime_s=0.02))
    async with stream(http, "/cart/rows") as (_, lines):
        assert await next_page(lines)
        assert await next_page(lines) is None


@pytest.mark.slow
async def test_a_stream_ends_with_its_system(http, system):
    async with stream(http, "/cart/rows") as (_, lines):
        assert await next_page(lines)
        await system.stop()
        assert await next_page(lines) is None


@pytest.mark.slow
@on_both
async def test_streams_are_limited_and_a_client_that_hangs_up_frees_its_place(serve, monkeypatch):
    monkeypatch.setattr(aiohttp_app, "POLL_S", 0.01)
    monkeypatch.setattr(asgi, "POLL_S", 0.01)
    http = await serve(
        settings=tuned(ApiSettings, streams_max=2, user_streams_max=1, heartbeat_s=1e4, reauthorize_s=1e4)
    )

    async def is_admitted(user):
        async with stream(http, "/cart/rows", **{"X-User": user}) as (response, _):
            assert response.status_code in (200, 429)
            return response.status_code == 200

    async with stream(http, "/cart/rows"):
        assert not await is_admitted("ann")
        async with stream(http, "/cart/rows", **{"X-User": "bob"}) as (response, _):
            assert response.status_code == 200
            assert not await is_admitted("cy")
    await until(lambda: is_admitted("ann"))


@pytest.mark.slow
@on_both
async def test_a_server_stops_although_a_stream_and_a_wait_are_open(server, system):
    kinds = []

    def authorize(call):
        kinds.append(call.kind)
        return Allow("ann")

    api = shop_api(system, authorize, settings=tuned(ApiSettings, wait_max_s=10 * PATIENCE_S))
    async with asyncio.timeout(PATIENCE_S), AsyncExitStack() as clients:
        async with server(api) as base:
            http = await clients.enter_async_context(client_of(base))
            await http.post("/checkout/o-1/start", json={"cents": 1})
            result = asyncio.create_task(http.get("/checkout/o-1/result"))
            _, lines = await clients.enter_async_context(stream(http, "/cart/rows"))
            assert await next_page(lines)
            await until(lambda: "result" in kinds)
        assert await next_page(lines) is None
        assert (await result).status_code == 202


@pytest.mark.slow
@pytest.mark.parametrize(
    "server", [with_aiohttp, partial(with_uvicorn, timeout_graceful_shutdown=0.1)], ids=["aiohttp", "uvicorn"]
)
async def test_a_client_that_does_not_read_loses_its_stream_and_does_not_keep_the_server_running(server, system):
    for number in range(100):
        online.set(system, str(number), Seen("x" * 60_000), ttl_s=1e4)
    answers = [None, Allow("ann")]
    api = shop_api(
        system, lambda call: answers.pop(), presences=[online], settings=tuned(ApiSettings, reauthorize_s=0.01)
    )
    loop = asyncio.get_running_loop()
    with socket.socket() as client:
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        async with asyncio.timeout(PATIENCE_S), server(api) as base:
            await loop.sock_connect(client, ("127.0.0.1", httpx.URL(base).port))
            head = b"GET /rpc/presence/online?limit=100 HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n"
            await loop.sock_sendall(client, head)
            await until(lambda: not answers and not api._streams._by_user)


@pytest.mark.slow
@on_both
async def test_the_tokens_of_overlapping_writes_all_count_in_one_header_or_in_several(http):
    puts = await asyncio.gather(*(http.post(f"/cart/{id}/put", json={"item": "fig"}) for id in "ab"))
    tokens = [put.headers["X-Consistency-Token"] for put in puts]
    for values in (tokens, [", ".join(tokens)]):
        headers = [("X-Consistency-Token", value) for value in values]
        assert ids((await http.get("/cart/rows", headers=headers)).json()) == ["a", "b"]
        again = await http.post("/cart/a/put", json={"item": "fig"}, headers=headers)
        assert again.headers["X-Consistency-Token"] == writes(*tokens).token


@pytest.mark.slow
async def test_two_nodes_share_retries_tokens_and_cursors(serve, tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    async with ActorSystem(url, shards=8) as one, ActorSystem(url, shards=8) as other:
        await until(lambda: one.ready is None and other.ready is None and len(one.members) == 2)
        first = await serve(one)
        second = await serve(other)
        token = {}
        for number in range(12):
            request = {"json": {"item": "fig"}, "headers": {"Idempotency-Key": "k", **token}}
            put = await first.post(f"/cart/{number}/put", **request)
            token = {"X-Consistency-Token": put.headers["X-Consistency-Token"]}
            assert len(ids((await second.get("/cart/rows", headers=token)).json())) == number + 1
            assert (await second.post(f"/cart/{number}/put", **request)).json() == 1
        cursor = (await second.get("/cart/rows?limit=10")).json()["next"]
        assert ids((await first.get("/cart/rows", params={"cursor": cursor}, headers=token)).json()) == ["8", "9"]
        assert [await one.get(Cart, str(number)).read() for number in range(12)] == [{"fig": 1}] * 12
