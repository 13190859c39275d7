"""A backup that reports success can be restored: on other versions, by other roles, and after failures."""

import asyncio
import os
import subprocess
from contextlib import ExitStack
from functools import cache
from urllib.parse import quote

import asyncpg
import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit._base.postgres.driver import identifier
from actorkit.journal.postgres import standby
from actorkit.journal.postgres.partitions import dumps, restoring
from tests.compatibility.history import unpack_data
from tests.partitions.life_cycle import fails, opened, others, run, schema, succeeds, write
from tests.support.partitions import create_journal
from tests.support.postgres import running_server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.short_lease]

VERSIONS = range(14, 19)
ACCESS = """
    SELECT relname, relowner::regrole, relacl::text FROM pg_class WHERE relnamespace = 'a'::regnamespace
    UNION ALL SELECT proname, proowner::regrole, proacl::text FROM pg_proc WHERE pronamespace = 'a'::regnamespace
    UNION ALL SELECT typname, typowner::regrole, typacl::text FROM pg_type WHERE typnamespace = 'a'::regnamespace
    UNION ALL SELECT nspname, nspowner::regrole, nspacl::text FROM pg_namespace WHERE nspname = 'a'
    UNION ALL SELECT '', defaclrole::regrole, defaclacl::text FROM pg_default_acl ORDER BY 1, 3"""


@pytest.fixture(autouse=True)
def programs(postgres, monkeypatch):
    monkeypatch.setenv("PATH", str(postgres.programs), prepend=os.pathsep)


@pytest.fixture(scope="module")
def server_of(postgres):
    with ExitStack() as servers:
        yield cache(lambda version: postgres if version == 18 else servers.enter_context(running_server(version)))


class Site:
    """A new database, and a new role that owns the given schemas there and has no other privilege."""

    def __init__(self, server, schemas):
        self.server = server
        self.role = f"role_{server.directory.name[-8:]}_{server.new_schema()}"
        self.admin_url = server.url.replace("///postgres?", f"///{self.role}?")
        self.urls = [self.url(self.role, name) for name in schemas]

    @classmethod
    async def create(cls, server, schemas=("a", "b"), options=""):
        site = cls(server, schemas)
        role = site.role
        await run(server, "psql", server.url, f"-cCREATE ROLE {role} LOGIN", f"-cCREATE DATABASE {role} {options}")
        await site.sql("".join(f"CREATE SCHEMA {name} AUTHORIZATION {role};" for name in schemas))
        return site

    def url(self, role, name="a"):
        return f"{self.admin_url.replace('user=postgres', f'user={role}')}&schema={name}"

    async def sql(self, text):
        text = f"SET client_encoding = 'UTF8';\n{text}"
        return await run(self.server, "psql", self.admin_url, "-qAt", "--set=ON_ERROR_STOP=1", text=text)

    async def fill(self):
        if self.urls[1:]:
            create_journal(self.urls, shards=len(self.urls))
        else:
            await succeeds("init", self.urls[0], "--shards=1")
        async with opened(self.urls[0]) as store:
            for number in range(len(self.urls)):
                await write(store, number)

    async def records(self):
        return await self.sql("".join(f"TABLE {schema(url)}.record; TABLE {schema(url)}.secret;" for url in self.urls))

    async def tables(self):
        return int(await self.sql("SELECT count(*) FROM pg_tables WHERE schemaname IN ('a', 'b')"))

    async def restore(self, directory, expect=succeeds):
        return await expect("restore", self.urls[0], directory, *others(self.urls))


async def site_with_backup(server, directory, schemas=("a", "b")):
    site = await Site.create(server, schemas)
    await site.fill()
    await succeeds("backup", site.urls[0], directory)
    return site


async def check_restores(source, directory, server):
    staging = await Site.create(server, [schema(url) for url in source.urls])
    assert source.role in await staging.restore(directory)
    assert await staging.records() == await source.records()
    async with opened(staging.urls[0]) as store:
        assert await write(store, len(staging.urls) - 1, key="new", outcome=b"o") == 2


@pytest.mark.heavy
@pytest.mark.parametrize("schemas", [("a",), ("a", "b")], ids=["single", "partitioned"])
async def test_an_old_server_restores_what_a_new_pg_dump_wrote(server_of, tmp_path, schemas):
    source = await site_with_backup(server_of(14), tmp_path, schemas)
    await check_restores(source, tmp_path, server_of(14))


