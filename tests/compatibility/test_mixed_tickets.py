"""Finished runs return their tickets in a cluster with a real node of a release."""

import inspect
from itertools import count

import pytest

from actorkit import ActorSystem, Worker
from actorkit.workers.listing import read_pool
from actorkit.workflow.per_node import worker_links
from actorkit.workflow.per_node.worker_links import WorkerLinks
from tests.compatibility import paused_queues as app
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.mixed_queues import is_on_new, queues_on_both, start_everywhere
from tests.compatibility.old_programs import old
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.parametrize(
        "url",
        [pytest.param("sqlite", marks=pytest.mark.slow), pytest.param("postgres", marks=pytest.mark.long)],
        indirect=True,
    ),
]


@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
async def test_tickets_return_to_either_release_and_from_either_even_if_the_call_is_lost(
    tmp_path, url, monkeypatch, release
):
    app.EFFECTS.clear()
    answered, loses = [], set()
    return_tickets = WorkerLinks.return_tickets
    monkeypatch.setattr(WorkerLinks, "return_tickets", lambda *args: None if loses else return_tickets(*args))
    monkeypatch.setattr(worker_links, "_log_lost_return", lambda answer: answered.append(answer.exception()))
    async with old(unpack_release(release, tmp_path / release), inspect.getsource(app), url) as node:
        assert node.ready, node.said
        async with ActorSystem(url, name="new", shards=app.SHARDS, settings=app.SETTINGS) as system:
            await until(lambda: system.region.served_shards)
            pools = [queue for queue in queues_on_both(system) if queue[0] == "pool"]

            async def all_have_returned():
                return not any([(await read_pool(system.store, name)).running for _, name in pools])

            async def all_wait():
                return [(await run.status()).phase for run in runs] == ["waiting"] * len(runs)

            runs = await start_everywhere(system, app.queued_mail, pools)
            await until(all_wait)
            client = ActorSystem(url, client=True, settings=app.SETTINGS)
            async with client, Worker(client, {name: 1 for _, name in pools}):
                for run in runs:
                    await run.result()
                await until(lambda: len(answered) == len(pools))
                assert answered == [None] * len(pools)
                await until(all_have_returned)

                loses.add("all")
                runs += await start_everywhere(system, app.queued_bill, pools)
                for run in runs:
                    await run.result()
                await until(all_have_returned)

                # The old node inherits this run, and with it the pool's question about the ticket.
                ids = (f"last-{number}" for number in count())
                last = system.get(app.queued_bill, next(id for id in ids if is_on_new(system, f"queued_bill/{id}")))
                await last("pool", pools[0][1])
                await system.stop()

                async def has_returned():
                    return not (await read_pool(client.store, pools[0][1])).running

                await until(has_returned)
    assert sorted(app.EFFECTS) == sorted(run.name for run in [*runs, last])
