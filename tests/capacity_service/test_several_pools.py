"""``reserve-all`` and ``release-all``, as a client sees them."""

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from actorkit.readmodel import View
from examples.capacity_service.checks.invariants import PoolFacts, check_all_or_nothing
from examples.capacity_service.http import availability as http
from examples.capacity_service.http.requests import ITEMS_MAX
from examples.capacity_service.http.tokens import Token, decode_writes, encode_writes
from tests.capacity_service.service import Client, Reply, serving, settings

pytestmark = pytest.mark.thorough


async def reserve_all(service: Client, key: str | None = None, **quantities: int) -> Reply:
    items = [{"pool_id": pool_id, "quantity": quantity} for pool_id, quantity in quantities.items()]
    return await service.post("reserve-all", {"reservations": items}, key=key)


async def reserved(service: Client) -> list[int]:
    return [(await service.get(f"/rpc/pools/{pool_id}")).body["reserved"] for pool_id in "abc"]


@pytest.fixture
async def pools(service: Client) -> Client:
    for pool_id in "abc":
        await service.pool(pool_id, 5)
    return service


async def test_each_granted_reservation_is_an_ordinary_one(pools: Client) -> None:
    reply = await reserve_all(pools, c=3, a=1, b=2)
    c, a, b = granted = reply.body["reservations"]
    assert [(each["pool_id"], each["remaining"]) for each in granted] == [("c", 2), ("a", 4), ("b", 3)]
    assert decode_writes(reply.token) == [("c", 2), ("a", 2), ("b", 2)]
    shown = await pools.post("availability", {}, token=reply.token)
    assert [pool["remaining"] for pool in shown.body["pools"]] == [4, 3, 2]
    assert (await pools.get(f"/rpc/reservations/{b['reservation_id']}")).body["held"] == 2

    assert (await pools.release(a["reservation_id"])).body["released"] == 1
    releases = [{"reservation_id": each["reservation_id"], "quantity": 2} for each in (a, b, c)]
    freed = (await pools.post("release-all", {"releases": releases})).body["releases"]
    assert [(each["released"], each["held"]) for each in freed] == [(0, 0), (2, 0), (2, 1)]
    assert await reserved(pools) == [0, 0, 1]


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_rejection_changes_no_pool_and_names_the_first_rejected_item(pools: Client, key: str | None) -> None:
    reply = await reserve_all(pools, key, b=1, c=6, a=7)
    assert (reply.status, reply.problem) == (409, "insufficient-capacity")
    assert [reply.body[name] for name in ("index", "pool_id", "remaining", "requested")] == [1, "c", 5, 6]
    assert decode_writes(reply.token) == [("c", 1)]
    assert await reserved(pools) == [0, 0, 0]


async def test_an_unknown_reservation_keeps_the_others_held(pools: Client) -> None:
    held = (await pools.reserve("a")).body["reservation_id"]
    reply = await pools.post("release-all", {"releases": [{"reservation_id": held}, {"reservation_id": "b~x"}]})
    assert (reply.problem, reply.body["index"], reply.body["pool_id"]) == ("reservation-not-found", 1, "b")
    assert await reserved(pools) == [1, 0, 0]


