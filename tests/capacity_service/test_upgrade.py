"""A rollback to the service of 0.4.0 works until the first event that it cannot read, and is refused afterwards."""

from unittest import mock

import pytest

from actorkit.errors import JournalUnavailable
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
