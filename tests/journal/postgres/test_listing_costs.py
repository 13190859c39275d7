"""Counts the rows that PostgreSQL reads to search and list many entities."""

import pytest

from actorkit.journal.settings import PostgresSettings
from tests.journal.postgres.kit import asking, opened

pytestmark = pytest.mark.thorough

ENTITIES = 5_000
FILL = f"""
    INSERT INTO stream SELECT n, convert_to('pool/' || md5(n::text), 'UTF8') FROM generate_series(1, {ENTITIES}) AS n;
    INSERT INTO record SELECT id, id, 1, 1, 1, 1, 'a', 'b', 'c' FROM stream"""
COSTS = "SELECT idx_scan, idx_tup_fetch + seq_tup_read FROM pg_stat_user_tables WHERE relid = $1::text::regclass"


@pytest.fixture
async def filled(postgres):
    """A journal with many entities, and a function that returns a table's index seeks and fetched rows so far."""
    schema = postgres.new_schema()
    async with (
        opened(postgres, schema, PostgresSettings(connections_max=1)) as journal,
        asking(postgres, schema) as beside,
    ):

        async def costs(table):
            await journal.browser._read("SELECT pg_stat_force_next_flush()")
            await journal._database.general.read("SELECT pg_stat_force_next_flush()")
            return await beside.fetchrow(COSTS, table)

        await beside.execute(FILL)
        await beside.execute("VACUUM stream")
        await beside.execute("SELECT pg_stat_force_next_flush()")
        yield journal, costs


async def test_a_search_by_a_part_of_an_id_reads_only_the_rows_that_match(filled):
    journal, costs = filled
    _, before = await costs("stream")
    found = await journal.browser.find_streams("pool", containing="a0b92382", after="", limit=10)
    _, after = await costs("stream")
    assert [each.stream for each in found] == ["pool/c4ca4238a0b923820dcc509a6f75849b"]
    assert 1 <= after - before <= 10


async def test_a_listing_takes_one_seek_for_each_entity(filled):
    journal, costs = filled
    before, _ = await costs("record")
    listed = await journal.streams("pool", after="", limit=ENTITIES)
    after, _ = await costs("record")
    assert len(listed) == ENTITIES
    assert after - before == ENTITIES
