"""Moves in the capacity service, through a rolling deploy from 0.5.0 and a rollback."""

import os

import pytest

from actorkit.sharding.placement import place
from tests.compatibility.history import unpack_release
from tests.processes.callers import pools_of_all_shards
from tests.processes.nodes import processes
from tests.processes.shop_front import restart

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.name != "posix", reason="platform: ends nodes by SIGTERM")]

NAMES = ["n1", "n2"]


@pytest.mark.old_release
async def test_moves_and_their_keys_survive_a_deploy_from_0_5_0_and_a_rollback(tmp_path):
    released = unpack_release("0.5.0", tmp_path / "0.5.0")
    async with processes(tmp_path, NAMES, journal=f"sqlite:///{tmp_path}/journal.db") as nodes:
        first, second = nodes.all
        pool_on = dict(zip(place(nodes.shards, NAMES), pools_of_all_shards(nodes.shards, "q"), strict=True))
        p, q = (pool_on[name] for name in NAMES)

        async def ask(node, path, body=None, key=""):
            method = "GET"
            if body is not None:
                method = "POST"
            headers = {}
            if key:
                headers["Idempotency-Key"] = key
            async with nodes.session.request(method, f"{node.url}/rpc/{path}", json=body, headers=headers) as response:
                return {"http": response.status, **await response.json()}

        async def move(node, part, source=p, target=q):
            """Hold two units and move them, or repeat both requests."""
            hold = {"pool_id": source, "quantity": 2, "reservation_id": part, "hold_s": 600}
            assert (await ask(node, "reserve", hold, part))["http"] == 200
            return await ask(node, "change", {"reservation_id": f"{source}~{part}", "pool_id": target}, part)

        first.release = released
        second.release = released
        await nodes.start_all()
        for pool in (p, q):
            await ask(first, "pools", {"pool_id": pool, "capacity": 20})
        before = await move(first, "before")
        assert before["http"] == 200

        await restart(nodes, first)
        for node, source, target in [(first, p, q), (first, q, p), (second, p, q), (second, q, p)]:
            during = await move(node, node.name, source, target)
            assert during["http"] == 200
            for other in nodes.all:
                assert await move(other, node.name, source, target) == during

        await restart(nodes, second)
        assert await move(first, "before") == before
        assert (await ask(first, "change", {"reservation_id": f"{p}~before", "quantity": 1}, "before"))["http"] == 422
        after = await move(second, "after")
        assert (await ask(second, f"reservations/{p}~after"))["moved_to"] == after["reservation_id"]
        await ask(second, "pools", {"pool_id": p, "closed": True})

        await restart(nodes, second, release=released)
        assert await move(first, "after") == after
        # The old node does not know the calls of that move, and must not make it again.
        assert (await move(second, "after"))["http"] == 422
        assert (await ask(second, f"reservations/{p}~after"))["status"] == "released"
        cancellation = {"reservation_id": f"{p}~after"}
        assert (await ask(first, "release", cancellation, "cancel"))["moved_to"] == after["reservation_id"]
        assert (await ask(second, "release", cancellation, "cancel"))["released"] == 0
        assert (await ask(second, "pools", {"pool_id": p, "closed": True}))["http"] == 200
        assert (await ask(second, "confirm", {"reservation_id": after["reservation_id"]}))["held"] == 2
        # It replays the past itself, whichever node owns the pool.
        present = await ask(second, f"pools/{p}")
        assert await ask(second, f"pools/{p}?at_version={present['version']}") == present
        assert present["reserved"] == 4
