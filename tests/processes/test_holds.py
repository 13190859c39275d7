"""Confirmations race the expiry, and bookings move between two nearly full pools, on three nodes on PostgreSQL."""

import os

import pytest

from actorkit.sharding.placement import place
from tests.capacity_service.shop import OUTCOMES, SLOT_OUTCOMES, Shop
from tests.processes.callers import pools_of_all_shards
from tests.processes.nodes import processes
from tests.processes.shop_front import Balancer, final_contents, restart
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name != "posix", reason="platform: ends nodes by signals"),
    pytest.mark.timeout(300),
]

NAMES = ["n1", "n2", "n3"]


@pytest.mark.heavy
@pytest.mark.verifies("P14", "P24")
@pytest.mark.parametrize("has_slots", [False, True])
async def test_holds_and_moves_stay_right_through_a_deploy_and_a_kill(tmp_path, postgres, sim_seed, has_slots):
    async with processes(tmp_path, NAMES, journal=f"{postgres.url}&schema={postgres.new_schema()}") as nodes:
        await nodes.start_all()
        pool_on = dict(zip(place(nodes.shards, NAMES), pools_of_all_shards(nodes.shards), strict=True))
        pools = pool_on["n1"], pool_on["n2"]
        shop = Shop(Balancer(nodes).send, sim_seed, pools=pools)
        outcomes = OUTCOMES
        if has_slots:
            shop.with_slots = pools
            outcomes = OUTCOMES | SLOT_OUTCOMES
        await shop.create_pools()

        async def further(*outcomes):
            before = shop.did.copy()
            await until(lambda: set(outcomes) <= set(shop.did - before), f"customers get {outcomes}")

        async with shop.busy():
            for node in nodes.all:
                await further("hold ok")
                await restart(nodes, node)
            await further("arrive ok", "hold ok")
            assert not shop.failures, str(shop.failures)

            await nodes[0].kill()
            await nodes.formed(nodes.all[1:])
            await further("confirm ok", "arrive ok")
            await until(lambda: set(shop.did) >= outcomes, "every kind of answer has occurred")
        await shop.take_stock(within_s=60)
        findings = shop.findings(await final_contents(nodes))
    print(shop.did)
    assert not findings, "\n".join(findings)
