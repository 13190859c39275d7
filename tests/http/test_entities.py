"""Commands and queries, through both adapters."""

import asyncio
import time
import uuid
from unittest.mock import AsyncMock, create_autospec
from urllib.parse import quote

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Client, OutcomeUnknown, Overloaded, Unavailable
from actorkit.clock import SystemClock
from actorkit.errors import JournalUnavailable
from actorkit.http import Allow, ApiSettings
from actorkit.http.inputs import Arguments
from tests.http.servers import on_both, problem
from tests.http.shop import SECRET, Approval, Cart, Faulty, Gift, Line, checkout
from tests.support.tuning import tuned
from tests.support.waiting import until

JSON = {"Content-Type": "application/json"}
APPLE = {"item": "apple"}


@on_both
async def test_a_command_and_a_query(http, system):
    put = await http.post("/cart/17/put", json={"item": "apple", "count": 2})
    assert put.json() == 2
    assert put.headers["X-Consistency-Token"]
    assert (await http.post("/cart/17/put_one", headers=JSON)).json() is None
    read = await http.post(
        "/cart/17/read", json={}, headers={"X-Consistency-Token": put.headers["X-Consistency-Token"]}
    )
    assert read.json() == {"apple": 2, "one": 1}
    assert read.headers["Cache-Control"] == "no-store"
    assert system.view(Cart.rows).get("17").value.owner == "ann"


async def test_a_rejection_has_its_code_its_details_and_the_chosen_status(serve):
    http = await serve(statuses={"http-tests.out-of-stock": 410})
    response = await http.post("/cart/17/put", json={"item": "unicorn"})
    assert problem(response) == (410, "http-tests.out-of-stock")
    assert response.json()["left"] == 0
    assert response.json()["retryable"] is False


@on_both
async def test_any_id_can_be_addressed(http):
    for id in ("a/b", "/", "100%", "%2F", "a b+c?d#e", "żółć/😀", "rows", "x" * 256):
        assert (await http.post(f"/cart/{quote(id, safe='')}/name", json={})).json() == id
    for id in ("", "%FF", "x" * 257):
        assert problem(await http.post(f"/cart/{id}/name", json={})) == (400, "invalid-request")


@on_both
async def test_only_what_is_listed_exists(serve, system):
    http = await serve(entities={Cart: [Cart.read], Gift: [Gift.put]}, workflows=[checkout])
    for path in ("/cart/1/put", "/cart/1/clear", "/gift/1/read", "/cart/a/b/read", "/cart/read", "/", "/cart/1/read/"):
        assert problem(await http.post(path, json={})) == (404, "not-found")
    assert problem(await http.post("/checkout/1/approval", json={"by": "ann"})) == (404, "not-found")
    assert problem(await http.get("/cart/rows")) == (404, "not-found")
    assert (await http.post("/gift/1/put", json=APPLE)).json() == 1
    assert await system.get(Gift, "1").read() == {"apple": 1}
    assert await system.get(Cart, "1").read() == {}


@on_both
async def test_authorize_sees_the_call(serve):
    calls = []

    async def authorize(call):
        calls.append(call)
        return Allow(7)

    http = await serve(authorize=authorize)
    await http.post("/cart/a%2Fb/quote", json={"lines": [APPLE]}, headers={"Authorization": "Bearer s3cret"})
    (call,) = calls
    assert call.kind == "query"
    assert call.target is Cart
    assert call.id == "a/b"
    assert call.name == "quote"
    assert call.arguments == {"lines": [Line("apple")], "to": None}
    assert call.headers["AUTHORIZATION"] == "Bearer s3cret"
    assert (call.request.get("method") or call.request.method) == "POST"
    assert "s3cret" not in repr(call)


async def test_anything_but_allow_denies(serve, system):
    answers = [None, True, "ann", Allow]
    http = await serve(authorize=lambda call: answers.pop())
    while answers:
        assert problem(await http.post("/cart/1/put", json=APPLE)) == (403, "forbidden")
    assert await system.get(Cart, "1").read() == {}


@on_both
async def test_authorize_can_ask_for_credentials_and_guards_the_document(http):
    assert (await http.get("/openapi.json")).json()["servers"] == [{"url": "/rpc"}]
    del http.headers["X-User"]
    for response in (await http.post("/cart/1/put", json=APPLE), await http.get("/openapi.json")):
        assert problem(response) == (401, "unauthenticated")
        assert response.headers["WWW-Authenticate"] == "Bearer"


