"""A workflow with queued runs is paused and resumed in a cluster with a real node of a release."""

import asyncio
import inspect
from functools import partial

import pytest

from actorkit import ActorSystem, Worker
from actorkit.limits.listing import read_limit
from actorkit.workers.listing import read_pool
from tests.compatibility import paused_queues as app
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.mixed_calls import call_old
from tests.compatibility.mixed_queues import queues_on_both, start_everywhere
from tests.compatibility.old_programs import old
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release]


async def waiting_in(system, kind, name):
    status = await (read_limit if kind == "limit" else read_pool)(system.store, name)
    if status is None:
        return 0
    return len(status.waiters if kind == "limit" else status.queue)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("url", "pausing"),
    [
        pytest.param("sqlite", "new", marks=pytest.mark.slow),
        pytest.param("sqlite", "old", marks=pytest.mark.long),
        pytest.param("postgres", "new", marks=pytest.mark.long),
    ],
    indirect=["url"],
)
async def test_queued_runs_wait_for_the_resume_and_block_no_other_workflow(tmp_path, url, pausing):
    app.EFFECTS.clear()
    async with old(unpack_release(PREVIOUS_RELEASE, tmp_path / "old"), inspect.getsource(app), url) as node:
        assert node.ready, node.said
        on_old = partial(call_old, node)

        async def effects():
            return sorted(app.EFFECTS + await on_old(app.effects))

        async with ActorSystem(url, name="new", shards=app.SHARDS, settings=app.SETTINGS) as system:
            await until(lambda: system.region.served_shards)
            queues = queues_on_both(system)
            limits = [app.LIMITS[name] for kind, name in queues if kind == "limit"]
            for limit in limits:
                await limit.override(system, at_once=0)
            mails = await start_everywhere(system, app.queued_mail, queues)

            async def all_are_queued():
                return [await waiting_in(system, *queue) for queue in queues] == [2] * len(queues)

            await until(all_are_queued)
            await (app.pause(system) if pausing == "new" else on_old(app.pause))
            for limit in limits:
                await limit.reset(system)
            async with Worker(system, {name: 1 for kind, name in queues if kind == "pool"}):
                bills = await start_everywhere(system, app.queued_bill, queues)
                await asyncio.gather(*(run.result() for run in bills))
                expected = sorted(run.name for run in bills)
                assert await effects() == expected

                await (on_old(app.resume) if pausing == "new" else app.resume(system))
                await asyncio.gather(*(run.result() for run in mails))
                assert await effects() == expected + sorted(run.name for run in mails)
            assert [await waiting_in(system, *queue) for queue in queues] == [0] * len(queues)
            assert len(system.region.served_shards) == 1
