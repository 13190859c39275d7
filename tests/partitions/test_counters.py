"""A running process records home's counter only in the partitions that it writes to."""

import pytest

from actorkit.journal.postgres.partitions.layout import RECORDED
from tests.partitions.life_cycle import created, opened, schema, write
from tests.replication.pair import sql
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_unused_partitions_record_home_only_when_the_process_closes(postgres):
    urls = created(*[postgres] * 4)

    async def recorded(number):
        query = f"SELECT coalesce(max(value), 0) FROM {schema(urls[number])}.meta WHERE name = '{RECORDED}0'"
        return await sql(postgres, query)

    async def write_until_recorded(number):
        before = await recorded(number)

        async def has_risen():
            return await recorded(number) > before

        await write(store, number)
        await until(has_risen)

    unused = await recorded(3)
    async with opened(urls[0]) as store:
        await write_until_recorded(1)
        await write_until_recorded(2)
        assert await recorded(3) == unused
    assert await recorded(3) > unused
