"""Holds, changes, restocking, closing and pages, over HTTP."""

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from examples.capacity_service.entity import Pool
from examples.capacity_service.http.tokens import Token, decode_writes
from tests.capacity_service.service import Client, Reply, serving, settings


async def confirm(service: Client, reservation_id: str, *, key: str | None = None) -> Reply:
    return await service.post("confirm", {"reservation_id": reservation_id}, key=key)


async def change(service: Client, reservation_id: str, *, key: str | None = None, **members: Any) -> Reply:
    return await service.post("change", {"reservation_id": reservation_id, **members}, key=key)


async def adjust(service: Client, pool_id: str = "p", *, key: str | None = None, **members: Any) -> Reply:
    return await service.post("pools", {"pool_id": pool_id, **members}, key=key)


async def look_up(service: Client, reservation_id: str) -> Any:
    return (await service.get(f"/rpc/reservations/{reservation_id}")).body


async def reserved(service: Client, pool_id: str = "p") -> int:
    return int((await service.get(f"/rpc/pools/{pool_id}")).body["reserved"])


async def test_a_hold_counts_as_reserved_and_can_be_confirmed_twice(service: Client) -> None:
    await service.pool()
    begun = datetime.now(UTC)
    held = await service.reserve(quantity=3, reservation_id="a", hold_s=600)
    assert held.body["remaining"] == 7
    assert held.body["expires_at"].endswith("Z")
    assert begun <= datetime.fromisoformat(held.body["expires_at"]) - timedelta(seconds=600) <= datetime.now(UTC)
    permanent = {"reservation_id": "p~a", "pool_id": "p", "quantity": 3, "held": 3, "status": "held"}
    assert await look_up(service, "p~a") == permanent | {"expires_at": held.body["expires_at"]}
    for _ in range(2):
        confirmed = await confirm(service, "p~a")
        assert confirmed.body == permanent | {"confirmed": True}
        assert decode_writes(confirmed.token) == [Token("p", 3)]
    assert await look_up(service, "p~a") == permanent | {"confirmed": True}


