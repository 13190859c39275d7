"""Pools with slots, over HTTP: one reservation takes several slots, all or nothing."""

import json

import pytest

from actorkit.projection import Projections
from tests.support.waiting import until

WEEK = ["mon", "tue", "wed", "thu"]


async def hotel(service, pool_id="h", rooms=2, **more):
    reply = await service.post("pools", {"pool_id": pool_id, "slots": dict.fromkeys(WEEK, rooms), **more})
    assert reply.status == 200, reply.body
    return reply


async def stay(service, id, *slots, **more):
    return await service.reserve("h", reservation_id=id, slots=slots, **more)


async def change(service, id, **more):
    return await service.post("change", {"reservation_id": f"h~{id}", **more})


async def reserved(service, pool_id="h", query=""):
    pool = (await service.get(f"/rpc/pools/{pool_id}{query}")).body
    for sum_of in ("capacity", "reserved", "remaining"):
        assert pool[sum_of] == sum(slot[sum_of] for slot in pool["slots"].values())
    return {id: slot["reserved"] for id, slot in pool["slots"].items()}


async def test_a_stay_takes_each_of_its_nights_in_one_event(service):
    created = await hotel(service)
    assert created.body["slots"]["mon"] == {"capacity": 2, "reserved": 0, "remaining": 2}
    await stay(service, "bob", "tue")
    ann = await stay(service, "ann", "mon", "tue")
    expected = {"reservation_id": "h~ann", "pool_id": "h", "quantity": 1, "remaining": 0, "version": 3}
    assert ann.body == {**expected, "slots": ["mon", "tue"]}
    assert await reserved(service) == {"mon": 1, "tue": 2, "wed": 0, "thu": 0}
    assert await reserved(service, query="?at_version=2") == {"mon": 0, "tue": 1, "wed": 0, "thu": 0}
    assert (await service.get("/rpc/reservations/h~ann")).body["slots"] == ["mon", "tue"]
    listed = (await service.get("/rpc/pools/h/reservations")).body["reservations"]
    assert [each["slots"] for each in listed] == [["tue"], ["mon", "tue"]]


async def test_one_full_night_rejects_the_whole_stay(service):
    await hotel(service)
    await stay(service, "bob", "tue", quantity=2)
    reply = await stay(service, "ann", "mon", "tue", "wed")
    assert reply.problem == "insufficient-capacity"
    assert reply.body["slot"] == "tue"
    assert reply.body["remaining"] == 0
    assert await reserved(service) == {"mon": 0, "tue": 2, "wed": 0, "thu": 0}


async def test_an_unknown_slot_leaves_the_key_free(service):
    await hotel(service)
    reply = await stay(service, "ann", "thu", "fri", key="k")
    assert reply.status == 404
    assert reply.problem == "slot-not-found"
    assert reply.body["slot"] == "fri"
    added = await service.post("pools", {"pool_id": "h", "slots": {"fri": 1}})
    assert list(added.body["slots"]) == ["fri"]
    assert (await stay(service, "ann", "thu", "fri", key="k")).status == 200
    assert (await stay(service, "ann", "thu", key="k")).problem == "idempotency-key-reused"