async def test_a_denied_client_learns_nothing_of_the_routes(serve):
    http = await serve(authorize=lambda call: None)
    responses = [
        await http.post("/cart/1/put", json={"item": 1}),
        await http.post("/cart/1/put?x=1", json=APPLE),
        await http.post("/cart/1/put", json={"item": "x" * 70_000}),
        await http.post("/cart/1/put"),
        await http.post("/cart//put", json=APPLE),
        await http.get("/cart/1/put"),
        await http.get("/cart/rows?x=1"),
        await http.get("/nothing"),
    ]
    assert {problem(each) for each in responses} == {(403, "forbidden")}


async def test_arguments_are_decoded_once_when_authorize_reads_them(serve, monkeypatch):
    def authorize(call):
        return Allow("ann") if call.id == "mine" and call.arguments["lines"] == [Line("apple")] else None

    decoded = []
    monkeypatch.setattr(
        Arguments, "_from_json", lambda *given, real=Arguments._from_json: decoded.append(1) or real(*given)
    )
    http = await serve(authorize=authorize)
    assert (await http.post("/cart/other/quote", json={"lines": [APPLE]})).status_code == 403
    assert decoded == []
    assert (await http.post("/cart/mine/quote", json={"lines": [APPLE]})).status_code == 200
    assert decoded == [1]
    assert problem(await http.post("/cart/mine/quote", json={"lines": 1})) == (400, "invalid-request")


async def test_a_mistake_in_authorize_denies_and_is_logged(serve, system):
    mistakes = [lambda: Allow(None), lambda: Allow(""), lambda: Allow("ann", {"owner": "ann"}), lambda: {}[SECRET]]
    http = await serve(authorize=lambda call: mistakes.pop()())
    while mistakes:
        with capture_logs() as logs:
            response = await http.post("/cart/1/put", json=APPLE)
        assert problem(response) == (500, "internal-error")
        assert "not executed" in response.text
        assert SECRET not in response.text
        assert [each["route"] for each in logs if each["event"] == "http.request_failed"] == ["Cart.put"]
    assert await system.get(Cart, "1").read() == {}


async def test_a_key_belongs_to_its_user(http):
    ann = {"Idempotency-Key": "k"}
    bob = ann | {"X-User": "bob"}
    replies = [(await http.post("/cart/1/put", json=APPLE, headers=each)).json() for each in (ann, bob, ann, bob)]
    assert replies == [1, 2, 1, 2]
    reused = await http.post("/cart/1/put", json={"item": "pear"}, headers=ann)
    assert problem(reused) == (422, "idempotency-key-reused")
    assert "has already taken effect" in reused.text
    for key in ("", "k" * 257):
        assert problem(await http.post("/cart/1/put", json=APPLE, headers={"Idempotency-Key": key}))[0] == 400


