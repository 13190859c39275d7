"""Requests as other languages and libraries write them, roles, and what a generator needs of the description."""

import json
import shlex

import aiohttp
import pytest

from examples.capacity_service.http.access import BearerTokens
from examples.capacity_service.process.local_cluster import _variables
from tests.capacity_service.service import DOCUMENT, serving, settings

JSON = {"Content-Type": "application/json"}


async def test_times_whole_floats_and_nulls(service):
    await service.pool(
        capacity=9.0, starts_at="2031-03-02T09:15:00.123456789+01:00", ends_at="2032-01-01T00:00:00.9999999Z"
    )
    shown = (await service.get("/rpc/pools/p?at_version=1.0")).body
    assert shown["starts_at"] == "2031-03-02T08:15:00.123456Z"
    assert shown["ends_at"] == "2032-01-01T00:00:00.999999Z"
    first = await service.reserve(quantity=2.0, reservation_id=None, hold_s=6e2, key="k")
    assert (await service.reserve(quantity=2, hold_s=600, key="k")).body == first.body
    each = await service.post("reserve-each", {"reservations": [{"pool_id": "p", "quantity": 1.0}]})
    assert each.body["results"][0]["body"]["remaining"] == 6
    nulls = dict.fromkeys(DOCUMENT["components"]["schemas"]["AvailabilityRequest"]["properties"])
    assert len((await service.post("availability", nulls, token=each.token)).body["pools"]) == 1
    assert await service.pool_ids(pool_ids=[]) == []

    id = first.body["reservation_id"]
    for call, body in [
        ("reserve", {"pool_id": "p", "quantity": 1.5}),
        ("reserve", {"pool_id": "p", "quantity": "1"}),
        ("reserve", {"pool_id": "p", "hold_s": None}),
        ("change", {"reservation_id": id, "quantity": 1, "hold_s": None}),
        ("release", {"reservation_id": id, "quantity": None}),
        ("release", {"reservation_id": id, "only_unconfirmed": None}),
        ("pools", b'{"pool_id": "p", "capacity": 1.0, "region": 1e999}'),
    ]:
        assert (await service.post(call, body)).problem == "invalid-request", body


async def test_long_keys_differ_in_their_last_character_on_every_call(service):
    await service.pool(capacity=99)
    item = {"pool_id": "p"}
    for call, body in [
        ("reserve", item),
        ("reserve-all", {"reservations": [item]}),
        ("reserve-each", {"reservations": [item] * 2}),
    ]:
        first, again, other = [await service.post(call, body, key="k" * 254 + last) for last in "aab"]
        assert first.status == 200
        assert again.body == first.body
        assert other.body != first.body
    each = await service.post("reserve-each", {"reservations": [item | {"idempotency_key": "k" * 254 + "a"}]})
    assert each.body["results"][0]["body"]["version"] == 2


async def test_every_call_refuses_an_unknown_parameter(service):
    routes = {(method, path) for path, methods in DOCUMENT["paths"].items() for method in methods}
    routes |= {("get", "/rpc/availability/changes"), ("get", "/page/state"), ("get", "/openapi.json")}
    routes -= {("get", "/health/live"), ("get", "/health/ready")}
    async with aiohttp.ClientSession(service.base) as session:
        for method, route in routes:
            path = route.format(pool_id="p", reservation_id="p~a")
            async with session.request(method, f"{path}?dry_run=true") as reply:
                assert reply.status == 400, route
                assert "dry_run" in await reply.text(), route
    assert (await service.get("/rpc/cancel?dry_run=true")).status == 404


@pytest.mark.parametrize(
    ("call", "body"),
    [
        ("reserve?dry_run=true", {"pool_id": "p"}),
        ("reserve?dry_run", {"pool_id": "p"}),
        ("release?qty=1", {"reservation_id": "p~a"}),
        ("release?quantity=1", {"reservation_id": "p~a", "quantity": 1}),
    ],
)
async def test_a_write_with_a_parameter_changes_nothing(service, call, body):
    await service.pool()
    await service.reserve(quantity=3, reservation_id="a")
    assert "JSON body" in (await service.post(call, body)).body["detail"]
    assert (await service.get("/rpc/pools/p")).body["version"] == 2


async def test_a_read_names_the_parameters_that_it_takes(service):
    await service.pool()
    assert "at_version" in (await service.get("/rpc/pools/p?version=2")).body["detail"]
    assert "status" in (await service.get("/rpc/pools/p/reservations?state=held")).body["detail"]
    assert (await service.get("/rpc/pools/p?at_version=1&at_version=2")).problem == "invalid-request"
    assert (await service.get("/rpc/pools/p?at_version=1&at_version=1")).body["version"] == 1