async def test_a_request_that_mixes_the_kinds_or_breaks_a_limit_changes_nothing(service):
    requests = [
        ("reserve", {"pool_id": "h"}),
        ("reserve", {"pool_id": "h", "slots": []}),
        ("reserve", {"pool_id": "h", "slots": None}),
        ("reserve", {"pool_id": "h", "slots": "mon"}),
        ("reserve", {"pool_id": "h", "slots": ["mon", "mon"]}),
        ("reserve", {"pool_id": "h", "slots": [str(n) for n in range(367)]}),
        ("reserve", {"pool_id": "p", "slots": ["mon"]}),
        ("change", {"reservation_id": "p~a", "slots": ["mon"]}),
        ("change", {"reservation_id": "p~a", "pool_id": "h"}),
        ("change", {"reservation_id": "h~a", "pool_id": "p", "slots": ["mon"]}),
        ("pools", {"pool_id": "p", "slots": {"mon": 1}}),
        ("pools", {"pool_id": "h", "capacity": 8}),
        ("pools", {"pool_id": "h", "add_capacity": 0}),
        ("pools", {"pool_id": "h", "slots": {"no spaces": 1}}),
        ("pools", {"pool_id": "h", "slots": {str(n): 1 for n in range(997)}}),
        ("pools", {"pool_id": "new", "capacity": 1, "slots": {"mon": 1}}),
        ("availability", {"slots": ["mon", "mon"]}),
    ]
    await hotel(service)
    await service.pool()
    await service.reserve(reservation_id="a")
    last = await stay(service, "a", "mon")
    for call, body in requests:
        assert (await service.post(call, body)).problem == "invalid-request", (call, body)
        pools = (await service.post("availability", {}, token=last.token)).body["pools"]
        assert [pool["version"] for pool in pools] == [2, 2], (call, body)


async def test_a_repeated_id_gets_the_first_answer_even_after_a_change(service):
    await hotel(service)
    first = await stay(service, "ann", "mon", "tue")
    await change(service, "ann", slots=["wed"])
    assert (await stay(service, "ann", "tue", "mon")).raw == first.raw
    assert (await stay(service, "ann", "wed")).problem == "reservation-conflict"


async def test_a_change_counts_its_own_units_as_free(service):
    await hotel(service, rooms=1)
    await stay(service, "ann", "mon", "tue")
    await stay(service, "bob", "thu")
    moved = await change(service, "ann", slots=["tue", "wed"])
    assert moved.body["reservation_id"] == "h~ann"
    assert moved.body["slots"] == ["tue", "wed"]
    assert (await change(service, "ann", slots=["wed", "thu"])).body["slot"] == "thu"
    assert (await change(service, "ann", quantity=2)).body["slot"] == "tue"
    assert await reserved(service) == {"mon": 0, "tue": 1, "wed": 1, "thu": 1}

    await service.post("pools", {"pool_id": "h", "closed": True})
    assert (await change(service, "ann", slots=["mon"])).problem == "pool-closed"
    assert (await change(service, "ann", slots=["wed"])).status == 200


async def test_a_move_takes_the_named_slots_of_the_other_pool(service):
    await hotel(service)
    await hotel(service, "other")
    await stay(service, "ann", "mon", "tue", hold_s=600)
    moved = await change(service, "ann", pool_id="other", slots=["wed"])
    assert moved.body["slots"] == ["wed"]
    assert "expires_at" in moved.body
    assert sum((await reserved(service)).values()) == 0
    assert await reserved(service, "other") == {"mon": 0, "tue": 0, "wed": 1, "thu": 0}


async def test_releases_and_expiries_cover_all_slots(service):
    await hotel(service, rooms=3)
    await stay(service, "ann", "mon", "tue", quantity=2, hold_s=600)
    assert (await service.post("confirm", {"reservation_id": "h~ann"})).body["slots"] == ["mon", "tue"]
    assert (await service.release("h~ann", quantity=1)).body["remaining"] == 2
    await stay(service, "bob", "tue", "wed", hold_s=1)

    async def has_expired():
        return (await service.get("/rpc/reservations/h~bob")).body["status"] == "expired"

    await until(has_expired)
    assert await reserved(service) == {"mon": 1, "tue": 1, "wed": 0, "thu": 0}


async def test_a_slot_that_is_out_of_the_sale_keeps_its_units(service):
    await hotel(service)
    await stay(service, "ann", "mon", "tue", quantity=2)
    assert (await service.post("pools", {"pool_id": "h", "slots": {"mon": None}})).body["slots"] == {}
    assert await reserved(service) == {"tue": 2, "wed": 0, "thu": 0}
    assert (await stay(service, "bob", "mon")).problem == "slot-not-found"
    # A guest who has arrived can stay longer.
    assert (await change(service, "ann", slots=["mon", "tue", "wed"])).status == 200
    await service.release("h~ann", quantity=1)
    await service.post("pools", {"pool_id": "h", "slots": {"mon": 2}})
    assert await reserved(service) == {"mon": 1, "tue": 1, "wed": 1, "thu": 0}