async def test_a_key_counts_after_its_window(http, monkeypatch):
    headers = {"Idempotency-Key": "k"}
    assert (await http.post("/cart/1/put", json=APPLE, headers=headers)).json() == 1
    monkeypatch.setattr(SystemClock, "wall_us", lambda self: time.time_ns() // 1_000 + 3 * 86_400 * 10**6)
    assert (await http.post("/cart/1/put", json=APPLE, headers=headers)).json() == 1


async def test_anonymous_clients_need_keys_and_run_ids_that_others_do_not_choose(serve):
    http = await serve(authorize=lambda call: Allow())
    assert problem(await http.post("/cart/1/put", json=APPLE, headers={"Idempotency-Key": "1"}))[0] == 400
    assert problem(await http.post("/checkout/1/start", json={"cents": 1}))[0] == 400
    key = {"Idempotency-Key": str(uuid.uuid4())}
    assert [(await http.post("/cart/1/put", json=APPLE, headers=key)).json() for _ in range(2)] == [1, 1]
    assert (await http.post(f"/checkout/{uuid.uuid4()}/start", json={"cents": 1})).status_code == 200


@on_both
async def test_a_page_of_another_site_cannot_send_a_command(http, system):
    for kind in (
        "text/plain",
        "text/plain; application/json",
        "application/x-www-form-urlencoded",
        "multipart/form-data",
    ):
        for body in (b"", b"{}"):
            response = await http.post("/cart/1/put_one", content=body, headers={"Content-Type": kind})
            assert problem(response) == (415, "unsupported-media-type")
    assert problem(await http.post("/cart/1/put_one", headers={"Origin": "https://other.example"}))[0] == 415
    for method in ("GET", "HEAD", "OPTIONS"):
        response = await http.request(method, "/cart/1/put_one", headers=JSON)
        assert response.status_code == 405
        assert response.headers["Allow"] == "POST"
    assert await system.get(Cart, "1").read() == {}


async def test_records_of_all_kinds_keep_their_json_names(http):
    to = {"zipCode": "10115", "place": {"kind": "locker"}, "notes": {"ring": "twice"}}
    response = await http.post("/cart/1/quote", json={"lines": [{"item": "a", "wrapping": {}}], "to": to})
    lines, address = response.json().values()
    assert lines == [{"item": "a", "count": 1, "wrapping": {"paper": "brown"}}]
    assert address == to | {"place": {"kind": "locker", "code": ""}}


async def test_unknown_fields_are_refused_at_every_depth(http):
    to = {"zipCode": "1"}
    bodies = {
        "$.admin": {"lines": [], "admin": True},
        "$.lines.0.cuont": {"lines": [{"item": "a", "cuont": 2}]},
        "$.lines.0.wrapping.bow": {"lines": [{"item": "a", "wrapping": {"bow": 1}}]},
        "$.to.city": {"lines": [], "to": to | {"city": "x"}},
        "$.to.place.code": {"lines": [], "to": to | {"place": {"kind": "door", "code": "x"}}},
    }
    for path, body in bodies.items():
        response = await http.post("/cart/1/quote", json=body)
        assert problem(response) == (400, "invalid-request")
        assert f"{path}: there is no such field" in response.json()["detail"]
    assert problem(await http.post("/cart/1/put?count=2", json=APPLE)) == (400, "invalid-request")


async def test_invalid_bodies_are_refused(http, system):
    counts = [
        b'{"item": "a", "count": %b}' % each for each in (b'"2"', b"0", b"1.5", b"0.0", b"true", b"1e999", b"9" * 5000)
    ]
    for body in (b"", b"{", b"[]", b"null", b'{"item": "\xff"}', b'{"item": "\\ud800"}', b"[" * 60_000, *counts):
        assert problem(await http.post("/cart/1/put", content=body, headers=JSON)) == (400, "invalid-request")
    assert problem(await http.post("/cart/1/quote", json={"lines": [], "to": {"zipCode": ""}}))[0] == 400
    assert await system.get(Cart, "1").read() == {}


async def test_a_decimal_must_be_finite(http):
    assert (await http.post("/cart/1/double", json={"price": "0.10"})).json() == "0.20"
    for price in ("NaN", "-Infinity", "inf", 0.1):
        assert problem(await http.post("/cart/1/double", json={"price": price}))[0] == 400


@on_both
async def test_the_size_and_depth_of_a_body_are_limited(serve):
    http = await serve(settings=tuned(ApiSettings, body_max_bytes=30, depth_max=3))
    assert (await http.post("/cart/1/echo", json={"value": [[1]]})).json() == [[1]]
    assert problem(await http.post("/cart/1/echo", json={"value": [[[1]]]}))[0] == 400
    assert (await http.post("/cart/1/echo", content=b"{}".ljust(30), headers=JSON)).status_code == 200

    async def chunks():
        yield b"{}"
        yield b" " * 29

    assert problem(await http.post("/cart/1/echo", content=chunks(), headers=JSON)) == (413, "request-too-large")


async def send_head(http):
    reader, writer = await asyncio.open_connection(http.base_url.host, http.base_url.port)
    writer.write(
        b"POST /rpc/cart/1/put_one HTTP/1.1\r\nHost: x\r\nX-User: ann\r\nContent-Type: application/json\r\n"
        b"Content-Length: 10\r\n\r\n{}"
    )
    return reader, writer


@on_both
async def test_a_slow_body_times_out(serve):
    reader, writer = await send_head(await serve(settings=tuned(ApiSettings, body_timeout_s=0.02)))
    assert b" 408 " in await reader.readline()
    writer.close()


@on_both
async def test_a_truncated_body_is_not_executed(http, system):
    reader, writer = await send_head(http)
    writer.write_eof()
    await reader.read()
    writer.close()
    assert (await http.post("/cart/1/read", json={})).json() == {}


async def test_no_answer_shows_an_exception_or_a_sealed_value(http):
    with capture_logs() as logs:
        crashed = await http.post("/faulty/1/crash", json={})
    assert problem(crashed) == (500, "internal-error")
    assert SECRET not in crashed.text
    assert "http.request_failed" in [each["event"] for each in logs]
    assert (await http.post("/faulty/1/tell", json={})).json()["by"].startswith("<sealed ")


async def test_an_answer_without_a_json_form_says_that_the_command_was_executed(http, system):
    response = await http.post("/faulty/1/grid", json={})
    assert problem(response) == (500, "answer-not-encodable")
    assert "was executed" in response.json()["detail"]
    assert response.json()["retryable"] is False
    assert await system.get(Faulty, "1").read() == {"cell": 1}


async def test_errors_say_whether_a_retry_is_safe_and_name_no_address(http, system, monkeypatch):
    cases = [
        (Unavailable("Cart/1", SECRET), "put_one", {}, 503, True),
        (JournalUnavailable(SECRET), "put_one", {}, 503, True),
        (Overloaded(SECRET, limit=1), "put_one", {}, 429, True),
        (OutcomeUnknown("Cart/1", SECRET), "put_one", {}, 504, False),
        (OutcomeUnknown("Cart/1", SECRET), "put_one", {"Idempotency-Key": "k"}, 504, True),
        (OutcomeUnknown("Cart/1", SECRET), "read", {}, 503, True),
        (RuntimeError(SECRET), "put_one", {}, 500, False),
    ]
    for error, name, headers, status, retryable in cases:

        def fail(cls, id, error=error):
            raise error

        monkeypatch.setattr(system, "get", fail)
        response = await http.post(f"/cart/1/{name}", json={}, headers=headers)
        assert response.status_code == status
        assert response.json()["retryable"] is retryable
        assert SECRET not in response.text
    assert "unknown whether" in response.json()["detail"]


async def test_an_api_can_be_older_than_the_start_of_its_system(serve):
    system = ActorSystem("memory://", shards=1)
    http = await serve(system)
    assert problem(await http.post("/cart/1/put", json=APPLE)) == (503, "unavailable")
    async with system:
        assert (await http.post("/cart/1/put", json=APPLE)).json() == 1
    assert problem(await http.get("/cart/rows")) == (503, "unavailable")


@pytest.mark.slow
async def test_a_client_serves_entities_and_runs(serve, tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    client = Client(url)
    async with ActorSystem(url, shards=4) as node:
        try:
            http = await serve(client, entities={Cart: [Cart.put]}, workflows={checkout: [Approval]})
            put = await http.post("/cart/1/put", json=APPLE)
            assert put.json() == 1
            view = node.view(Cart.rows)
            await view.caught_up(put.headers["X-Consistency-Token"], deadline_s=100)
            assert view.get("1").value.owner == "ann"
            await http.post("/checkout/1/start", json={"cents": 5})
            assert (await http.get("/checkout/1/result?wait_s=0.01")).status_code == 202
            await http.post("/checkout/1/approval", json={"by": "ann"})
            assert (await http.get("/checkout/1/result")).json() == "5 approved by ann"
        finally:
            await asyncio.to_thread(client.close)


@pytest.mark.slow
async def test_a_request_gets_an_answer_when_its_client_is_closed(serve, tmp_path):
    client = Client(lambda: ActorSystem(f"sqlite:///{tmp_path}/shop.db", shards=1))
    http = await serve(client, entities={}, settings=tuned(ApiSettings, wait_max_s=1000))
    await http.post("/checkout/1/start", json={"cents": 5})
    result = asyncio.create_task(http.get("/checkout/1/result"))
    await until(lambda: asyncio.to_thread(client.run, lambda system: bool(system.runner.ends._waiting)))
    await asyncio.to_thread(client.close)
    assert problem(await result)[0] in (500, 503)


@on_both
async def test_an_allowed_call_names_the_node_and_the_owner(serve, tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    async with ActorSystem(url, shards=4) as owner, ActorSystem(url, owns=False) as front:
        await until(lambda: owner.ready is None and front.ready is None and front.owner_of(Cart, "1") is not None)
        at_owner = await serve(owner)
        at_front = await serve(front)
        direct = await at_owner.post("/cart/1/put", json=APPLE)
        token = direct.headers["Served-By"]
        assert direct.headers["Entity-Owner"] == token
        assert owner.node.incarnation not in token
        for path, body in [("put", APPLE), ("read", {}), ("put", {"item": "unicorn"})]:
            forwarded = await at_front.post(f"/cart/1/{path}", json=body)
            assert forwarded.headers["Entity-Owner"] == token
            assert forwarded.headers["Served-By"] != token

        refusing = await serve(owner, authorize=lambda call: None)
        for other in (await refusing.post("/cart/1/put", json=APPLE), await at_owner.get("/cart/rows")):
            assert "Served-By" not in other.headers
            assert "Entity-Owner" not in other.headers


@on_both
async def test_a_mock_can_stand_for_the_system(serve):
    system = create_autospec(ActorSystem, instance=True)
    system.get.return_value.put = AsyncMock(return_value=3)
    http = await serve(system)
    assert (await http.post("/cart/1/put", json=APPLE)).json() == 3
