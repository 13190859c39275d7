"""Steps take a new turn at a rate after a restart, beside a real node of release 0.7.0 and before a rollback to it."""

import inspect
from itertools import count

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem
from tests.compatibility import late_rates as app
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_queues import is_on_new
from tests.compatibility.old_programs import old
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release, pytest.mark.timeout(300)]


async def test_an_old_node_reads_new_turns_and_a_step_starts_although_it_gives_none(tmp_path):
    app.STARTS.clear()
    url = f"sqlite:///{tmp_path}/journal.db"
    for life in (1, 2):
        async with ActorSystem(url, name="new", shards=2, settings=app.SETTINGS) as system:
            for name in app.NAMES:
                await system.get(app.rated_mail, name).start(name)
            await until(lambda life=life: len(app.STARTS) == life * len(app.NAMES))
            records = await system.store.read_stream(f"actorkit.limit/{app.NAMES[0]}", after=0, limit=100)
            assert [record.type for record in records].count("Admitted") == life

    async with old(unpack_release("0.7.0", tmp_path / "old"), inspect.getsource(app), url) as node:
        assert node.ready, node.said
        async with ActorSystem(url, client=True, settings=app.SETTINGS) as client:
            for name in app.NAMES:
                await client.get(app.rated_mail, name).result()
        async with ActorSystem(url, name="new", settings=app.SETTINGS) as system:
            await system.served()
            limit = next(name for name in app.NAMES if not is_on_new(system, f"actorkit.limit/{name}"))
            id = next(id for id in map(str, count()) if is_on_new(system, f"rated_mail/{id}"))
            await system.get(app.rated_mail, id).start(limit)
            await until(lambda: id in app.STARTS)
            with capture_logs() as logged:
                # The shard leaves and returns, as far as its runs can tell.
                shard = system.region.shard_of(f"rated_mail/{id}")
                system.runner.evicted(shard)
                system.runner.services.grace.note_resumed(shard.number)
                await until(lambda: app.STARTS.count(id) == 2, within_s=8)
            assert "workflow.rate_unchecked" in [line["event"] for line in logged]