async def test_a_stream_takes_repeated_pool_ids_and_resumes_at_a_cursor(service):
    for pool_id in "abcd":
        written = await service.pool(pool_id)
    await service.post("availability", {}, token=written.token)
    url = f"{service.base}/rpc/availability/changes"
    async with aiohttp.ClientSession() as session:
        async with session.get(f"{url}?pool_ids=a&pool_ids=b,c") as stream:
            lines = (await stream.content.readuntil(b"event: current")).decode().splitlines()
        assert sorted(json.loads(line[5:])["pool_id"] for line in lines if "pool_id" in line) == ["a", "b", "c"]
        async with session.get(url, params={"pool_ids": "a,b,c", "cursor": lines[-2].removeprefix("id: ")}) as stream:
            assert b'"resumed":true' in await stream.content.readuntil(b"\n\n")
        for query in ("pool_id=a", "pool_ids[]=a", "labels[kind]=gpu", "region=a&region=b"):
            async with session.get(f"{url}?{query}") as refused:
                assert refused.status == 400, query


async def test_404_405_and_413_say_what_to_do(service):
    assert "/openapi.json" in (await service.get("/rpc/cancel")).body["detail"]
    assert "Use POST" in (await service.get("/rpc/release")).body["detail"]
    assert "65,536 bytes" in (await service.post("reserve", b" " * 70_000)).body["detail"]


@pytest.mark.thorough
async def test_each_role_reaches_only_its_routes(tmp_path):
    (tmp_path / "tokens").write_bytes(b"\xef\xbb\xbf# shop\r\nadmin\r\n\r\nfront\tsell \r\nsearch  read\r\n")
    node = settings(tmp_path, http_tokens=tmp_path / "tokens")
    routes = {(method, path) for path, methods in DOCUMENT["paths"].items() for method in methods}
    routes |= {("head", "/rpc/availability/changes"), ("get", "/page/state")}
    async with serving(node) as service, aiohttp.ClientSession(service.base) as session:

        async def forbidden(token):
            found = set()
            for method, path in routes:
                url = path.format(pool_id="p", reservation_id="p~a")
                async with session.request(method, url, headers={"Authorization": f"Bearer {token}"}) as response:
                    assert response.status != 401
                    if response.status == 403:
                        found.add(path)
            return found

        assert await forbidden("admin") == set()
        assert await forbidden("front") == {"/rpc/pools", "/rpc/pools/{pool_id}/reservations"}
        allowed = {path for _, path in routes} - await forbidden("search")
        reads = {"/rpc/availability", "/rpc/availability/changes", "/rpc/pools/{pool_id}", "/page/state"}
        assert allowed == reads | {"/health/live", "/health/ready"}


@pytest.mark.parametrize("text", ["s3cret write", "s3cret read sell", "s3cret read\ns3cret", "read s3cret"])
def test_a_doubtful_role_is_refused_without_showing_the_token(text):
    with pytest.raises(ValueError, match=r"token \d") as raised:
        BearerTokens.parse(text)
    assert "s3cret" not in str(raised.value)


def test_the_command_that_restarts_a_node_has_its_variables_and_no_secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my tokens").touch()
    monkeypatch.setenv("ACTORKIT_HTTP_TOKENS", "my tokens")
    monkeypatch.setenv("ACTORKIT_DATABASE", "postgresql://ann:s3cret@db/shop")
    monkeypatch.setenv("ACTORKIT_SECRET", "s3cret")
    assert f"ACTORKIT_HTTP_TOKENS={tmp_path}/my tokens" in shlex.split(_variables())
    assert "s3cret" not in _variables()


def test_the_description_names_operations_tokens_and_members():
    operations = [each for methods in DOCUMENT["paths"].values() for each in methods.values()]
    assert len({each["operationId"] for each in operations}) == len(operations)
    assert DOCUMENT["components"]["securitySchemes"]["bearer"]["scheme"] == "bearer"
    reserve = DOCUMENT["paths"]["/rpc/reserve"]["post"]
    assert {"bearer": []} in reserve["security"]
    assert "X-Consistency-Token" in reserve["responses"]["200"]["headers"]
    assert {"remaining", "requested", "version"} < set(
        DOCUMENT["components"]["schemas"]["ProblemDetails"]["properties"]
    )