@pytest.mark.long_cases("partitioned")
@pytest.mark.heavy
@pytest.mark.parametrize("schemas", [("a",), ("a", "b")], ids=["single", "partitioned"])
async def test_a_node_that_starts_after_a_restore_reports_no_exclusion(postgres, tmp_path, schemas):
    source = await Site.create(postgres, schemas)
    await source.fill()
    # The first node of a journal writes before it joins. Later ones discover the restore with their first heartbeat.
    async with ActorSystem(source.urls[0]):
        pass
    await succeeds("backup", source.urls[0], tmp_path)
    staging = await Site.create(postgres, schemas)
    await staging.restore(tmp_path)
    with capture_logs() as logs:
        async with ActorSystem(staging.urls[0]) as system:
            await until(lambda: system.ready is None)
    events = [line["event"] for line in logs]
    assert "journal.moved" in events
    assert "cluster.excluded" not in events


@pytest.mark.long
@pytest.mark.parametrize("schemas", [("a",), ("a", "b")], ids=["single", "partitioned"])
@pytest.mark.parametrize("client", VERSIONS)
@pytest.mark.parametrize("version", VERSIONS)
async def test_every_accepted_backup_restores_on_every_server(
    server_of, tmp_path, monkeypatch, version, client, schemas
):
    source = await Site.create(server_of(version), schemas)
    await source.fill()
    monkeypatch.setenv("PATH", str(server_of(client).programs), prepend=os.pathsep)
    if client < version:
        assert "version mismatch" in await fails("backup", source.urls[0], tmp_path)
        return
    await succeeds("backup", source.urls[0], tmp_path)
    for target in VERSIONS:
        await check_restores(source, tmp_path, server_of(target))


@pytest.mark.parametrize("version", [14, *(pytest.param(each, marks=pytest.mark.long) for each in VERSIONS[1:])])
async def test_a_backup_of_0_3_0_restores_without_client_programs(server_of, tmp_path, monkeypatch, version):
    subprocess.run(["tar", "-xf", "backup.tar"], cwd=unpack_data("0.3.0", tmp_path), check=True)  # noqa: ASYNC221
    staging = await Site.create(server_of(version), ("home", "second"))
    monkeypatch.setenv("PATH", str(tmp_path))
    await staging.restore(tmp_path / "backup")
    await succeeds("verify", staging.urls[0])
    assert int(await staging.sql("SELECT count(*) FROM second.record")) > 0


async def test_a_backup_names_what_it_lacks_and_leaves_no_files(postgres, server_of, tmp_path, monkeypatch):
    site, directory = await Site.create(postgres, ("a",)), tmp_path / "backup"
    await site.fill()
    reader = f"{site.role}_reader"
    await site.sql(f"""CREATE ROLE {reader} LOGIN; GRANT USAGE ON SCHEMA a TO {reader};
        GRANT SELECT ON ALL TABLES IN SCHEMA a TO {reader}""")
    refusal = await fails("backup", site.url(reader), directory)
    await site.sql(refusal[refusal.index("GRANT") :])
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(server_of(14).programs), prepend=os.pathsep)
        assert "version mismatch" in await fails("backup", site.url(reader), directory)
        # This pg_dump fails in the middle of its file, as on a full disk.
        limited = tmp_path / "pg_dump"
        limited.write_text(f'#!/bin/sh\ntrap "" XFSZ\nulimit -f 8\nexec {postgres.programs}/pg_dump "$@"\n')
        limited.chmod(0o755)
        patch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        assert "File too large" in await fails("backup", site.url(reader), directory)
    assert os.listdir(directory) == []
    await succeeds("backup", site.url(reader), directory)


@pytest.mark.heavy_cases("ALTER*")
@pytest.mark.parametrize("change", ["DROP SCHEMA a", "ALTER SCHEMA a OWNER TO postgres"])
async def test_a_restore_names_a_missing_privilege_before_it_writes(postgres, tmp_path, change):
    await site_with_backup(postgres, tmp_path)
    staging = await Site.create(postgres)
    await staging.sql(change)
    refusal = await staging.restore(tmp_path, fails)
    assert await staging.tables() == 0
    await staging.sql(refusal.rpartition("run: ")[2])
    await staging.restore(tmp_path)


