"""A step that keeps failing, in a cluster with a real node of release 0.3.0."""

import inspect

import pytest

from actorkit import ActorSystem
from actorkit.workflow.runner import step_dispatcher
from actorkit.workflow.storage.listing import RunFilter, newest_runs
from tests.compatibility import rolling_failures
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_runs import ON_EACH_ENGINE, id_on, status_by
from tests.compatibility.old_programs import old
from tests.compatibility.rolling_failures import SETTINGS, SHARDS, rolling_billing
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release, *ON_EACH_ENGINE]


async def test_an_old_node_lists_no_mark_and_finishes_the_step_after_a_rollback(tmp_path, url, monkeypatch):
    monkeypatch.setattr(step_dispatcher, "FAILING_MIN_US", 0)
    released, program = unpack_release("0.3.0", tmp_path / "0.3.0"), inspect.getsource(rolling_failures)

    async def failing(system):
        return await newest_runs(system.store, RunFilter(is_failing=True), limit=10)

    async def listed_by(node, field, value):
        async def run():
            listed = await status_by(node, "list")
            return listed if value(listed[field]) else None

        return await until(run, field)

    async with old(released, program, url) as node:
        assert node.ready, node.said
        async with ActorSystem(url, name="new", shards=SHARDS, settings=SETTINGS) as system:
            await until(lambda: system.region.served_shards)
            run = system.get(rolling_billing, id_on(system, rolling_billing, new=True))
            await run.with_attributes(customer="acme").start()
            listed = await listed_by(node, "tries", lambda tries: tries > 3)
            assert listed["attributes"] == {"customer": "acme"}
            node.stdin.close()
            await node.stdout.read()
            await until(lambda: failing(system))
    async with old(released, program, url) as node:
        await listed_by(node, "phase", lambda phase: phase == "done")
        async with ActorSystem(url, name="new", shards=SHARDS, settings=SETTINGS, owns=False) as system:
            assert await failing(system) == []
