"""Moves in the capacity service, whose keys 0.5.0 or the previous release has stored."""

import os
from itertools import permutations

import pytest

from actorkit.sharding.placement import place
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.processes.callers import pools_of_all_shards
from tests.processes.nodes import processes

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.name != "posix", reason="platform: ends nodes by SIGTERM")]

NAMES = ["n1", "n2"]


async def ask(nodes, node, path, body=None, key=""):
    method = "GET"
    if body is not None:
        method = "POST"
    headers = {}
    if key:
        headers["Idempotency-Key"] = key
    async with nodes.session.request(method, f"{node.url}/rpc/{path}", json=body, headers=headers) as response:
        return {"http": response.status, **await response.json()}


@pytest.mark.old_release
async def test_the_key_of_a_move_of_0_5_0_never_moves_twice(tmp_path):
    released = unpack_release("0.5.0", tmp_path / "0.5.0")
    async with processes(tmp_path, NAMES, journal=f"sqlite:///{tmp_path}/journal.db") as nodes:
        first, second = nodes.all
        pool_on = dict(zip(place(nodes.shards, NAMES), pools_of_all_shards(nodes.shards, "q"), strict=True))
        p, q = (pool_on[name] for name in NAMES)

        async def move(node, part, source=p, target=q):
            """Hold two units and move them, or repeat both requests."""
            hold = {"pool_id": source, "quantity": 2, "reservation_id": part, "hold_s": 600}
            assert (await ask(nodes, node, "reserve", hold, part))["http"] == 200
            return await ask(nodes, node, "change", {"reservation_id": f"{source}~{part}", "pool_id": target}, part)

        first.release = released
        second.release = released
        await nodes.start_all()
        for pool in (p, q):
            await ask(nodes, first, "pools", {"pool_id": pool, "capacity": 20})
        assert (await move(first, "before"))["http"] == 200

        for node in nodes.all:
            assert await node.terminate() == 0
            node.release = None
        await nodes.start_all()
        for node in nodes.all:
            assert (await move(node, "before"))["http"] == 422
        other = await ask(nodes, first, "change", {"reservation_id": f"{p}~before", "quantity": 1}, "before")
        assert other["http"] == 422
        assert (await ask(nodes, first, f"pools/{p}"))["reserved"] == 0
        assert (await ask(nodes, first, f"pools/{q}"))["reserved"] == 2
        after = await move(second, "after")
        assert (await ask(nodes, second, f"reservations/{p}~after"))["moved_to"] == after["reservation_id"]


@pytest.mark.parametrize("version", [PREVIOUS_RELEASE])
async def test_beside_the_previous_release_a_key_moves_once_and_is_refused_for_another_move(tmp_path, version):
    """After a reused key, the previous release calls ``move_out`` and ``move_in``, which a new node's pools lack."""
    released = unpack_release(version, tmp_path / version)
    async with processes(tmp_path, NAMES, journal=f"sqlite:///{tmp_path}/journal.db") as nodes:
        old, new = nodes.all
        old.release = released
        await nodes.start_all()

        async def create_pools(prefix):
            """Create one pool on each node."""
            pool_on = dict(zip(place(nodes.shards, NAMES), pools_of_all_shards(nodes.shards, prefix), strict=True))
            for pool in pool_on.values():
                await ask(nodes, old, "pools", {"pool_id": pool, "capacity": 20})
            return [pool_on[name] for name in NAMES]

        pools = await create_pools("q")
        # A transaction may visit these pools, which lack the key, before or after the source.
        strangers = [*await create_pools("a"), *await create_pools("z")]
        for source, target in permutations(pools):
            await ask(nodes, new, "reserve", {"pool_id": source, "quantity": 2, "reservation_id": "a"})
            move = {"reservation_id": f"{source}~a", "pool_id": target}
            moved = await ask(nodes, old, "change", move, "k")
            assert moved["http"] == 200
            other_moves = [{**move, "quantity": 1}, *({**move, "pool_id": pool} for pool in strangers)]
            for node in nodes.all:
                assert await ask(nodes, node, "change", move, "k") == moved
                for other in other_moves:
                    answer = await ask(nodes, node, "change", other, "k")
                    assert answer["http"] == 422, (node.name, other, answer)
        for pool in pools:
            assert (await ask(nodes, new, f"pools/{pool}"))["reserved"] == 2
        for pool in strangers:
            assert (await ask(nodes, new, f"pools/{pool}"))["reserved"] == 0
