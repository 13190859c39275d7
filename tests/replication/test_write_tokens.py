"""A write token through the promotion of a standby that lacks commits."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

import actorkit
from actorkit import ActorSystem, CallError
from actorkit.errors import JournalUnavailable
from tests.readmodel.shop import IDS, Item
from tests.replication.pair import running_pair, sql
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def shown(node, token, id):
    view = node.view(Item.units)

    async def has_caught_up():
        with suppress(JournalUnavailable):  # An attempt with an unknown outcome makes the token read the journal.
            await view.caught_up(token, deadline_s=60)
            return True

    await until(has_caught_up)
    return view.get(id).value


@pytest.mark.heavy
async def test_every_node_shows_a_write_after_the_promotion_instead_of_a_lost_higher_version():
    ids = IDS[:6]
    with running_pair() as pair:
        url = f"postgresql:///postgres?host={pair.primary.directory},{pair.standby.directory}&user=postgres"
        async with AsyncExitStack() as stack:
            systems = (ActorSystem(url, shards=4, entities=[Item], owns=owns) for owns in (True, True, False))
            nodes = [await stack.enter_async_context(each) for each in systems]

            async def stock(id, units, key):
                async def attempt():
                    with suppress(CallError):
                        return await nodes[-1].get(Item, id).stock.options(idempotency_key=key)(units)

                with actorkit.writes() as written:
                    await until(attempt)
                return await asyncio.gather(*(shown(node, written.token, id) for node in nodes))

            async def stock_all(units, key):
                return await asyncio.gather(*(stock(id, units, key) for id in ids))

            await stock_all(1, "kept")
            await pair.replayed()
            await asyncio.to_thread(pair.standby.stop)
            await stock_all(1, "lost")
            assert await stock_all(1, "lost too") == [[3, 3, 3]] * len(ids)
            await asyncio.to_thread(pair.primary.stop)
            await asyncio.to_thread(pair.standby.start)
            assert await sql(pair.standby, "SELECT pg_promote()")
            assert await stock_all(10, "new") == [[11, 11, 11]] * len(ids)
