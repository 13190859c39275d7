"""Pools and progress in a cluster with a real node of release 0.2.0, which has neither."""

from itertools import count

import pytest
from structlog.testing import capture_logs

from actorkit import Worker
from actorkit.workers import read_pool
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_runs import ON_EACH_ENGINE, id_on, mixed, shown, status_by
from tests.compatibility.old_programs import OLD_NODE, old
from tests.compatibility.rolling_steps import POOL, rolling, rolling_encode
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release, *ON_EACH_ENGINE]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpack_release("0.2.0", tmp_path_factory.mktemp("0.2.0"))


async def test_pools_wait_for_an_old_node_continue_its_runs_and_then_keep_it_out(released, url, monkeypatch):
    monkeypatch.setattr("actorkit.persistence.extension.features._RETRY_AFTER_S", 1.0)
    async with mixed(released, url) as (node, system):
        new_id, worker = id_on(system, rolling, new=True), Worker(system, {POOL: 1})
        on_old, on_new = system.get(rolling, id_on(system, rolling, new=False)), system.get(rolling, new_id)
        job = system.get(rolling_encode, id_on(system, rolling_encode.job, new=True))
        with capture_logs() as logs:
            async with worker:
                await on_old.start()
                await on_new.start()
                await job.start("job")
                key = (await shown(on_old, "error")).removeprefix("OSError: ")
                assert (await on_old.status()).progress is None

                async def both_say_why():
                    texts = (await on_new.status()).waiting_for, (await status_by(node, new_id))["waiting_for"]
                    return all(POOL in str(each) and "old#" in str(each) for each in texts)

                await until(both_say_why)
                await until(lambda: any(e["event"] == "worker.pool_unavailable" and "old#" in e["why"] for e in logs))
                assert (await system.store.features(), await read_pool(system.store, POOL)) == (set(), None)

                node.stdin.close()
                await node.stdout.read()
                assert await node.wait() == 0
                assert await on_old.result() == ["old", key]
                assert "old" not in [*await on_new.result(), await job.result()]
        assert await system.store.features() == {"workers"}
    async with old(released, OLD_NODE, url) as node:
        assert not node.ready
        assert b"uses workers" in node.said


async def test_an_old_node_takes_over_a_run_that_waits_for_a_pool_or_has_stored_progress(released, url):
    async with mixed(released, url) as (node, system):
        ids = (str(n) for n in count() if system.region.shard_of(f"rolling/{n}").epoch)
        counting, queued = next(ids), next(ids)
        await system.get(rolling, counting).start(counts=True)
        await system.get(rolling, queued).start()
        assert await shown(system.get(rolling, counting), "progress") == "half counted"
        assert (await status_by(node, counting))["step"] == "rolling_count"
        await shown(system.get(rolling, queued), "waiting_for")

        async def is_stored():
            return "half counted" in repr(await system.store.read_stream(f"rolling/{counting}", after=0, limit=99))

        async def both_continue():
            return (await status_by(node, counting))["phase"] == "done" and (await status_by(node, queued))["error"]

        await until(is_stored)
        await system.stop()
        assert "OSError" in await until(both_continue)
