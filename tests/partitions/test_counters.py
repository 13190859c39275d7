"""A running process records home's counter only in the partitions that it writes to, and on another server."""

import pytest

from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.postgres.partitions.layout import RECORDED
from tests.partitions.life_cycle import created, dump, load, opened, schema, write
from tests.replication.pair import sql
from tests.support.postgres import running_server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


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


async def test_the_server_of_home_cannot_go_back_unnoticed_although_nothing_was_written_elsewhere(postgres):
    with running_server() as other:
        home, idle, busy = urls = created(postgres, other, postgres)
        dumps = {url: await dump(postgres, url) for url in (home, busy)}
        query = f"SELECT coalesce(max(value), 0) FROM {schema(idle)}.meta WHERE name = '{RECORDED}0'"
        before = await sql(other, query)

        async def is_recorded():
            return await sql(other, query) > before

        async with opened(urls[0]) as store:
            await write(store, 2)
            await until(is_recorded)
        for url, text in dumps.items():
            await load(postgres, url, text)
        with pytest.raises((ConfigurationError, JournalUnavailable), match="outdated state of partition 0"):
            async with opened(home) as store:
                await write(store, 0)
