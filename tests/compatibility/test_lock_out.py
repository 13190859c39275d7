"""A node's start waits for no release before 0.9.0, and then locks those out."""

import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.old_programs import OLD_NODE, old, opened

pytestmark = [pytest.mark.slow, pytest.mark.short_lease]


@pytest.mark.parametrize("release", ["0.1.1", "0.4.0", "0.8.0"])
async def test_a_node_refuses_to_start_beside_an_old_one_and_then_locks_it_out(tmp_path, url, release):
    released = unpack_release(release, tmp_path / release)
    async with old(released, OLD_NODE, url) as node:
        assert node.ready, node.said
        with pytest.raises(ConfigurationError, match="older release"):
            await ActorSystem(url).start()
        async with opened(url) as store:
            assert await store.features() == set()
        node.kill()
        await node.wait()
    async with ActorSystem(url) as system:
        await system.served()
    async with old(released, OLD_NODE, url) as node:
        assert not node.ready
    async with old(unpack_release(PREVIOUS_RELEASE, tmp_path / "previous"), OLD_NODE, url) as node:
        assert node.ready, node.said
