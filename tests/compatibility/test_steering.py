"""Requests, pauses, forks and attributes in a cluster with a real node of release 0.2.0."""

from dataclasses import dataclass
from functools import partial

import pytest

from actorkit import CallError, Request, RunEnded
from actorkit.errors import ConfigurationError
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_runs import ON_EACH_ENGINE, id_on, mixed, shown, status_by
from tests.compatibility.old_programs import OLD_NODE, old
from tests.compatibility.rolling_steps import rolling
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release, *ON_EACH_ENGINE]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpack_release("0.2.0", tmp_path_factory.mktemp("0.2.0"))


@dataclass
class Ping(Request[None]):
    pass


async def test_steering_fails_clearly_beside_an_old_node_and_then_keeps_it_out(released, url):
    async with mixed(released, url) as (node, system):
        new_id = id_on(system, rolling, new=True)
        on_old, on_new = system.get(rolling, id_on(system, rolling, new=False)), system.get(rolling, new_id)
        with pytest.raises(CallError, match="start_with"):
            await on_old.with_attributes(customer="acme").start()
        assert not (await on_old.status()).phase
        await on_old.start()
        await on_new.with_attributes(customer="acme").start(counts=True)
        await shown(on_new, "progress")
        assert (await status_by(node, new_id))["phase"] == "running"
        begun = system.runner.begun
        for run in (on_old, on_new):
            forks = [partial(run.fork, f"fork-{suffix}", force=True) for suffix in "abc"]
            with_descendants = partial(run.terminate, descendants=True)
            for action in (run.pause, run.resume, partial(run.ask, Ping()), with_descendants, *forks):
                with pytest.raises(CallError, match="old"):
                    await action()
        with pytest.raises(ConfigurationError, match="old#"):
            await system.pause(rolling)
        assert (await system.store.features(), system.runner.begun) == (set(), begun)

        node.stdin.close()
        await node.stdout.read()
        await on_old.pause()

        async def is_paused():
            return (await on_old.status()).phase == "paused"

        await until(is_paused)
        await on_new.terminate()
        with pytest.raises(RunEnded):
            await on_new.ask(Ping())
    async with old(released, OLD_NODE, url) as node:
        assert not node.ready
        assert b"steering" in node.said