async def test_saving_the_same_slots_again_is_no_change(service):
    first = await hotel(service, closed=True, region="north")
    assert first.body["closed"] is True
    assert (await hotel(service, region="north")).raw == first.raw


async def test_an_order_may_name_a_pool_twice_and_its_holds_end_together(service):
    await service.post("pools", {"pool_id": "show", "slots": {"adult": 5, "child": 5, "hall": 3}})
    await service.pool("parking")

    async def order(adults, key, **more):
        items = [
            {"pool_id": "show", "slots": ["adult", "hall"], "quantity": adults, **more},
            {"pool_id": "show", "slots": ["child", "hall"], **more},
            {"pool_id": "parking", **more},
        ]
        return await service.post("reserve-all", {"reservations": items}, key=key)

    refused = await order(3, "a")
    assert refused.body["index"] == 1
    assert refused.body["slot"] == "hall"
    assert (await order(1, "b", reservation_id="same")).problem == "invalid-request"
    granted = await order(2, "c", hold_s=600)
    assert len({each["expires_at"] for each in granted.body["reservations"]}) == 1
    assert (await order(2, "c", hold_s=600)).raw == granted.raw
    assert await reserved(service, "show") == {"adult": 2, "child": 1, "hall": 3}


@pytest.mark.parametrize("call", ["reserve-all", "confirm-all"])
async def test_a_rejected_order_names_no_version_that_its_earlier_items_would_have_made(service, call):
    await hotel(service, rooms=3)
    await stay(service, "ann", "mon", hold_s=600)
    await stay(service, "bob", "mon", hold_s=600)
    await service.release("h~bob")
    body = {"reservations": [{"pool_id": "h", "slots": ["tue"]}] * 4}
    if call == "confirm-all":
        body = {"confirmations": [{"reservation_id": "h~ann"}, {"reservation_id": "h~bob"}]}
    refused = await service.post(call, body, key="k")
    assert refused.status == 409
    assert refused.body["version"] == 4
    [pool] = (await service.post("availability", {}, token=refused.token)).body["pools"]
    assert pool["version"] == 4
    await stay(service, "eve", "wed")
    assert (await service.post(call, body, key="k")).raw == refused.raw


@pytest.mark.parametrize("key", [None, "k"])
async def test_each_item_of_a_batch_has_its_own_slots(service, key):
    await hotel(service, rooms=1)
    items = [{"pool_id": "h", "slots": slots} for slots in (["mon", "tue"], ["tue", "wed"], ["wed"])]
    results = (await service.post("reserve-each", {"reservations": items}, key=key)).body["results"]
    assert [each["status"] for each in results] == [200, 409, 200]


async def test_availability_finds_the_pools_with_room_in_each_slot(service):
    await service.pool()
    await hotel(service)
    await hotel(service, "other", rooms=5)
    token = (await stay(service, "ann", "tue", quantity=2)).token
    asked = {"slots": ["mon", "tue"], "min_remaining": 1}
    [found] = (await service.post("availability", asked, token=token)).body["pools"]
    assert found["pool_id"] == "other"
    assert found["slots"] == {"mon": {"capacity": 5, "remaining": 5}, "tue": {"capacity": 5, "remaining": 5}}
    assert await service.pool_ids(slots=["tue"]) == ["h", "other"]
    assert await service.pool_ids(slots=["tue", "fri"]) == []
    unfiltered = (await service.post("availability", {})).body["pools"]
    assert [each["remaining"] for each in unfiltered] == [6, 20, 10]
    assert len({tuple(each) for each in unfiltered}) == 1


async def test_the_stream_follows_the_asked_slots(service):
    await hotel(service, rooms=1)
    url = f"{service.base}/rpc/availability/changes?slots=mon,tue&slots=wed&min_remaining=1"
    async with service._session.get(url) as response:

        async def next_event(name):
            while await response.content.readline() != f"event: {name}\n".encode():
                pass
            return json.loads((await response.content.readline()).removeprefix(b"data: "))

        assert list((await next_event("pool"))["slots"]) == ["mon", "tue", "wed"]
        await stay(service, "ann", "wed")
        assert await next_event("gone") == {"pool_id": "h"}


