"""PostgreSQL finds a key without reading the entity's other keys."""

import pytest

from actorkit.journal.engine.positions import POSITION_BITS, POSITION_MASK
from actorkit.journal.records import KeyCursor
from actorkit.journal.settings import PostgresSettings
from tests.journal.postgres.kit import asking, opened

pytestmark = pytest.mark.thorough

KEYLESS = "INSERT INTO record SELECT n, 1, n, 1, 1, 1, 'a', 'b', 'c', NULL, 'o' FROM generate_series(1, 5000) AS n"
KEYED = """INSERT INTO record SELECT n, 1, n, 1, n, 1, 'a', 'b', 'c', convert_to('k' || n, 'UTF8'), 'o'
    FROM generate_series(10001, 15000) AS n"""
OUTCOMES = f"""
    INSERT INTO record SELECT (1::bigint << {POSITION_BITS}) + n, 1 + n % 3, NULL, 1, n, 1, '', '', 'c', 'k', 'o'
    FROM generate_series(3000, 1, -1) AS n"""


@pytest.mark.parametrize(
    "before_planning",
    ["SELECT", "ANALYZE record", f"{KEYLESS}; ANALYZE record"],
    ids=["no statistics", "statistics of an empty table", "statistics without keys"],
)
async def test_a_look_up_or_a_page_reads_only_its_keys_whatever_the_statistics_say(postgres, before_planning):
    schema = postgres.new_schema()
    async with (
        opened(postgres, schema, PostgresSettings(connections_max=1)) as journal,
        asking(postgres, schema) as beside,
    ):

        async def look_up():
            found = await journal.find_key("pool/a", "k12000", since_us=0)
            return [
                found and found.outcome,
                *await journal.find_keys([("pool/a", key, 0) for key in ("k12000", "k")]),
            ]

        async def page():
            cursor = KeyCursor("pool/a", 0, 12_000, 12_000)
            return (await journal.read_fingerprints([cursor], limit=20))[0]

        async def rows_read():
            await journal._database.general.read("SELECT pg_stat_force_next_flush()")
            query = "SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE schemaname = $1 AND relname = 'record'"
            return await beside.fetchval(query, schema)

        await beside.execute("ALTER TABLE record SET (autovacuum_enabled = off)")
        await beside.execute(f"INSERT INTO stream VALUES (1, 'pool/a'); {before_planning}")
        assert await look_up() == [None, None, None]
        assert await page() == (b"", None)
        await beside.execute(KEYED)
        before = await rows_read()
        assert await look_up() == [b"o", b"o", None]
        assert 0 < await rows_read() - before < 10
        assert (await page()).next.time_us == 11_980
        assert await rows_read() - before < 40


@pytest.mark.parametrize("sorted_max", [30, 100_000], ids=["many", "few"])
async def test_pages_of_outcomes_are_in_order_and_do_not_each_read_all(postgres, monkeypatch, sorted_max):
    monkeypatch.setattr("actorkit.journal.postgres.removal._SORTED_MAX", sorted_max)
    schema = postgres.new_schema()
    async with (
        opened(postgres, schema, PostgresSettings(connections_max=1)) as journal,
        asking(postgres, schema) as beside,
    ):

        async def positions(after, before=POSITION_MASK, limit=20):
            found = await journal.read_outcomes("pool/a", after=after, before=before, limit=limit)
            return [each.position for each in found]

        async def rows_read():
            await journal._database.general.read("SELECT pg_stat_force_next_flush()")
            query = "SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE schemaname = $1 AND relname = 'record'"
            return await beside.fetchval(query, schema)

        await beside.execute("INSERT INTO stream VALUES (1, 'pool/a')")
        assert await positions(0) == []
        await beside.execute(OUTCOMES)
        before = await rows_read()
        assert await positions(0) == list(range(3, 61, 3))
        assert await positions(60) == list(range(63, 121, 3))
        assert await positions(30, before=39) == [33, 36]
        assert await positions(2990) == [2991, 2994, 2997, 3000]
        assert await positions(3000) == []
        if sorted_max == 30:
            assert await rows_read() - before < 1000
