"""A node without a lease, on real servers: a former primary confirms no answer, and a restarted one waits for home."""

import asyncio

import pytest

from actorkit import ActorSystem
from actorkit.errors import JournalUnavailable, Unavailable
from actorkit.journal.postgres.crossings import PostgresCrossings
from tests.partitions.life_cycle import Purse, created, eventually, id_in, on, opened, schema, succeeds, write
from tests.replication.pair import running_pair, sql
from tests.support.postgres import running_server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.short_lease]


async def confirm_nothing(self, *, current=False):
    pass


@pytest.mark.heavy
@pytest.mark.timeout(300)
@pytest.mark.verifies("P24", "a former primary")
async def test_a_former_primary_confirms_no_answer(monkeypatch):
    with running_pair() as pair:
        await pair.synchronous()
        home, other = created(pair.primary, pair.primary, standby=True)
        async with ActorSystem(home, name="former") as former:
            purse = former.get(Purse, id_in(1))
            await purse.receive.options(deadline_s=60)()

            # The primary does not know yet that its standby has gone, so the write waits.
            with pair.standby.frozen():
                await until(lambda: not former.clustering.cluster.valid())
                with pytest.raises(Unavailable):
                    await purse.balance.options(deadline_s=1)()

            assert await sql(pair.standby, "SELECT pg_promote()")
            moves = (f"UPDATE {schema(home)}.partition SET url = '{on(pair.standby, url)}' WHERE number = {number}"
                     for number, url in enumerate([home, other]))  # fmt: skip
            await sql(pair.standby, *moves)
            await succeeds("require", on(pair.standby, home), "--no-standby")
            async with ActorSystem(on(pair.standby, home), name="new") as new:
                await new.get(Purse, id_in(1)).receive.options(deadline_s=60)()
                assert await new.get(Purse, id_in(1)).balance.options(deadline_s=60)() == 2
            with pytest.raises(Unavailable):
                await purse.balance.options(deadline_s=1)()

            monkeypatch.setattr(PostgresCrossings, "confirm", confirm_nothing)
            assert await purse.balance.options(deadline_s=60)() == 1, "without the write, the answer is stale"
            await asyncio.to_thread(pair.primary.kill)


@pytest.mark.long
async def test_a_restarted_partition_says_that_it_waits_for_home():
    with running_server() as home, running_server() as other:
        async with opened(created(home, other)[0]) as store:
            await write(store, 1)
            home.stop()
            other.stop()
            await asyncio.to_thread(other.start)

            async def names_home():
                with pytest.raises(JournalUnavailable) as caught:
                    await store.read_log(1, after=0, limit=9)
                return "Bring home back" in str(caught.value)

            await until(names_home)
            await asyncio.to_thread(home.start)
            assert len(await eventually(lambda: store.read_log(1, after=0, limit=9))) == 1
