"""A node loses home beside a real node or client of release 0.3.0."""

import asyncio
import inspect
import signal
from contextlib import suppress
from itertools import count

import pytest

from actorkit import ActorSystem
from actorkit.errors import JournalUnavailable, Unavailable
from actorkit.journal.partitioned.leases import PartitionedLeases
from actorkit.journal.postgres.members import PostgresMembers
from actorkit.workflow.storage.pause_list import PAUSE_LIST
from tests.compatibility import ticking_runs as app
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_calls import call_old
from tests.compatibility.old_programs import old
from tests.support.partitions import journal_in_schemas
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300), pytest.mark.short_lease]


@pytest.fixture
def url(postgres):
    return journal_in_schemas(postgres, 2, shards=app.SHARDS)


@pytest.fixture
def start_old(tmp_path, url):
    return lambda role: old(unpack_release("0.3.0", tmp_path / "0.3.0"), inspect.getsource(app), url, role)


async def id_outside_home(system, type):
    await until(lambda: {each.number % 2 for each in system.region.served_shards} == {0, 1})
    await until(lambda: all(bool(each.epoch) == each.belongs_here for each in system.region.shards))
    shards = ((str(n), system.region.shard_of(f"{type}/{n}")) for n in count())
    return next(id for id, shard in shards if shard.epoch and shard.number % 2)


async def lose_home(system, monkeypatch):
    cluster, heartbeat = system.clustering.cluster, PostgresMembers.heartbeat

    async def fail_for_one(self, member, *arguments, **options):
        if member == str(cluster.myself.node):
            raise JournalUnavailable("Connection refused.")
        return await heartbeat(self, member, *arguments, **options)

    monkeypatch.setattr(PostgresMembers, "heartbeat", fail_for_one)
    await until(lambda: cluster.store_failure and not cluster.valid())


async def takes_no_step():
    await asyncio.sleep(0.5)
    before = len(app.TICKS)
    await asyncio.sleep(1)
    return len(app.TICKS) == before


@pytest.mark.verifies("P28")
async def test_beside_an_old_node_reads_are_current_and_steps_need_the_lease(url, start_old, monkeypatch):
    async with start_old("node") as node, ActorSystem(url, name="new") as system:
        assert node.ready, node.said
        await until(lambda: len(system.clustering.cluster.up) == 2)
        ticker = system.get(app.Ticker, id := await id_outside_home(system, "Ticker"))
        await ticker.tick()
        await system.get(app.mixed_ticking, await id_outside_home(system, "mixed_ticking")).start()
        await until(lambda: app.TICKS)
        # The old node takes no shard until it continues.
        node.send_signal(signal.SIGSTOP)
        await lose_home(system, monkeypatch)
        assert await ticker.count() == 1
        assert await takes_no_step()

        node.send_signal(signal.SIGCONT)

        async def has_taken_over():
            return await call_old(node, app.served_shards) == app.SHARDS

        await until(has_taken_over)
        await call_old(node, app.tick, id)
        with suppress(Unavailable):
            assert await ticker.count.options(deadline_s=2)() == 2
        monkeypatch.undo()
        assert await ticker.count.options(deadline_s=60)() == 2


@pytest.mark.verifies("P28")
async def test_the_pause_of_an_old_client_waits_for_the_take_over(url, start_old, monkeypatch):
    async with ActorSystem(url, name="one") as one, ActorSystem(url, name="two") as two:
        await until(lambda: all(len(each.clustering.cluster.up) == 2 for each in (one, two)))
        excluded, other = (two, one) if one.region.shard_of(str(PAUSE_LIST)).belongs_here else (one, two)
        await excluded.get(app.mixed_ticking, await id_outside_home(excluded, "mixed_ticking")).start()

        async def take_nothing(*_):
            raise JournalUnavailable("The take-over is delayed.")

        take = PartitionedLeases._try_to_take
        monkeypatch.setattr(PartitionedLeases, "_try_to_take", take_nothing)
        await lose_home(excluded, monkeypatch)
        await until(lambda: len(other.clustering.cluster.up) == 1)
        async with start_old("client") as client:
            assert client.ready, client.said
            pausing = asyncio.ensure_future(call_old(client, app.pause))
            await until(lambda: other.runner.pauses.paused)
            goal = len(app.TICKS) + 40
            await until(lambda: len(app.TICKS) > goal)
            assert not pausing.done()
            monkeypatch.setattr(PartitionedLeases, "_try_to_take", take)
            await pausing
            assert await takes_no_step()
        monkeypatch.undo()
