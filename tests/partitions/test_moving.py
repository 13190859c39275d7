"""Changing the address of a partition."""

import asyncio
from contextlib import suppress

import pytest

from actorkit import ActorSystem, OutcomeUnknown, Unavailable
from actorkit._base.postgres.address import parse_address
from actorkit.errors import JournalUnavailable
from actorkit.journal.postgres.partitions import moving
from actorkit.journal.postgres.partitions.layout import Connector
from tests.partitions.life_cycle import (
    Purse,
    created,
    dump,
    fails,
    id_in,
    in_new_database,
    load,
    on,
    opened,
    succeeds,
    write,
)
from tests.replication.pair import running_pair, sql
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.short_lease]


@pytest.mark.heavy
async def test_a_partition_leaves_a_shared_server_while_a_node_works():
    with running_pair() as pair:
        urls = created(pair.primary, pair.primary)
        await pair.replayed()
        async with ActorSystem(urls[0]) as system, opened(urls[0]) as reader:
            paid, done = 0, asyncio.Event()
            payer, payee = (system.get(Purse, id_in(number)) for number in (1, 0))

            async def pay():
                nonlocal paid
                while True:
                    with suppress(Unavailable, TimeoutError, OutcomeUnknown):
                        await payer.pay.options(idempotency_key=str(paid))(id_in(0))
                        paid += 1
                        if done.is_set():
                            return
                    await asyncio.sleep(0.01)

            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(pay())
                await until(lambda: reader.read_log(1, after=5, limit=1))
                stopped = asyncio.Event()
                connector, to = Connector(parse_address(urls[0])), on(pair.standby, urls[1])
                tasks.create_task(
                    moving.move_partition(connector, 1, to, old_is_gone=False, wait_s=100, on_stopped=stopped.set)
                )
                await stopped.wait()
                with pytest.raises(JournalUnavailable, match="old copy of partition 1"):
                    await reader.read_log(1, after=0, limit=1)
                before = paid
                await sql(pair.standby, "SELECT pg_promote()")
                await until(lambda: paid > before + 5)
                done.set()

            async def arrived():
                return await payee.balance() == paid

            await until(arrived)
            assert await payer.balance() == -paid
            assert (await reader.status([1]))[0].head == paid
        assert "not a replica" in await fails("move-partition", urls[0], 1, "--to", urls[1], "--old-is-gone")
        assert "copy of partition 0" in await fails("check", on(pair.standby, urls[0]))


@pytest.mark.heavy
async def test_a_move_can_be_cancelled_or_resumed_and_needs_a_complete_replica():
    with running_pair() as pair:
        urls = created(pair.primary, pair.primary)
        new = [on(pair.standby, url) for url in urls]
        await pair.replayed()
        assert "no partition 2" in await fails("move-partition", urls[0], 2, "--to", new[1])
        assert "holds partition 0" in await fails("move-partition", urls[0], 1, "--to", new[0])
        async with opened(urls[0]) as store:
            await write(store, 1)
            assert "stays stopped" in await fails("move-partition", urls[0], 1, "--to", new[1], "--wait=0")
            # A node that restarts during a move serves the other partitions.
            async with opened(urls[0]) as late:
                await write(late, 0)
            await succeeds("move-partition", urls[0], 1, "--to", urls[1])
            assert await write(store, 1) == 2
        assert "stays stopped" in await fails("move-partition", urls[0], 0, "--to", new[0], "--wait=0")
        await sql(pair.standby, "SELECT pg_promote()")
        for _ in range(2):
            await succeeds("move-partition", urls[0], 0, "--to", new[0])
        assert "old copy of partition 0" in await fails("init", urls[0])
        # It is too late to cancel.
        await fails("move-partition", urls[0], 0, "--to", urls[0])
        assert "not a replica" in await fails("move-partition", new[0], 1, "--to", new[1])
        async with opened(new[0]) as store:
            assert await write(store, 1) == 3


@pytest.mark.long
async def test_a_replica_that_does_not_catch_up_leaves_the_partition_in_use():
    with running_pair() as pair:
        urls = created(pair.primary, pair.primary)
        await pair.replayed()
        await sql(pair.standby, "SELECT pg_wal_replay_pause()")
        assert "not caught up" in await fails("move-partition", urls[0], 1, "--to", on(pair.standby, urls[1]))
        await succeeds("partitions", urls[0])


async def test_an_old_copy_that_comes_back_is_refused(postgres):
    urls = created(postgres, postgres)
    _, new = in_new_database(postgres, urls)
    text = await dump(postgres, urls[1])
    await load(postgres, new, text)
    await load(postgres, urls[1], "")
    assert "--old-is-gone" in await fails("move-partition", urls[0], 1, "--to", new)
    await succeeds("move-partition", urls[0], 1, "--to", new, "--old-is-gone")
    await succeeds("check", urls[0])
    await load(postgres, new, text)
    assert "lost commits" in await fails("check", urls[0])


@pytest.mark.long
async def test_all_partitions_get_new_addresses_after_their_server_is_lost():
    with running_pair() as pair:
        await pair.synchronous()
        urls = created(pair.primary, pair.primary)
        new = [on(pair.standby, url) for url in urls]
        async with opened(urls[0]) as store:
            await write(store, 1)
        pair.primary.kill()
        await sql(pair.standby, "SELECT pg_promote()")
        for number, url in enumerate(new):
            await succeeds("move-partition", new[0], number, "--to", url, "--old-is-gone")
        async with opened(new[0]) as store:
            assert await write(store, 1) == 2
