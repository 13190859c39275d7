"""The change to compact transaction records needs home, but no transaction waits for it."""

import pytest
from msgspec.structs import replace

from actorkit import SystemSettings, atomically
from tests.partitions.operated import SHARDS, journal_of
from tests.partitions.outages import Tally, faults, ids_in, outage, promptly
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@faults
async def test_transactions_go_on_without_home_before_they_are_compact(actor_system, fault):
    async def is_compact():
        await atomically(one.add(1), other.add(1))
        return "compact_transactions" in await store.features()

    store, databases = journal_of()
    await store.open(SHARDS)
    await store.use_feature("transactions")
    usual = SystemSettings()
    settings = replace(usual, persistence=replace(usual.persistence, compact_transactions=True))
    system = await actor_system(Tally, journal=store, shards=SHARDS, settings=settings)
    await system.served()
    one, other = (system.get(Tally, id) for id in ids_in(1, 2))
    with outage(databases[0], fault):
        for number in (1, 2):
            assert await promptly(atomically(one.add(1), other.add(1))) == (number, number)
    await until(is_compact)
