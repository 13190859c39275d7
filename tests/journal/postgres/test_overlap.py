"""Commits of different shards run side by side, on connections that are ready for them."""

import asyncio
from contextlib import asynccontextmanager, nullcontext

import pytest

from actorkit.errors import AppendUncertain, JournalUnavailable
from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.records import Appended
from actorkit.journal.settings import PostgresSettings
from tests.journal.contract.kit import some_append, take_shards
from tests.journal.postgres.kit import asking, journal_at, opened, until_waiting
from tests.support.pgbouncer import running_pgbouncer
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PATIENT = {"lock_timeout_s": 100, "answer_timeout_s": 200}
LOCK = "SELECT FROM shard WHERE shard = ANY($1) FOR UPDATE"
WAITING = "SELECT count(*) FROM pg_locks WHERE NOT granted"


def to(shard, expected, name="a"):
    return [some_append(expected, shard=shard, stream=f"pool/{name}{shard}")]


@pytest.mark.parametrize("is_pooled", [False, True])
async def test_a_commit_waits_only_for_those_of_its_own_shards(postgres, is_pooled):
    schema = postgres.new_schema()
    with running_pgbouncer(postgres, "transaction") if is_pooled else nullcontext(postgres.url) as url:
        journal = PostgresJournal(url, schema=schema, settings=tuned(PostgresSettings, **PATIENT))
        await journal.open(4)
        try:
            await take_shards(journal, [0, 1])
            await journal.append(to(0, 0))
            await until(lambda: journal.has_room_for(2, 0))
            async with asking(postgres, schema) as beside, beside.transaction():
                await beside.execute(LOCK, [0])
                waiting = asyncio.gather(journal.append(to(0, 1)), journal.append(to(0, 2)))
                await until_waiting(beside, "Lock")
                assert await journal.append(to(1, 0)) == [Appended(1)]
                assert await beside.fetchval(WAITING) == 1
            assert await waiting == [[Appended(2)], [Appended(3)]]
        finally:
            await journal.close()


async def test_a_failed_commit_does_not_disturb_the_plan_of_another(postgres):
    schema = postgres.new_schema()
    async with (
        opened(postgres, schema, tuned(PostgresSettings, **PATIENT)) as journal,
        asking(postgres, schema) as beside,
    ):
        await take_shards(journal, [0, 1])
        await journal.append(to(0, 0) + to(1, 0))
        async with beside.transaction():
            await beside.execute(LOCK, [0, 1])
            failing = asyncio.ensure_future(journal.append(to(0, 1)))
            pid = await until_waiting(beside, "Lock")
            other = asyncio.ensure_future(journal.append(to(1, 1)))
            await until(lambda: beside.fetchval(f"SELECT ({WAITING}) = 2"))
            await beside.execute("SELECT pg_terminate_backend($1)", pid)
            with pytest.raises(AppendUncertain):
                await failing
            # The other batch must now plan again.
            await beside.execute("UPDATE shard SET head = 7 WHERE shard = 1")
        assert await other == [Appended(8)]
        assert await journal.append(to(0, 1)) == [Appended(2)]


async def test_a_stream_in_flight_stays_cached_so_that_a_read_cannot_pass_for_its_sequence(postgres):
    schema = postgres.new_schema()
    settings = tuned(PostgresSettings, streams_cached_max=1, **PATIENT)
    async with opened(postgres, schema, settings) as journal, asking(postgres, schema) as beside:
        await take_shards(journal, [0, 1])
        await journal.append(to(0, 0))
        async with beside.transaction():
            await beside.execute(LOCK, [0])
            waiting = asyncio.ensure_future(journal.append(to(0, 1)))
            await until_waiting(beside, "Lock")
            for name in "abc":
                await journal.append(to(1, 0, name))
            await journal.read_starts(["pool/a0"], limit=10)
        assert await waiting == [Appended(2)]
        assert await journal.append(to(0, 2)) == [Appended(3)]


