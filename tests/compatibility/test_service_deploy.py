"""A rolling deploy of the capacity service from the previous release to the working tree, and back, under load."""

import os
from itertools import permutations

import pytest

from actorkit.sharding.placement import place
from actorkit.testing.checkers.linearizability import check_linearizable
from actorkit.testing.checkers.report import render
from examples.capacity_service.checks.model import PoolModel
from tests.capacity_service.shop import Shop
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.processes.callers import pools_of_all_shards
from tests.processes.nodes import processes
from tests.processes.shop_front import Balancer, final_contents, restart
from tests.processes.story import Story
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.old_release,
    pytest.mark.skipif(os.name != "posix", reason="platform: ends nodes by SIGTERM"),
    pytest.mark.timeout(300),
]

NAMES = ["n1", "n2"]


async def post(nodes, node, call, body, headers=None):
    """Return the answer and the token of a call that must succeed."""
    async with nodes.session.post(f"{node.url}/rpc/{call}", json=body, headers=headers) as response:
        assert response.status == 200, await response.text()
        return await response.json(), response.headers.get("X-Consistency-Token")


async def keyed_writes(nodes, node, pools):
    """Make each released write under a fixed key, and return the answers. Each pool keeps one unit, as ``kept``."""
    calls = [("pools", {"pool_id": pool, "capacity": 100}) for pool in [*pools, "leaving"]]
    calls += [("reserve", {"pool_id": pool, "quantity": 2, "reservation_id": "kept"}) for pool in pools]
    calls += [("release", {"reservation_id": f"{pool}~kept", "quantity": 1}) for pool in pools]
    calls.append(("reserve-all", {"reservations": [{"pool_id": pool, "reservation_id": "all"} for pool in pools]}))
    calls.append(("release-all", {"releases": [{"reservation_id": f"{pool}~all"} for pool in pools]}))
    calls.append(("reserve", {"pool_id": "leaving", "reservation_id": "moved"}))
    calls.append(("change", {"reservation_id": "leaving~moved", "pool_id": pools[0], "quantity": 2}))
    return [await post(nodes, node, call, body, {"Idempotency-Key": "k"}) for call, body in calls]


async def check_tokens(nodes, pools):
    """Each node shows a transaction of the other, when it gets the token."""
    for writer, reader in permutations(nodes.all):
        stay, token = await post(nodes, writer, "reserve-all", {"reservations": [{"pool_id": id} for id in pools]})
        shown, _ = await post(nodes, reader, "availability", {"pool_ids": pools}, {"X-Consistency-Token": token})
        assert [pool["version"] for pool in shown["pools"]] == [night["version"] for night in stay["reservations"]]


async def check_hints(nodes, pools):
    """Both releases give a node the same token, so a balancer can follow the hints of either."""
    tokens = set()
    owners = set()
    for node in nodes.all:
        for pool in pools:
            async with nodes.session.get(f"{node.url}/rpc/pools/{pool}") as response:
                tokens.add(response.headers["Served-By"])
                owners.add(response.headers["Pool-Owner"])
    assert owners <= tokens


@pytest.mark.verifies("P16")
@pytest.mark.long_cases("sqlite")
@pytest.mark.parametrize("version", [PREVIOUS_RELEASE])
async def test_a_deploy_and_its_rollback_fail_no_request(tmp_path, url, version):
    released = unpack_release(version, tmp_path / version)
    async with processes(tmp_path, NAMES, journal=url) as nodes:
        for node in nodes.all:
            node.release = released
        await nodes.start_all()
        pool_on = dict(zip(place(nodes.shards, NAMES), pools_of_all_shards(nodes.shards, "q"), strict=True))
        pools = sorted(pool_on.values())
        first_answers = await keyed_writes(nodes, nodes[0], pools)
        story = Story(nodes, seed=1)
        await story.create_pools()
        send = Balancer(nodes).send
        shop = Shop(send, seed=1)

        async with story.load(callers=4):
            await story.progress(100)
            await restart(nodes, nodes[0])
            await story.progress(200)
            for node in nodes.all:
                assert await keyed_writes(nodes, node, pools) == first_answers
            await check_tokens(nodes, pools)
            await check_hints(nodes, pools)
            await shop.create_pools()
            async with shop.busy():
                await restart(nodes, nodes[1])
                await until(lambda: shop.did["confirm ok"] and shop.did["arrive ok"], "the shop confirms and moves")
                assert await keyed_writes(nodes, nodes[1], pools) == first_answers
                for node in nodes.all:
                    await restart(nodes, node, released)
                    await story.progress(100)

        assert story.failures == []
        assert shop.failures == []
        assert await keyed_writes(nodes, nodes[1], pools) == first_answers
        await check_tokens(nodes, pools)
        await shop.take_stock(within_s=60)
        findings = shop.findings(await final_contents(nodes))
    assert not findings, "\n".join(findings)
    verdicts = check_linearizable(story.recorder.history(), PoolModel())
    assert all(verdict.ok for verdict in verdicts), render(verdicts)


@pytest.mark.parametrize("version", [PREVIOUS_RELEASE])
async def test_a_pool_with_slots_is_not_oversold_through_a_rollback_and_an_upgrade(tmp_path, version):
    released = unpack_release(version, tmp_path / version)
    async with processes(tmp_path, NAMES, journal=f"sqlite:///{tmp_path}/journal.db") as nodes:
        send = Balancer(nodes).send
        await nodes.start_all()
        await post(nodes, nodes[0], "pools", {"pool_id": "hotel", "slots": {"mon": 202, "tue": 200}})
        await post(nodes, nodes[0], "reserve-each", {"reservations": [{"pool_id": "hotel", "slots": ["mon"]}] * 200})
        stay = {"pool_id": "hotel", "slots": ["mon", "tue"]}

        for node in nodes.all:
            before = await send("/rpc/pools/hotel")
            await restart(nodes, node, released)
            assert await send("/rpc/pools/hotel") == before
            await post(nodes, node, "reserve", stay)

        before = await send("/rpc/pools/hotel")
        for node in nodes.all:
            await restart(nodes, node)
            for asked in nodes.all:
                async with nodes.session.post(f"{asked.url}/rpc/reserve", json=stay) as response:
                    assert response.status == 409
            assert await send("/rpc/pools/hotel") == before