@pytest.mark.thorough
async def test_a_hold_expires_after_a_restart(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as service:
        await service.pool()
        await service.reserve(quantity=3, reservation_id="a", hold_s=1)
    async with serving(settings(tmp_path)) as service:
        await service.node.system.view(Pool.availability).wait_for("p", version=3, deadline_s=30)
        assert await reserved(service) == 0
        expired = {"reservation_id": "p~a", "pool_id": "p", "quantity": 3, "held": 0, "status": "expired"}
        assert await look_up(service, "p~a") == expired
        assert (await confirm(service, "p~a")).problem == "reservation-expired"
        assert (await change(service, "p~a", quantity=1)).problem == "reservation-expired"
        assert (await service.reserve(quantity=3, reservation_id="a", hold_s=1)).problem == "reservation-expired"
        assert (await service.release("p~a")).body["released"] == 0
        assert (await service.get("/rpc/pools/p?at_version=2")).body["reserved"] == 3


@pytest.mark.thorough
async def test_a_repeated_id_gets_its_first_answer_with_or_without_hold_s(service: Client) -> None:
    await service.pool()
    first = await service.reserve(reservation_id="a", hold_s=600, key="k")
    assert (await service.reserve(reservation_id="a", hold_s=900)).body == first.body
    assert (await service.reserve(reservation_id="a")).body == first.body
    assert (await look_up(service, "p~a"))["expires_at"] == first.body["expires_at"]
    assert (await service.reserve(quantity=2, reservation_id="a")).problem == "reservation-conflict"
    assert (await service.reserve(reservation_id="a", key="k")).status == 422
    await change(service, "p~a", quantity=4)
    await confirm(service, "p~a", key="k")
    assert (await service.reserve(reservation_id="a", hold_s=600)).body == first.body
    assert await reserved(service) == 4
    plain = await service.reserve(reservation_id="b")
    assert (await service.reserve(reservation_id="b", hold_s=600)).body == plain.body
    assert "expires_at" not in await look_up(service, "p~b")


async def test_holds_are_confirmed_all_or_nothing(service: Client) -> None:
    for pool_id in "pqr":
        await service.pool(pool_id)
    items = [{"pool_id": pool_id, "reservation_id": "a", "hold_s": 600} for pool_id in "pq"]
    held = await service.post("reserve-all", {"reservations": [*items, {"pool_id": "r", "reservation_id": "a"}]})
    assert ["expires_at" in each for each in held.body["reservations"]] == [True, True, False]
    await service.release("r~a")
    ids = [{"reservation_id": f"{pool_id}~a"} for pool_id in "pqr"]
    rejected = await service.post("confirm-all", {"confirmations": ids})
    assert rejected.problem == "reservation-released"
    assert rejected.body["index"] == 2
    assert "expires_at" in await look_up(service, "p~a")
    confirmed = await service.post("confirm-all", {"confirmations": ids[:2]}, key="k")
    assert confirmed.body == {"reservations": [await look_up(service, "p~a"), await look_up(service, "q~a")]}
    assert decode_writes(confirmed.token) == [Token("p", 3), Token("q", 3)]


async def test_a_reservation_grows_into_what_remains_and_shrinks_in_a_full_pool(service: Client) -> None:
    await service.pool()
    await service.reserve(quantity=6, reservation_id="a")
    assert (await change(service, "p~a", quantity=11)).problem == "insufficient-capacity"
    grown = await change(service, "p~a", quantity=10)
    assert grown.body == {"reservation_id": "p~a", "pool_id": "p", "quantity": 10, "remaining": 0, "version": 3}
    assert (await change(service, "p~a", pool_id="p")).body == grown.body
    await service.pool(capacity=1)
    await change(service, "p~a", quantity=2)
    assert (await look_up(service, "p~a"))["quantity"] == 2
    assert await reserved(service) == 2


async def test_a_hold_moves_with_its_expiry_or_stays_as_it_was(service: Client) -> None:
    await service.pool("p")
    await service.pool("q", 4)
    held = await service.reserve(quantity=5, reservation_id="a", hold_s=600)
    before = await look_up(service, "p~a")
    with capture_logs() as logs:
        rejected = await change(service, "p~a", pool_id="q")
        assert rejected.problem == "insufficient-capacity"
        assert decode_writes(rejected.token) == [Token("q", 1)]
        assert await look_up(service, "p~a") == before
        moved = await change(service, "p~a", pool_id="q", quantity=4)
    assert [each for each in logs if each["event"] == "entity.not_undone"] == []
    assert moved.body["expires_at"] == held.body["expires_at"]
    assert decode_writes(moved.token) == [Token("p", 3), Token("q", 2)]
    assert (await look_up(service, "p~a"))["status"] == "released"
    assert (await confirm(service, moved.body["reservation_id"])).body["held"] == 4
    assert await reserved(service, "p") == 0


@pytest.mark.thorough
async def test_a_repeated_move_gets_its_first_answer_whatever_has_happened_since(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as service:
        await service.pool("p")
        await service.pool("q", 4)
        await service.reserve(quantity=5, reservation_id="a", hold_s=600)
        assert (await change(service, "p~a", pool_id="typo", key="first")).problem == "pool-not-found"
        rejected = await change(service, "p~a", pool_id="q", key="first")
        assert rejected.problem == "insufficient-capacity"
        await confirm(service, "p~a")
        await service.release("p~a", quantity=2)
        moved = await change(service, "p~a", pool_id="q", key="second")
        assert moved.body["quantity"] == 3
        assert "expires_at" not in moved.body
    async with serving(settings(tmp_path)) as service:
        assert (await change(service, "p~a", pool_id="q", key="first")).body == rejected.body
        assert (await change(service, "p~a", pool_id="q", key="second")).body == moved.body
        await service.pool("r")
        others: list[dict[str, Any]] = [{"pool_id": "r"}, {"quantity": 3}, {"pool_id": "q", "quantity": 3}]
        for other in others:
            assert (await change(service, "p~a", key="second", **other)).status == 422
        # The key belongs to the source pool.
        await service.reserve("r", reservation_id="a")
        assert (await change(service, "r~a", pool_id="q", key="second")).status == 200
        assert await reserved(service, "q") == 4


@pytest.mark.thorough
@pytest.mark.parametrize(("key", "answered"), [(None, 1), ("k", 8)])
async def test_concurrent_moves_of_one_reservation_move_it_once(
    service: Client, key: str | None, answered: int
) -> None:
    await service.pool("p")
    await service.pool("q")
    await service.reserve(quantity=2, reservation_id="a", hold_s=600)
    replies = await asyncio.gather(*(change(service, "p~a", pool_id="q", key=key) for _ in range(8)))
    assert sorted(each.status for each in replies) == [200] * answered + [409] * (8 - answered)
    assert await reserved(service, "p") == 0
    assert await reserved(service, "q") == 2


async def test_restocks_add_up_and_a_version_guards_a_write(service: Client) -> None:
    assert (await adjust(service, add_capacity=5)).status == 400
    assert (await adjust(service, capacity=10, if_version=0)).status == 200
    await asyncio.gather(*(adjust(service, add_capacity=5, key=key) for key in "aab"))
    for stale in (0, 2, 4):
        assert (await adjust(service, capacity=1, if_version=stale)).problem == "version-conflict"
    assert (await adjust(service, add_capacity=-21)).status == 400
    assert (await adjust(service, add_capacity=10**9)).status == 400
    assert (await adjust(service, add_capacity=0)).body["version"] == 3
    conditional = await service.request(
        "POST", "/rpc/pools", json={"pool_id": "p", "capacity": 1}, headers={"If-Match": '"3"'}
    )
    assert conditional.status == 400
    assert (await adjust(service, add_capacity=-2, if_version=3)).body["capacity"] == 18


async def test_a_closed_pool_grants_nothing_and_is_not_listed(service: Client) -> None:
    await service.pool("p")
    await service.pool("q")
    await service.reserve("p", 4, reservation_id="a", hold_s=600)
    await service.reserve("q", reservation_id="a")
    closed = await adjust(service, closed=True, capacity=20)
    assert closed.body == {"pool_id": "p", "capacity": 20, "reserved": 4, "remaining": 16, "version": 3, "closed": True}
    assert (await adjust(service, closed=True)).body == closed.body
    assert (await service.reserve()).problem == "pool-closed"
    assert (await change(service, "p~a", quantity=5)).problem == "pool-closed"
    assert (await change(service, "q~a", pool_id="p")).problem == "pool-closed"
    for write in (
        closed,
        await service.pool("r", closed=True),
        await confirm(service, "p~a"),
        await change(service, "p~a", quantity=3),
        await service.release("p~a", quantity=1),
        await change(service, "p~a", pool_id="q"),
    ):
        assert write.status == 200
        listed = await service.post("availability", {}, token=write.token)
        assert [each["pool_id"] for each in listed.body["pools"]] == ["q"]
    await adjust(service, closed=False)
    assert await service.pool_ids() == ["p", "q"]
    assert (await service.reserve()).status == 200


async def test_a_read_shows_whether_a_pool_is_or_was_closed(service: Client) -> None:
    await service.pool()
    opened = (await service.get("/rpc/pools/p")).body
    assert "closed" not in opened
    assert (await adjust(service, closed=True)).body["closed"] is True
    assert (await service.pool()).body["closed"] is True
    closed = (await service.get("/rpc/pools/p")).body
    assert closed == {**opened, "version": 2, "closed": True}
    assert "closed" not in (await adjust(service, closed=False)).body
    assert (await service.get("/rpc/pools/p")).body == {**opened, "version": 3}
    assert (await service.get("/rpc/pools/p?at_version=2")).body == closed


async def test_pages_continue_where_the_last_one_ended(service: Client) -> None:
    for pool_id in "bcdef":
        await service.pool(pool_id * 128, region="north")
    await service.pool("e", region="south")
    query = {"region": "north", "limit": 2}
    first = await service.post("availability", query)
    await service.pool("a", region="north")
    await adjust(service, "c" * 128, closed=True)
    second = await service.post("availability", query | {"cursor": first.body["next"]})
    last = await service.post("availability", query | {"cursor": second.body["next"]})
    assert [pool["pool_id"][0] for page in (first, second, last) for pool in page.body["pools"]] == list("bcdef")
    assert not last.body["truncated"]
    assert "next" not in last.body


@pytest.mark.thorough
async def test_invalid_members_are_refused(service: Client) -> None:
    await service.pool()
    invalid: list[tuple[str, dict[str, Any]]] = [
        *(("reserve", {"pool_id": "p", "hold_s": hold_s}) for hold_s in (0, 2_592_001, 1.5, "5", None)),
        ("confirm", {"reservation_id": "a"}),
        ("confirm", {"reservation_id": "p~a", "quantity": 1}),
        ("confirm-all", {"confirmations": []}),
        ("confirm-all", {"confirmations": [{"reservation_id": "p~a"}] * 65}),
        ("change", {"reservation_id": "p~a"}),
        ("change", {"reservation_id": "p~a", "quantity": 0}),
        ("pools", {"pool_id": "p", "capacity": 1, "add_capacity": 1}),
        ("pools", {"pool_id": "p", "if_version": None}),
        *(("availability", {"cursor": cursor}) for cursor in ("", "damaged", "é")),
    ]
    for call, body in invalid:
        assert (await service.post(call, body)).problem == "invalid-request", body