async def test_a_key_repeats_the_answer_and_the_rejection_after_a_restart(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as service:
        for pool_id in "abc":
            await service.pool(pool_id, 5)
        granted, rejected = await reserve_all(service, "k1", a=1, b=5), await reserve_all(service, "k2", a=1, b=1)
        assert (granted.status, rejected.status) == (200, 409)
        await service.pool("b", 100)
    async with serving(settings(tmp_path)) as service:
        assert (await reserve_all(service, "k1", a=1, b=5)).body == granted.body
        assert (await reserve_all(service, "k2", a=1, b=1)).body == rejected.body
        assert await reserved(service) == [1, 5, 0]


async def test_a_key_belongs_to_the_route_and_to_each_pool(pools: Client) -> None:
    await reserve_all(pools, "k", a=1, b=1)
    for other in ({"a": 1, "b": 2}, {"a": 1}, {"c": 1, "b": 1}):
        assert (await reserve_all(pools, "k", **other)).problem == "idempotency-key-reused"
    assert (await reserve_all(pools, "k", c=1)).status == 200
    assert (await pools.reserve("a", key="k")).status == 200
    assert await reserved(pools) == [2, 1, 1]


async def test_an_unknown_pool_is_not_remembered_with_the_key(pools: Client) -> None:
    reply = await reserve_all(pools, "k", a=1, d=1)
    assert (reply.status, reply.problem, reply.body["pool_id"]) == (404, "pool-not-found", "d")
    await pools.pool("d")
    assert (await reserve_all(pools, "k", a=1, d=1)).status == 200
    assert await reserved(pools) == [1, 0, 0]


async def test_a_client_s_own_reservation_ids_make_a_retry_harmless(pools: Client) -> None:
    body = {"reservations": [{"pool_id": pool_id, "reservation_id": "stay"} for pool_id in "ab"]}
    assert (await pools.post("reserve-all", body)).body == (await pools.post("reserve-all", body)).body
    await pools.release("b~stay")
    again = await pools.post("reserve-all", body)
    assert (again.problem, again.body["pool_id"]) == ("reservation-released", "b")
    assert await reserved(pools) == [1, 0, 0]


async def test_invalid_lists_change_nothing(pools: Client) -> None:
    cases: list[tuple[str, dict[str, Any], str]] = [
        ("reserve-all", {"reservations": []}, "$.reservations"),
        ("reserve-all", {"reservations": [{"pool_id": f"p{n}"} for n in range(ITEMS_MAX + 1)]}, "64"),
        ("reserve-all", {"reservations": [{"pool_id": "a"}, {"pool_id": "b", "quantity": 0}]}, "[1].quantity"),
        ("reserve-all", {"reservations": [{"pool_id": "a"}, {"pool_id": "b"}, {"pool_id": "a"}]}, "pool a"),
        ("release-all", {"releases": []}, "$.releases"),
        ("release-all", {"releases": [{"reservation_id": "a~x"}] * (ITEMS_MAX + 1)}, "64"),
        ("release-all", {"releases": [{"reservation_id": "x"}]}, "[0].reservation_id"),
    ]
    for call, body, named in cases:
        reply = await pools.post(call, body)
        assert (reply.problem, named in reply.body["detail"]) == ("invalid-request", True), reply.body
    assert (await reserve_all(pools, "k" * 256, a=1)).problem == "invalid-request"
    assert await reserved(pools) == [0, 0, 0]


async def test_the_largest_request_works_and_its_token_waits_for_the_whole_read_model(
    service: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = [f"{number:0128}" for number in range(ITEMS_MAX)]
    for pool_id in ids:
        await service.pool(pool_id, 1)
    items = [{"pool_id": pool_id, "reservation_id": "r" * 128} for pool_id in ids]
    reply = await service.post("reserve-all", {"reservations": items}, key="k" * 128)
    assert [each["pool_id"] for each in reply.body["reservations"]] == ids
    assert decode_writes(reply.token) == []
    shown = await service.post("availability", {}, token=reply.token)
    assert [pool["remaining"] for pool in shown.body["pools"]] == [0] * ITEMS_MAX

    monkeypatch.setattr(View, "caught_up", AsyncMock(side_effect=TimeoutError("an owner is silent")))
    assert (await service.post("availability", {}, token=reply.token)).problem == "read-model-behind"


async def test_a_token_waits_for_each_of_its_pools(pools: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "READ_YOUR_WRITES_MAX_S", 0.01)
    token = encode_writes([Token("a", 1), Token("b", 2)])
    assert (await pools.post("availability", {}, token=token)).problem == "read-model-behind"


async def test_both_routes_need_a_bearer_token(tmp_path: Path) -> None:
    (tmp_path / "tokens").write_text("s3cret\n")
    async with serving(settings(tmp_path, http_tokens=tmp_path / "tokens")) as service:
        for call in ("reserve-all", "release-all"):
            assert (await service.post(call, {})).problem == "unauthenticated"


def test_the_audit_finds_a_request_that_only_some_pools_granted() -> None:
    pools = {"pool/a": PoolFacts(quantities={"all": 1, "half": 1}), "pool/b": PoolFacts(quantities={"all": 1})}
    [violation] = check_all_or_nothing(dict.fromkeys(("all", "half", "none"), ("a", "b")), pools)
    assert (violation.subject, "half" in violation.what) == ("pool/b", True)
