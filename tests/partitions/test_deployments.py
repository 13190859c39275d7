"""Partitions with roles, passwords, poolers, standbys and upgrades."""

import json
import os
import shutil
import subprocess

import pytest

from actorkit import ActorSystem
from actorkit.errors import JournalUnavailable
from actorkit.journal.postgres import PostgresJournal, setup
from tests.partitions.life_cycle import (
    Purse,
    created,
    eventually,
    fails,
    id_in,
    on,
    opened,
    others,
    schema,
    succeeds,
    write,
)
from tests.replication.pair import running_pair, sql
from tests.support.partitions import create_journal, schema_urls
from tests.support.pgbouncer import running_pgbouncer
from tests.support.postgres import running_server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.short_lease]


async def pay_across(journal):
    async with ActorSystem(journal) as system:
        await system.get(Purse, id_in(0)).pay(id_in(1))
        await until(system.get(Purse, id_in(1)).balance)


@pytest.mark.heavy
async def test_nodes_use_their_own_role_and_password_everywhere(monkeypatch, tmp_path):
    with running_server() as server:
        await sql(server, "CREATE ROLE owner LOGIN PASSWORD 'one'", "CREATE ROLE nodes LOGIN PASSWORD 'two'")
        (server.data / "pg_hba.conf").write_text("local all postgres trust\nlocal all all password\n")
        await sql(server, "GRANT CREATE ON DATABASE postgres TO owner", "SELECT pg_reload_conf()")
        urls = [url.replace("user=postgres", "user=owner&password=one") for url in schema_urls(server, 2)]
        home = create_journal(urls, shards=2).replace("owner&password=one", "nodes")
        for name in map(schema, urls):
            await fails("check", f"{home}&password=two")
            await sql(
                server,
                f"GRANT USAGE ON SCHEMA {name} TO nodes",
                f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {name} TO nodes",
            )
        await pay_across(PostgresJournal(home, password=lambda: "two"))
        assert await sql(server, f"SELECT value FROM {schema(home)}.meta WHERE name = 'counter_of:1'")
        monkeypatch.setenv("PATH", str(server.programs), prepend=os.pathsep)
        await succeeds("backup", urls[0], tmp_path / "backup")
        await sql(server, *(f"DROP SCHEMA {schema(url)} CASCADE" for url in urls))
        await succeeds("restore", urls[0], tmp_path / "backup")
        monkeypatch.setenv("PGPASSWORD", "two")
        await succeeds("check", home)


async def test_partitions_work_behind_pgbouncer(postgres, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(postgres.programs), prepend=os.pathsep)
    direct = schema_urls(postgres, 2)
    with running_pgbouncer(postgres, "transaction") as pooler:
        home = create_journal([f"{pooler}&schema={schema(url)}" for url in direct], shards=2)
        await pay_across(home)
        assert await sql(postgres, f"SELECT value FROM {schema(home)}.meta WHERE name = 'counter_of:1'")
        assert "direct URLs" in await fails("backup", home, tmp_path / "backup")
        await succeeds("backup", direct[0], tmp_path / "backup", *others(direct))
        await sql(postgres, *(f"DROP SCHEMA {schema(url)} CASCADE" for url in direct))
        await succeeds("restore", home, tmp_path / "backup", f"--partition={pooler}&schema={schema(direct[1])}")
        await succeeds("verify", home)


async def test_an_upgrade_migrates_every_partition(postgres, monkeypatch):
    urls = created(postgres, postgres)
    monkeypatch.setattr(setup, "REVISIONS", (*setup.REVISIONS, "CREATE TABLE later();"))
    await PostgresJournal(urls[0]).upgrade()
    for url in urls:
        assert await sql(postgres, f"SELECT count(*) FROM {schema(url)}.later") == 0
    await pay_across(urls[0])


@pytest.mark.heavy
async def test_each_partition_requires_its_standby_and_accepts_its_promotion():
    with running_pair() as pair:
        await pair.synchronous()
        direct = schema_urls(pair.primary, 2)
        urls = [url.replace("&user", f",{pair.standby.directory}&user") for url in direct]
        await succeeds("create", urls[0], *others(urls), "--shards=2")
        assert [each["standbys"] for each in json.loads(await succeeds("partitions", urls[0], "--json"))] == [1, 1]
        async with opened(urls[0]) as store:
            assert await store.standby.standby_state() == (True, 1, "")
            await write(store, 1)
            async with opened(f"{direct[0]}&read_only=true") as reader:
                assert len(await reader.read_log(1, after=0, limit=9)) == 1
                with pytest.raises(JournalUnavailable, match="read_only"):
                    await reader.release({1: 1}, owner="me")
            await pair.replayed()
            assert "primaries" in await fails("check", f"{on(pair.standby, urls[0])}&read_only=true")
            await until(
                lambda: sql(pair.primary, f"SELECT value FROM {schema(urls[1])}.meta WHERE name = 'counter_of:0'")
            )
            pair.primary.kill()
            await sql(pair.standby, "SELECT pg_promote()")
            assert "Partition 1" in await fails("check", urls[0])
            await succeeds("require", urls[0], "--no-standby")
            assert await eventually(lambda: write(store, 1)) == 2


async def test_a_frozen_partition_is_named(postgres):
    with running_server() as second:
        async with opened(created(postgres, second)[0]) as store:
            with second.frozen():
                problem = (await store.standby.standby_state()).problem
    assert "Partition 1" in problem


@pytest.mark.long
async def test_pg_upgrade_is_accepted(postgres):
    with running_server() as before, running_server() as after:
        urls = created(postgres, before)
        await pay_across(urls[0])
        user = "nobody" if os.geteuid() == 0 else None

        def as_server(program, *arguments):
            subprocess.run([after.programs / program, *arguments], check=True, user=user, cwd=after.directory)

        for server in (before, after):
            as_server("pg_ctl", "stop", "-D", server.data)
            server.stop()
        as_server("pg_upgrade", "-b", before.programs, "-d", before.data, "-D", after.data, "-U", "postgres", "-N")
        shutil.rmtree(before.data)
        after.data.rename(before.data)
        before.start()
        await pay_across(urls[0])
