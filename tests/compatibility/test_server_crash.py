"""PostgreSQL crashes under a node of a release and a node of the working tree."""

import inspect
import subprocess
from functools import partial

import pytest

from actorkit import ActorSystem
from actorkit._base.postgres.succession import EPOCH_STEP
from tests.compatibility import shared_tills
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.mixed_calls import call_old, id_on, shows
from tests.compatibility.old_programs import old
from tests.compatibility.shared_tills import SETTINGS, SHARDS, SharedTill, transfer, viewed
from tests.support.postgres import running_server
from tests.support.waiting import block_until, until

pytestmark = [pytest.mark.long, pytest.mark.short_lease]


def is_recorded(server):
    query = "SELECT value = (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint FROM actorkit.meta"
    line = [server.programs / "psql", server.url, "-Atc", f"{query} WHERE name = 'home_started_us'"]
    return subprocess.run(line, capture_output=True, text=True, check=True).stdout.strip() == "t"


@pytest.mark.timeout(300)
async def test_both_releases_share_views_although_the_old_node_has_reconnected_first(tmp_path):
    with running_server() as server:
        program = inspect.getsource(shared_tills)
        async with old(unpack_release(PREVIOUS_RELEASE, tmp_path / "old"), program, server.url) as node:
            assert node.ready, node.said
            async with ActorSystem(server.url, name="new", shards=SHARDS, settings=SETTINGS) as system:
                await until(lambda: system.region.served_shards)
                one, other = id_on(system, "a", new=False), id_on(system, "b", new=True)
                for id in (one, other):
                    await system.get(SharedTill, id).fill(10)

                # These calls block the event loop, and with it the new node.
                server.stop()
                server.start()
                block_until(partial(is_recorded, server))

                assert await transfer(system, "t", one, other, 3) == [13, 7]
                await shows(partial(viewed, system), {one: 7, other: 13})
                await shows(partial(call_old, node, viewed), {one: 7, other: 13})
                assert min(each.epoch for each in await system.store.status()) > EPOCH_STEP
