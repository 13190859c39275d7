"""A rolling deploy of the capacity service, from release 0.4.0 to the working tree, under load."""

import asyncio
import os
from itertools import permutations

import pytest

from actorkit.sharding.placement import place
from actorkit.testing.checkers import check_linearizable, render
from examples.capacity_service.checks.model import PoolModel
from tests.capacity_service.shop import Shop
from tests.compatibility.history import unpack_release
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
    calls = [("pools", {"pool_id": pool, "capacity": 100}) for pool in pools]
    calls += [("reserve", {"pool_id": pool, "quantity": 2, "reservation_id": "kept"}) for pool in pools]
    calls += [("release", {"reservation_id": f"{pool}~kept", "quantity": 1}) for pool in pools]
    calls.append(("reserve-all", {"reservations": [{"pool_id": pool, "reservation_id": "all"} for pool in pools]}))
    calls.append(("release-all", {"releases": [{"reservation_id": f"{pool}~all"} for pool in pools]}))
    return [await post(nodes, node, call, body, {"Idempotency-Key": "k"}) for call, body in calls]


async def check_tokens(nodes, pools):
    """Each node shows a transaction of the other, when it gets the token."""
    for writer, reader in permutations(nodes.all):
        stay, token = await post(nodes, writer, "reserve-all", {"reservations": [{"pool_id": id} for id in pools]})
        shown, _ = await post(nodes, reader, "availability", {"pool_ids": pools}, {"X-Consistency-Token": token})
        assert [pool["version"] for pool in shown["pools"]] == [night["version"] for night in stay["reservations"]]


async def check_new_calls(send, pool, other):
    """A call that needs a new event gets 503, and changes nothing. The other new calls get 503 or the right answer."""
    before = await send(f"/rpc/pools/{pool}")
    kept = {"reservation_id": f"{pool}~kept"}
    hold = {"pool_id": pool, "hold_s": 60}
    for call, body in [
        ("reserve", hold),
        ("reserve-all", {"reservations": [{"pool_id": other}, hold]}),
        ("change", {**kept, "quantity": 5}),
        ("change", {**kept, "pool_id": other}),
        ("pools", {"pool_id": pool, "closed": True}),
        ("pools", {"pool_id": pool, "add_capacity": 1}),
        ("pools", {"pool_id": pool, "capacity": 1, "if_version": 1}),
    ]:
        assert (await send(f"/rpc/{call}", body)).status == 503, body
    right = {**kept, "pool_id": pool, "quantity": 2, "held": 1, "status": "held"}
    one, several = await asyncio.gather(send("/rpc/confirm", kept), send("/rpc/confirm-all", {"confirmations": [kept]}))
    assert one.status == 503 or one.body == right
    assert several.status == 503 or several.body == {"reservations": [right]}
    assert await send(f"/rpc/pools/{pool}") == before

    each = await send("/rpc/reserve-each", {"reservations": [hold, {"pool_id": pool}]})
    assert [result["status"] for result in each.body["results"]] == [503, 200]
    assert each.body["results"][1]["body"]["remaining"] == before.body["remaining"] - 1


@pytest.mark.verifies("P16")
@pytest.mark.long_cases("sqlite")
async def test_a_deploy_from_0_4_0_fails_no_request_and_new_calls_wait_for_its_end(tmp_path, url):
    released = unpack_release("0.4.0", tmp_path / "0.4.0")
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
            for pool, other in permutations(pools):
                await check_new_calls(send, pool, other)
            await shop.create_pools()
            async with shop.busy():
                await restart(nodes, nodes[1])
                await until(lambda: shop.did["confirm ok"] and shop.did["arrive ok"], "the new calls work")

        assert story.failures == []
        assert {answer.status for _, answer in shop.failures} <= {503}, shop.failures
        assert await keyed_writes(nodes, nodes[1], pools) == first_answers
        await check_tokens(nodes, pools)
        await shop.take_stock(within_s=60)
        findings = shop.findings(await final_contents(nodes))
    assert not findings, "\n".join(findings)
    verdicts = check_linearizable(story.recorder.history(), PoolModel())
    assert all(verdict.ok for verdict in verdicts), render(verdicts)
