"""Views in a cluster of a release and the working tree, whose applications compute different values."""

import inspect
from contextlib import AsyncExitStack
from functools import partial

import pytest

from actorkit import ActorSystem
from actorkit.errors import RecoveryFailed
from actorkit.persistence.published import Published
from tests.compatibility import shared_tills
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.mixed_calls import call_old, id_on, shows
from tests.compatibility.old_programs import old
from tests.compatibility.shared_tills import SETTINGS, SHARDS, SharedTill, viewed
from tests.support.waiting import until

pytestmark = pytest.mark.slow

METHOD = "def cents(self) -> int:\n        return "


@pytest.mark.verifies("P6")
@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
async def test_each_release_shows_its_own_values_beside_a_canary_and_after_it(tmp_path, release):
    url = f"sqlite:///{tmp_path}/journal.db"
    negated = inspect.getsource(shared_tills).replace(METHOD, METHOD + "-")
    async with old(unpack_release(release, tmp_path / release), negated, url) as node:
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


@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
async def test_a_read_raises_while_an_older_owner_has_a_state_whose_value_fails_here(tmp_path, release, monkeypatch):
    def shown_unless_13(published, actor):
        result = shown(published, actor)
        if result.value == 13:
            raise ValueError("unlucky")
        return result

    shown = Published.shown
    monkeypatch.setattr(Published, "shown", shown_unless_13)
    url = f"sqlite:///{tmp_path}/journal.db"
    negated = inspect.getsource(shared_tills).replace(METHOD, METHOD + "-")
    async with old(unpack_release(release, tmp_path / release), negated, url) as node:
        assert node.ready, node.said
        async with ActorSystem(url, name="new", shards=SHARDS, settings=SETTINGS) as system:
            await until(lambda: system.region.served_shards and system.ready is None)
            id = id_on(system, "a", new=False)
            view = system.view(SharedTill.cents)
            await system.get(SharedTill, id).fill(3)
            await shows(partial(viewed, system), {id: 3})
            await system.get(SharedTill, id).fill(10)
            await until(lambda: system.read_model.skipped)
            with pytest.raises(RecoveryFailed, match=id):
                view.get(id)
            await shows(partial(call_old, node, viewed), {id: -13})
            await system.get(SharedTill, id).fill(1)
            await until(lambda: view.incomplete is None)
            assert view.get(id).value == 14


@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
async def test_an_older_node_joins_and_takes_over_the_views(tmp_path, release):
    url = f"sqlite:///{tmp_path}/journal.db"
    ids = [f"t{number}" for number in range(8)]

    async def fill_all(system):
        for id in ids:
            await system.get(SharedTill, id).fill(1)

    async with AsyncExitStack() as old_nodes:
        async with (
            ActorSystem(url, name="one", shards=SHARDS, settings=SETTINGS) as one,
            ActorSystem(url, name="two", shards=SHARDS, settings=SETTINGS) as two,
        ):
            await until(lambda: two.ready is None)
            await fill_all(one)
            await shows(partial(viewed, two), dict.fromkeys(ids, 1))
            program = old(unpack_release(release, tmp_path / release), inspect.getsource(shared_tills), url)
            node = await old_nodes.enter_async_context(program)
            assert node.ready, node.said
            viewed_on_old = partial(call_old, node, viewed)
            await fill_all(two)
            for view in (viewed_on_old, partial(viewed, one), partial(viewed, two)):
                await shows(view, dict.fromkeys(ids, 2))
            assert one.read_model.counters.updates_refused == 0
            assert two.read_model.counters.updates_refused == 0
        await call_old(node, shared_tills.transfer, "key", "t0", "t1", 1)
        await shows(viewed_on_old, dict.fromkeys(ids, 2) | {"t0": 1, "t1": 3})
