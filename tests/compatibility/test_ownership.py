"""Paused queues, terminations and the marks of child runs, beside real processes of a release."""

import asyncio
import inspect

import pytest

from actorkit import ActorSystem
from actorkit.limits import entity as limits
from actorkit.limits.listing import read_limit
from actorkit.workflow.storage import transitions
from tests.compatibility import owned_steps
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.mixed_runs import ON_EACH_ENGINE, shown
from tests.compatibility.old_programs import old
from tests.compatibility.owned_steps import lock, mixed_locked, mixed_parent, mixed_push
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release, *ON_EACH_ENGINE]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpack_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("old"))


async def test_an_old_node_continues_paused_queues_and_children(released, url, monkeypatch):
    monkeypatch.setattr(limits, "_CHECKPOINT_EVENTS", -100)
    monkeypatch.setattr(transitions, "_CHECKPOINTS_PER_KEEP", 10**9)
    async with ActorSystem(url) as system:
        await system.pause(mixed_push.job)
        for id in ("holder", "paused", "queued"):
            await system.get(mixed_locked, id).start()
            await shown(system.get(mixed_locked, id), "waiting_for")
        await system.get(mixed_locked, "paused").pause()
        await system.get(mixed_parent, "p").start()
        job = system.get(mixed_push.options(key="acme", priority=0), "replaced")
        await job.start(0)
        await shown(job, "waiting_for")
        await job.terminate()
        await job.replace(0)

        async def has_left():
            return (await read_limit(system.store, lock.name)).waiting == 1

        await until(has_left)
        await shown(system.get(mixed_push, "child"), "waiting_for")
    async with old(released, inspect.getsource(owned_steps), "finish", url) as node:
        assert node.ready, node.said.decode()


async def test_an_old_worker_frees_the_key_of_a_terminated_job(released, url):
    async with ActorSystem(url) as system, old(released, inspect.getsource(owned_steps), "work", url) as worker:
        assert worker.ready, worker.said.decode()
        first, second = (system.get(mixed_push.options(key="acme"), id) for id in "ab")
        await first.start(1000)
        await shown(first, "progress")
        await second.start(0)
        await first.terminate()
        async with asyncio.timeout(60):
            assert await second.result() == "pushed"
