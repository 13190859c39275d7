"""Sharded actors beside a real node of release 0.4.0, which cannot host them."""

import asyncio

import pytest

from actorkit import ActorSystem, Unavailable
from tests.compatibility.history import unpack_release
from tests.compatibility.old_programs import OLD_NODE, old
from tests.sharded.actors import Probe
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release]


@pytest.mark.timeout(300)
async def test_an_old_owner_is_named_and_its_ids_are_served_once_it_has_left(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with old(unpack_release("0.4.0", tmp_path / "0.4.0"), OLD_NODE, url) as node:
        assert node.ready, node.said
        async with ActorSystem(url, entities=[Probe]) as system:
            await system.served()
            ids = [str(number) for number in range(40)]
            adds = [system.get(Probe, id).add.options(deadline_s=60) for id in ids]
            ends = await asyncio.gather(*(add(1) for add in adds), return_exceptions=True)
            assert {type(end) for end in ends} == {int, Unavailable}
            assert all("Upgrade that node" in str(end) for end in ends if end != 1)

            node.stdin.close()
            await until(lambda: len(system.region.served_shards) == len(system.region.shards))
            later = await asyncio.gather(*(add(2) for add in adds))
            assert later == [1 + (end == 1) for end in ends]
