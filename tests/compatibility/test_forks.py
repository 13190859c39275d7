"""Forks in a cluster with a real node of release 0.3.0."""

import inspect

import pytest

from actorkit import ActorSystem, Rejected
from tests.compatibility import forked_orders
from tests.compatibility.forked_orders import SETTINGS, SHARDS, forked_order
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_runs import ON_EACH_ENGINE, id_on, shown
from tests.compatibility.old_programs import old
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release, *ON_EACH_ENGINE]


async def test_a_fork_that_copies_effects_needs_force_beside_an_old_node(tmp_path, url):
    released = unpack_release("0.3.0", tmp_path / "0.3.0")
    async with (
        old(released, inspect.getsource(forked_orders), url) as node,
        ActorSystem(url, name="new", shards=SHARDS, settings=SETTINGS) as system,
    ):
        assert node.ready, node.said
        await until(lambda: system.region.served_shards)
        for is_new in (False, True):
            run = system.get(forked_order, id_on(system, forked_order, new=is_new))
            await run.start()
            await shown(run, "waits")
            await run.terminate()
            ids = (f"fork-{is_new}-{number}" for number in range(100))
            ids = (id for id in ids if bool(system.region.shard_of(f"forked_order/{id}").epoch) != is_new)
            id = next(ids)
            with pytest.raises(Rejected, match=r"earlier release.*old#"):
                await run.fork(id, step="signal str")
            await run.fork(next(ids))
            fork = await run.fork(id, step="signal str", force=True)
            await fork.signal(" paid")
            assert await fork.result() == "seats paid"
            with pytest.raises(Rejected, match="has taken over"):
                await run.fork(step="signal str")