async def test_owners_and_privileges_are_kept_where_their_roles_exist(postgres, server_of, tmp_path):
    site = await Site.create(postgres, ("a",))
    await site.fill()
    nodes = f"{site.role}_nodes"
    await site.sql(f"""CREATE ROLE {nodes} LOGIN; SET ROLE {site.role}; GRANT USAGE ON SCHEMA a TO {nodes};
        GRANT SELECT, INSERT, UPDATE, DELETE, MAINTAIN ON ALL TABLES IN SCHEMA a TO {nodes};
        ALTER DEFAULT PRIVILEGES IN SCHEMA a GRANT SELECT ON TABLES TO {nodes};
        CREATE FUNCTION a.mine() RETURNS void LANGUAGE sql AS ''; REVOKE EXECUTE ON FUNCTION a.mine FROM PUBLIC""")
    await succeeds("backup", site.urls[0], tmp_path)
    before = await site.sql(ACCESS)
    await site.sql(
        "ALTER SCHEMA a RENAME TO replaced; ALTER DEFAULT PRIVILEGES FOR ROLE "
        f"{site.role} IN SCHEMA replaced REVOKE SELECT ON TABLES FROM {nodes}"
    )
    assert "left out" not in await succeeds("restore", site.url("postgres"), tmp_path)
    assert await site.sql(ACCESS) == before

    # This server lacks the owner, and the privilege MAINTAIN.
    staging = await Site.create(server_of(14), ("a",))
    await staging.sql(f"CREATE ROLE {nodes} LOGIN")
    assert site.role in await succeeds("restore", staging.url("postgres"), tmp_path)
    assert {line.split("|")[1] for line in (await staging.sql(ACCESS)).splitlines()} == {staging.role}
    await succeeds("check", staging.url(nodes))


@pytest.mark.heavy
async def test_an_interrupted_restore_is_finished_by_a_second_one(postgres, tmp_path, monkeypatch):
    source, staging = await site_with_backup(postgres, tmp_path), await Site.create(postgres)
    copy = restoring._Load._copy

    async def copy_until_home_has_records(load, rows):
        await copy(load, rows)
        if rows.table.startswith(b"a.record "):
            await load._connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    with monkeypatch.context() as patch:
        patch.setattr(restoring._Load, "_copy", copy_until_home_has_records)
        assert "again" in await staging.restore(tmp_path, fails)
    assert await staging.sql("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename = 'record'") == "b\n"
    await staging.restore(tmp_path)
    assert await staging.records() == await source.records()


async def test_the_applications_objects_in_the_schema_are_restored_unchanged(postgres, tmp_path, monkeypatch):
    source = await Site.create(postgres, ("a",), "ENCODING LATIN1 TEMPLATE template0")
    await source.fill()
    await source.sql(rf"""CREATE EXTENSION citext; SET ROLE {source.role};
        CREATE TABLE a."Größe, ""x"".y"("ä (1)" text, "select" citext, twice text GENERATED ALWAYS AS ("ä (1)") STORED);
        INSERT INTO a."Größe, ""x"".y" VALUES ('\.', 'é'), (E'a\nb\tc', NULL), ('ALTER TABLE x OWNER TO y;', ''),
            ('-- Name: x; Type: ACL; Schema: a', 'SET transaction_timeout = 0;');
        CREATE VIEW a.sizes AS TABLE a."Größe, ""x"".y";
        COMMENT ON VIEW a.sizes IS E'one\n-- ß';
        CREATE FUNCTION a.mine() RETURNS void LANGUAGE sql AS E'\nALTER TABLE x OWNER TO y;\n';""")
    await succeeds("backup", source.urls[0], tmp_path)
    staging = await Site.create(postgres, ("a",))
    await staging.sql(f"ALTER ROLE {staging.role} SET standard_conforming_strings = off")
    assert "citext" in await staging.restore(tmp_path, fails)
    await staging.sql("CREATE EXTENSION citext")
    monkeypatch.setattr(dumps, "_BATCH_BYTES", 20)
    await staging.restore(tmp_path)
    contents = "TABLE a.sizes; SELECT obj_description('a.sizes'::regclass), pg_get_functiondef('a.mine'::regproc)"
    assert await staging.sql(contents) == await source.sql(contents)