async def test_commits_that_find_the_same_loss_begin_one_generation(postgres):
    schema = postgres.new_schema()
    async with opened(postgres, schema) as journal, asking(postgres, schema) as beside:
        await take_shards(journal, range(4))
        for expected in range(2):
            await asyncio.gather(*(journal.append(to(shard, expected)) for shard in range(4)))
        await until(lambda: journal.has_room_for(4, 0))
        await beside.execute("DELETE FROM record WHERE sequence = 2; UPDATE shard SET head = 1")
        results = await asyncio.gather(*(journal.append(to(shard, 2)) for shard in range(4)))
        epoch = await beside.fetchval("SELECT min(epoch) FROM shard")
        assert [result.epoch for (result,) in results] == [epoch] * 4


async def test_reads_and_heartbeats_go_on_while_every_commit_waits(postgres):
    schema = postgres.new_schema()
    async with (
        opened(postgres, schema, tuned(PostgresSettings, **PATIENT)) as journal,
        asking(postgres, schema) as beside,
    ):
        await take_shards(journal, range(4), owner="me")
        await journal.append(to(0, 0, "first"))
        await until(lambda: journal.has_room_for(4, 0))
        async with beside.transaction():
            await beside.execute(LOCK, range(4))
            waiting = asyncio.gather(*(journal.append(to(shard, 0)) for shard in range(4)))
            await until(lambda: beside.fetchval(f"SELECT ({WAITING}) = 4"))
            assert len(await journal.read_stream("pool/first0", after=0, limit=9)) == 1
            await beside.execute("LOCK TABLE snapshot")
            reading = asyncio.gather(*(journal.load_snapshots("pool/a") for _ in range(3)))
            await until(lambda: beside.fetchval(f"SELECT ({WAITING}) = 6"))
            assert await journal.heartbeat("me", b"")
        await asyncio.gather(waiting, reading)


@pytest.mark.parametrize("connections_max", [1, 4])
async def test_the_connections_for_overlapping_are_bounded_and_closed_when_idle(postgres, connections_max, monkeypatch):
    monkeypatch.setattr("actorkit._base.postgres.pool._TICK_S", 0.01)
    settings = tuned(PostgresSettings, connections_max=connections_max, idle_timeout_s=0.3)
    async with opened(postgres, postgres.new_schema(), settings) as journal:
        pool = journal._database.pool
        await take_shards(journal, [0])
        await journal.append(to(0, 0))
        assert journal.commits_max == connections_max
        await until(lambda: journal.has_room_for(connections_max, 0))
        assert len(pool._since_s) <= connections_max + connections_max // 2
        await until(lambda: len(pool._since_s) == 1)


@asynccontextmanager
async def journal_of_a_role(postgres, limit):
    role = postgres.new_schema()
    async with asking(postgres, role) as admin:
        await admin.execute(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT {limit}")
        await admin.execute(f"CREATE SCHEMA {role} AUTHORIZATION {role}")
        async with journal_at(postgres.url.replace("user=postgres", f"user={role}"), role) as journal:
            await take_shards(journal, [0])
            await journal.append(to(0, 0))
            yield journal, role, admin


async def test_no_connection_is_opened_for_overlapping_if_few_are_left(postgres):
    async with journal_of_a_role(postgres, 8) as (journal, _, _):
        pool = journal._database.pool
        await until(lambda: not journal.has_room_for(4, 0) and pool._scarce_until_s)
        assert not journal.has_room_for(1, 0)
        assert len(pool._since_s) <= 2


async def test_the_connections_for_overlapping_make_room_once_the_server_refuses_one(postgres):
    async with journal_of_a_role(postgres, 50) as (journal, role, admin):
        await until(lambda: journal.has_room_for(4, 0))
        await admin.execute(f"ALTER ROLE {role} CONNECTION LIMIT 4")
        with pytest.raises(JournalUnavailable):
            await journal.find()
        assert not journal.has_room_for(1, 0)
        await journal._database.pool.finish_closes()
        await until(lambda: admin.fetchval("SELECT count(*) < 3 FROM pg_stat_activity WHERE usename = $1", role))
        await journal.find()
