"""A step that release 0.2.0 has left open continues on a pool, which locks that release out."""

import pytest

from actorkit import ActorSystem, Worker
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_runs import ON_EACH_ENGINE, leave_open_run
from tests.compatibility.old_programs import OLD_NODE, old
from tests.compatibility.rolling_steps import POOL, rolling

pytestmark = [pytest.mark.slow, pytest.mark.old_release, *ON_EACH_ENGINE]


async def test_a_pool_continues_the_run_of_an_old_node_and_then_keeps_it_out(tmp_path, url):
    released = unpack_release("0.2.0", tmp_path / "0.2.0")
    key = await leave_open_run(released, url)
    async with ActorSystem(url, name="new") as system, Worker(system, {POOL: 1}):
        assert await system.get(rolling, "open").result() == ["old", key]
        assert "old" not in await system.get(rolling, "new")()
    async with old(released, OLD_NODE, url) as node:
        assert not node.ready
        assert b"release_0_11" in node.said