async def test_a_pool_works_at_all_its_limits(service):
    ids = [f"{number:0128}" for number in range(1_000)]
    labels = {f"{number:0128}": "\U0001f3e8" * 256 for number in range(32)}
    body = json.dumps({"pool_id": "h", "slots": {}, "labels": labels}, ensure_ascii=False).encode()
    assert (await service.post("pools", body)).status == 200
    for first in range(0, 1_000, 250):
        added = await service.post("pools", {"pool_id": "h", "slots": dict.fromkeys(ids[first : first + 250], 10**9)})
    assert added.body["capacity"] == 10**12
    longest = await stay(service, "ann", *ids[-366:], key="k")
    assert (await stay(service, "ann", *ids[-366:], key="k")).raw == longest.raw
    [found] = (await service.post("availability", {"slots": ids[-367:-1]}, token=longest.token)).body["pools"]
    assert [each["remaining"] for each in found["slots"].values()] == [10**9] + [10**9 - 1] * 365
    for number in range(24):
        await stay(service, f"guest-{number}", *ids[:366])
    assert len((await service.get("/rpc/pools/h/reservations")).body["reservations"]) == 25


@pytest.mark.slow
async def test_the_analytics_have_the_sums_of_each_version_and_each_slot(service, tmp_path):
    # `make test` runs without DuckDB.
    import duckdb  # noqa: PLC0415

    from examples.capacity_service.analytics import TABLES, export  # noqa: PLC0415

    await hotel(service, rooms=5)
    await stay(service, "ann", "mon", "tue", quantity=3)
    await stay(service, "bob", "tue", "wed", hold_s=600)
    await service.post("pools", {"pool_id": "h", "slots": {"mon": None, "thu": 1}})
    await service.release("h~ann", quantity=1)
    await change(service, "ann", slots=["tue", "wed"], quantity=1)
    await service.post("pools", {"pool_id": "h", "slots": {"wed": None}, "closed": True})
    journal = f"sqlite:///{tmp_path}/capacity.db"
    async with Projections(journal, f"sqlite:///{tmp_path}/analytics.db", TABLES) as projections:
        for table in TABLES:
            await projections.caught_up(table)
        await export(projections, tmp_path / "out")

    rows = duckdb.sql(f"SELECT version, capacity, reserved FROM '{tmp_path}/out/*/*.parquet'").fetchall()
    assert len(rows) == 7
    for version, capacity, units in rows:
        pool = (await service.get(f"/rpc/pools/h?at_version={version}")).body
        assert capacity == pool["capacity"]
        assert units == pool["reserved"]
    slots = duckdb.sql(f"SELECT slot, capacity, reserved, on_sale FROM '{tmp_path}/out/slots.parquet'").fetchall()
    assert slots == [("mon", 5, 0, False), ("thu", 1, 0, True), ("tue", 5, 2, True), ("wed", 5, 2, False)]


@pytest.mark.parametrize(("width", "call", "member"), [(10, "confirm", "confirmations"), (128, "release", "releases")])
async def test_too_many_long_stays_for_one_transaction_get_413(service, width, call, member):
    year = [f"{night:0{width}}" for night in range(365)]
    assert (await service.post("pools", {"pool_id": "p", "slots": dict.fromkeys(year, 100)})).status == 200
    items = []
    for _ in range(64):
        held = await service.reserve("p", slots=year, hold_s=3600)
        items.append({"reservation_id": held.body["reservation_id"]})
    reply = await service.post(f"{call}-all", {member: items}, key="k")
    assert (reply.status, reply.problem) == (413, "request-too-large")
    assert (await service.get("/rpc/pools/p")).body["version"] == 65
    assert (await service.post(f"{call}-all", {member: items[:2]}, key="k")).status == 200
