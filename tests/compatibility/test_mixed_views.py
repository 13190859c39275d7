"""Views in a cluster of release 0.4.0 and the working tree, whose applications compute different values."""

import inspect
from functools import partial

import pytest

from actorkit import ActorSystem
from tests.compatibility import shared_tills
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_calls import call_old, id_on, shows
from tests.compatibility.old_programs import old
from tests.compatibility.shared_tills import SETTINGS, SHARDS, SharedTill, viewed
from tests.support.waiting import until

pytestmark = pytest.mark.slow

METHOD = "def cents(self) -> int:\n        return "


@pytest.mark.verifies("P6")
async def test_each_release_shows_its_own_values_beside_a_canary_and_after_it(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    negated = inspect.getsource(shared_tills).replace(METHOD, METHOD + "-")
    async with old(unpack_release("0.4.0", tmp_path / "0.4.0"), negated, url) as node:
        assert node.ready, node.said
        viewed_on_old = partial(call_old, node, viewed)
        async with ActorSystem(url, name="new", shards=SHARDS, settings=SETTINGS) as system:
            await until(lambda: system.region.served_shards)
            kept = [id_on(system, "a", new=False), id_on(system, "a", new=True)]
            closed = [id_on(system, "b", new=False), id_on(system, "b", new=True)]
            for id in kept + closed:
                await system.get(SharedTill, id).fill(3)
            await shows(partial(viewed, system), dict.fromkeys(kept + closed, 3))
            await shows(viewed_on_old, dict.fromkeys(kept + closed, -3))
            for id in closed:
                await system.get(SharedTill, id).close()
            for id in kept:
                await system.get(SharedTill, id).fill(1)
            await shows(partial(viewed, system), dict.fromkeys(kept, 4))
        await shows(viewed_on_old, dict.fromkeys(kept, -4))
