"""Creating a partitioned journal, and refusing what is not its partition."""

import json

import pytest

from actorkit.errors import NamespaceMismatch
from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.postgres.partitions import creating
from tests.compatibility.history import unpack_release
from tests.compatibility.old_programs import OLD_NODE, old
from tests.partitions.life_cycle import (
    created,
    dump,
    fails,
    in_new_database,
    load,
    others,
    schema,
    succeeds,
)
from tests.replication.pair import sql
from tests.support.partitions import create_journal, schema_urls

pytestmark = pytest.mark.slow


async def exists(server, url):
    return await sql(server, f"SELECT to_regnamespace('{schema(url)}') IS NOT NULL")


async def test_an_interrupted_creation_cannot_be_opened_and_is_resumed(postgres, monkeypatch):
    urls, create = schema_urls(postgres, 3), creating._create
    secret = [f"{url}&password=hunter2&sslpassword=hunter3" for url in urls]
    line = "create", secret[0], *others(secret), "--shards=8", "--no-standby"

    async def interrupted(layout, number, *rest):
        await create(layout, number, *rest)
        if number == 2:
            raise ConnectionError

    with monkeypatch.context() as patch:
        patch.setattr(creating, "_create", interrupted)
        assert "Partition 2" in await fails(*line)
    assert "journal create" in await fails("init", urls[0])
    for _ in range(2):
        assert "8 shards in 3 partitions" in await succeeds(*line)
    assert "same arguments" in await fails("create", urls[0], *others(urls[:2]), "--no-standby")
    listed = await succeeds("partitions", secret[0], "--json")
    assert [each["shards"] for each in json.loads(listed)] == [3, 3, 2]
    assert "hunter" not in listed + await dump(postgres, urls[0])
    assert "ready" in await succeeds("partitions", urls[0])
    with pytest.raises(NamespaceMismatch):
        await PostgresJournal(urls[0]).open(16)


async def test_a_mistake_creates_nothing(postgres, tmp_path):
    home, other, used = schema_urls(postgres, 3)
    await succeeds("init", used)
    line = "create", home, "--partition", other
    assert "--no-standby" in await fails(*line)
    alias = other.replace("&user", "&port=5432&user")
    for more, expected in [
        (f"--partition={alias}", "Partition 1 and partition 2"),
        (f"--partition={home}", "Partition 0 and partition 2"),
        (f"--partition={used}", "journal copy"),
        (f"--partition=postgresql:///none?host={tmp_path}", "Partition 2"),
        ("--partition=sqlite:///a.db", "PostgreSQL URL"),
        ("--shards=1", "--shards"),
    ]:
        assert expected in await fails(*line, "--no-standby", more)
    assert "journal copy" in await fails("create", used, "--partition", other, "--no-standby")
    assert "one database" in await fails("partitions", used)
    assert not await exists(postgres, home)
    assert not await exists(postgres, other)


@pytest.mark.heavy
async def test_only_the_right_partition_is_used(postgres):
    urls, foreign = created(postgres, postgres, postgres), created(postgres, postgres)
    (plain,) = schema_urls(postgres, 1)
    await succeeds("init", plain)
    for name in ("init", "upgrade"):
        assert "URL of its home" in await fails(name, urls[1])
    await sql(postgres, f"DROP SCHEMA {schema(urls[1])} CASCADE")
    assert "partition 1, but holds no journal" in await fails("init", urls[0])
    assert "partition 1, but holds no journal" in await fails("create", urls[0], *others(urls), "--no-standby")
    assert not await exists(postgres, urls[1])
    for wrong, expected in [
        (urls[2], "partition 2"),
        (foreign[1], "a partition of another"),
        (plain, "another journal"),
    ]:
        await sql(postgres, f"UPDATE {schema(urls[0])}.partition SET url = '{wrong}' WHERE number = 1")
        for name in ("check", "partitions"):
            assert f"partition 1, but holds {expected}" in await fails(name, urls[0])


async def test_a_clone_of_home_does_not_reach_the_originals_partitions(postgres):
    urls = created(postgres, postgres)
    clone, _ = in_new_database(postgres, urls)
    await load(postgres, clone, await dump(postgres, urls[0]))
    for line in (["init"], ["accept-loss", 0, "--yes"], ["move-partition", 0, "--to", clone, "--old-is-gone"]):
        assert "copy of partition 0" in await fails(line[0], clone, *line[1:])
    await succeeds("check", urls[0])


@pytest.mark.old_release
@pytest.mark.parametrize("release", [pytest.param("0.1.1", marks=pytest.mark.long), "0.2.0"])
async def test_an_earlier_release_opens_no_partition(postgres, tmp_path, release):
    released, urls = unpack_release(release, tmp_path), schema_urls(postgres, 2)
    create_journal(urls, shards=8)
    for url in urls:
        async with old(released, OLD_NODE, url) as node:
            assert not node.ready
            assert b"ConfigurationError" in node.said
            assert (b"partitions" if release == "0.2.0" else b"version") in node.said
