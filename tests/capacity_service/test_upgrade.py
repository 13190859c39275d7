"""A rollback to the service of 0.4.0 works until the first event that it cannot read, and is refused afterwards."""

from unittest import mock

import pytest

from actorkit.errors import JournalUnavailable
from examples.capacity_service.http.reserve_each import Batch
from tests.capacity_service.service import serving, settings
from tests.compatibility.history import unpack_release
from tests.processes.nodes import processes
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

HOLD = {"pool_id": "p", "hold_s": 600}


@pytest.mark.parametrize(
    ("call", "body"),
    [
        ("reserve", HOLD),
        ("reserve-all", {"reservations": [HOLD]}),
        ("reserve-each", {"reservations": [HOLD]}),
        ("change", {"reservation_id": "p~a", "quantity": 2}),
        ("pools", {"pool_id": "p", "closed": True}),
    ],
)
async def test_no_newer_event_is_stored_before_old_releases_are_locked_out(service, call, body):
    store = service.node.system.store
    await service.pool()
    await service.reserve(reservation_id="a")
    with mock.patch.object(store, "use_feature", side_effect=JournalUnavailable("down")):
        assert (await service.post(call, body)).status == 503
    assert (await service.get("/rpc/pools/p")).body["version"] == 2
    assert (await service.post(call, body)).status == 200
    assert "release_0_5" in await store.features()


async def test_a_refused_request_does_not_end_rollback_and_keeps_its_answer(service):
    await service.pool()
    await service.pool("empty", 0)
    await service.reserve(reservation_id="a")
    too_many = {**HOLD, "quantity": 10}
    refused = [
        ("reserve", {**HOLD, "pool_id": "typo"}, 404),
        ("reserve", too_many, 409),
        ("reserve", HOLD, 422),
        ("reserve-all", {"reservations": [HOLD, {"pool_id": "empty"}]}, 409),
        ("change", {"reservation_id": "p~typo", "quantity": 2}, 404),
        ("change", {"reservation_id": "p~a", "pool_id": "typo"}, 404),
        ("change", {"reservation_id": "p~a", "pool_id": "empty"}, 409),
        ("change", {"reservation_id": "p~a", "quantity": 11}, 422),
        ("pools", {"pool_id": "typo", "closed": True}, 400),
        ("pools", {"pool_id": "p", "closed": True, "if_version": 1}, 409),
    ]
    for call, body, status in refused:
        assert (await service.post(call, body, key="k")).status == status, body
    each = await service.post("reserve-each", {"reservations": [too_many, {"pool_id": "p"}]}, key="k")
    assert [result["status"] for result in each.body["results"]] == [409, 200]
    assert "release_0_5" not in await service.node.system.store.features()

    await service.pool(capacity=100)
    await service.pool("empty", 100)
    assert (await service.post("reserve", HOLD)).status == 200
    for call, body, status in refused:
        if status == 409:
            assert (await service.post(call, body, key="k")).status == 409, body


@pytest.mark.parametrize(("is_locked", "status"), [(False, 503), (True, 200)])
async def test_a_hold_in_a_batch_gets_room_after_its_dry_run_only_under_the_lock(service, is_locked, status):
    if is_locked:
        await service.node.system.store.use_feature("release_0_5")
    await service.pool(capacity=0)
    run = Batch.run

    async def restock_and_run(batch, deadline_s):
        await service.pool(capacity=1)
        return await run(batch, deadline_s)

    with mock.patch.object(Batch, "run", restock_and_run):
        first = await service.post("reserve-each", {"reservations": [HOLD]}, key="k")
    assert first.body["results"][0]["status"] == status
    again = await service.post("reserve-each", {"reservations": [HOLD]}, key="k")
    assert again.body["results"][0]["status"] == 200
    assert "release_0_5" in await service.node.system.store.features()


@pytest.mark.slow
@pytest.mark.old_release
async def test_an_old_node_can_come_back_until_the_first_hold(tmp_path):
    own = settings(tmp_path)
    async with serving(own) as service, processes(tmp_path, ["old"], journal=own.journal, shards=own.shards) as nodes:
        await service.pool()
        await service.reserve(reservation_id="a")
        assert (await service.post("pools", {"pool_id": "p", "add_capacity": 5, "if_version": 2})).status == 200
        assert (await service.post("confirm", {"reservation_id": "p~a"})).status == 200

        [old] = nodes.all
        old.release = unpack_release("0.4.0", tmp_path / "release")
        await nodes.start(old)

        async def is_ready():
            return await nodes.get(old, "/health/ready") is not None

        await until(is_ready, within_s=60)
        await until(lambda: len(service.node.system.members) == 2)
        assert (await service.post("reserve", HOLD)).status == 503
        # The old node replays the past itself, whichever node owns the pool.
        async with nodes.session.get(f"{old.url}/rpc/pools/p?at_version=3") as response:
            assert (await response.json())["remaining"] == 14
        assert await old.terminate() == 0
        await until(lambda: len(service.node.system.members) == 1)

        assert (await service.post("reserve", HOLD)).status == 200
        await nodes.start(old)
        assert await old.ended() != 0
        assert "release_0_5" in old.log.read_text().splitlines()[-1]