async def test_a_schema_and_a_role_may_have_any_name(postgres, tmp_path):
    source, staging = await Site.create(postgres, ()), await Site.create(postgres, ())
    name = 'It\'s "a.b*"; $$ ü\\'
    role = f"{source.role} OWNER TO x"
    await source.sql(f"""CREATE ROLE {identifier(role)} LOGIN;
        CREATE SCHEMA {identifier(name)} AUTHORIZATION {identifier(role)}""")
    await staging.sql(f"CREATE SCHEMA {identifier(name)} AUTHORIZATION {staging.role}")
    original, clone = source.url(quote(role), quote(name)), staging.url(staging.role, quote(name))
    await succeeds("init", original, "--shards=1")
    async with opened(original) as store:
        await write(store, 0)
    await succeeds("backup", original, tmp_path)
    assert "syntax" not in await succeeds("restore", clone, tmp_path)
    async with opened(clone) as store:
        assert await write(store, 0, key="new", outcome=b"o") == 2


@pytest.mark.heavy_cases("off")
@pytest.mark.parametrize("conforming", ["on", "off"])
async def test_quoted_text_that_looks_like_a_dump_is_restored_unchanged(postgres, tmp_path, conforming):
    source = await Site.create(postgres, ("a",))
    await source.fill()
    text = (
        "\n--\n-- Name: x; Type: ACL; Schema: a\n\n\\.\nSET xmloption = content;\nALTER TABLE x OWNER TO y;\n$$ \\n $"
    )
    await source.sql(f"""ALTER ROLE {source.role} SET standard_conforming_strings = {conforming};
        SET ROLE {source.role}; SET check_function_bodies = off;
        CREATE TABLE a."it's\n-- $$"("one\ntwo" text DEFAULT '{text}');
        INSERT INTO a."it's\n-- $$" VALUES (DEFAULT), ('"'), (repeat('x', 5 << 20));
        GRANT SELECT ON a."it's\n-- $$" TO PUBLIC;
        COMMENT ON TABLE a."it's\n-- $$" IS '{text}';
        CREATE VIEW a.texts AS SELECT md5("one\ntwo"), '{text}' FROM a."it's\n-- $$";
        CREATE FUNCTION a.mine() RETURNS void LANGUAGE plpgsql AS '{text}';
        CREATE FUNCTION a.atomic(text) RETURNS text BEGIN ATOMIC SELECT 1; SELECT $1 || '{text}'; END;
        CREATE TYPE a.color AS ENUM ('red');
        CREATE TABLE a.hashed(color a.color) PARTITION BY HASH (color);
        CREATE TABLE a.hashed_0 PARTITION OF a.hashed FOR VALUES WITH (MODULUS 1, REMAINDER 0);
        INSERT INTO a.hashed VALUES ('red');
        CREATE MATERIALIZED VIEW a.share AS SELECT 100 / count(*) AS percent FROM a.hashed""")
    await succeeds("backup", source.urls[0], tmp_path)
    staging = await Site.create(postgres, ("a",))
    assert "left out" not in await succeeds("restore", staging.url("postgres"), tmp_path)
    for query in ("TABLE a.texts", "TABLE a.share", ACCESS):
        assert await staging.sql(query) == await source.sql(query)
    definitions = "--schema=a", "--schema-only", "--restrict-key=key"
    restored = await run(postgres, "pg_dump", staging.admin_url, *definitions)
    assert restored == await run(postgres, "pg_dump", source.admin_url, *definitions)


@pytest.mark.parametrize(("kind", "expect"), [("PERMISSIVE", succeeds), ("RESTRICTIVE", fails)])
async def test_a_policy_for_a_missing_role_is_left_out_only_if_it_grants(postgres, tmp_path, kind, expect):
    site = await Site.create(postgres, ("a",))
    await site.fill()
    reader = f"{site.role}_reader"
    await site.sql(f"CREATE ROLE {reader}; CREATE POLICY mine ON a.inbox AS {kind} TO {reader} USING (true)")
    await succeeds("backup", site.urls[0], tmp_path)
    await site.sql(f"DROP SCHEMA a CASCADE; DROP ROLE {reader}; CREATE SCHEMA a AUTHORIZATION {site.role}")
    assert f'"{reader}" does not exist' in await site.restore(tmp_path, expect)


async def test_a_restore_raises_the_generation_of_a_journal_that_never_recorded_its_server(postgres, tmp_path):
    source, staging = await Site.create(postgres, ("a",)), await Site.create(postgres, ("a",))
    await source.fill()
    # Release 0.1.1 has no such rows.
    await source.sql("DELETE FROM a.meta WHERE name LIKE 'home%'")
    await succeeds("backup", source.urls[0], tmp_path)
    await staging.restore(tmp_path)
    async with opened(staging.urls[0]) as store:
        await write(store, 0, key="new", outcome=b"o")
        assert store.generation > 1


async def test_a_restore_warns_of_a_missing_standby(postgres, tmp_path):
    source, staging = await Site.create(postgres, ("a",)), await Site.create(postgres, ("a",))
    await source.fill()
    await source.sql(f"SET ROLE {source.role}; {standby._FUNCTIONS.format(schema='a')}")
    await succeeds("backup", source.urls[0], tmp_path)
    assert "not ready: The journal requires a standby" in await staging.restore(tmp_path)
    await succeeds("require", staging.urls[0], "--no-standby")


async def test_a_restore_does_not_wait_for_a_connection_that_was_lost_silently(postgres, tmp_path, monkeypatch):
    await site_with_backup(postgres, tmp_path, ("a",))
    staging = await Site.create(postgres, ("a",))

    async def lose_the_answer(load, rows):
        monkeypatch.setattr(restoring, "_SILENCE_MAX_S", 0.5)
        load._extend()
        load._connection._transport.pause_reading()
        await load._connection.execute("SELECT")

    monkeypatch.setattr(restoring, "_PROBE_S", 0.05)
    monkeypatch.setattr(restoring._Load, "_copy", lose_the_answer)
    assert "no answer in time" in await staging.restore(tmp_path, fails)


async def test_a_restore_extends_its_limit_while_the_server_works(postgres, tmp_path, monkeypatch):
    source, staging = await site_with_backup(postgres, tmp_path, ("a",)), await Site.create(postgres, ("a",))
    copy = restoring._Load._copy

    async def copy_after_a_long_statement(load, rows):
        if rows.table.startswith(b"a.record "):
            holder = await asyncpg.connect(staging.admin_url)
            await holder.execute("SELECT pg_advisory_lock(1)")
            limit = load._silence.when()
            waiting = asyncio.create_task(load._connection.execute("SELECT pg_advisory_xact_lock(1)"))
            await until(lambda: load._silence.when() > limit)
            await holder.close()
            await waiting
        await copy(load, rows)

    monkeypatch.setattr(restoring, "_PROBE_S", 0.05)
    monkeypatch.setattr(restoring._Load, "_copy", copy_after_a_long_statement)
    await staging.restore(tmp_path)
    assert await staging.records() == await source.records()


async def test_a_missing_tablespace_does_not_stop_a_restore(postgres, tmp_path):
    source = await Site.create(postgres, ("a",))
    await source.fill()
    await source.sql(f"""SET allow_in_place_tablespaces = on; CREATE TABLESPACE {source.role} LOCATION '';
        ALTER TABLE a.record SET TABLESPACE {source.role}""")
    await succeeds("backup", source.urls[0], tmp_path)
    await source.sql(f"DROP SCHEMA a CASCADE; DROP TABLESPACE {source.role}")
    staging = await Site.create(postgres, ("a",))
    assert "default_tablespace" in await staging.restore(tmp_path)
    await succeeds("verify", staging.urls[0])


async def test_another_schema_name_and_a_plain_dump_are_refused(postgres, tmp_path):
    source = await site_with_backup(postgres, tmp_path, ("a",))
    assert "no journal" in await fails("backup", source.url("postgres", "c"), tmp_path / "other")
    renamed = await fails("restore", source.url("postgres", "c"), tmp_path)
    assert "schema=a" in renamed
    taken = await source.restore(tmp_path, fails)
    assert "holds a journal" in taken
    unreachable = await fails("restore", source.url("no_such_role"), tmp_path)
    assert "partition 0" not in (renamed + taken + unreachable).lower()
    assert "psql" in await source.restore(tmp_path / "partition-0.sql", fails)
