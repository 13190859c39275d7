"""The archive, retention and the commands that read a whole journal, on partitions."""

import asyncio
import json
import shutil
from datetime import UTC, datetime, timedelta

import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.archive import archive_journal
from actorkit.journal.archive.archiver import move_archive
from actorkit.journal.partitioned.groups import partial_reads
from actorkit.journal.tools.copying import copy_journal
from actorkit.journal.urls import journal_from_url
from tests.replication.kit import cli
from tests.replication.pair import sql
from tests.sharding.retention.kit import MovableClock, Notebook, faults_of
from tests.sharding.retention.shop import chore, opened
from tests.support.partitions import create_journal, journal_in_schemas, schema_urls

pytestmark = pytest.mark.slow
IDS = [str(n) for n in range(24)]


@pytest.fixture
async def url(postgres):
    url = journal_in_schemas(postgres, 3, shards=6)
    async with ActorSystem(url, entities=[Notebook]) as system:
        await asyncio.gather(*(system.get(chore, id)(id) for id in IDS))
        await asyncio.gather(*(system.get(Notebook, id).note("more", 2) for id in IDS))
    return url


def archive(store, **options):
    now = datetime.now(UTC) + timedelta(days=9)
    return archive_journal(store, older_than=timedelta(days=2), now=now, keep_replaced=timedelta(0), **options)


async def check(url):
    async with ActorSystem(url, entities=[Notebook]) as system:
        await system.store.delete_snapshots("")
        assert [await system.get(Notebook, id).read() for id in IDS] == [[id, "more", "more"] for id in IDS]
        assert await faults_of(system.store) == []


async def unavailable(*_, **__):
    raise JournalUnavailable("down")


@pytest.mark.heavy
async def test_all_partitions_are_archived_cleaned_packed_measured_and_copied(url, postgres, tmp_path, monkeypatch):
    async def copy(store, *, in_use):
        monkeypatch.setattr(
            "actorkit.journal.tools.copying._live_members", lambda _: asyncio.sleep(0, ["a node"] * in_use)
        )
        await copy_journal(store, target := journal_from_url(copy_url), in_use=in_use, progress=lambda *_: None)
        await target.close()

    monkeypatch.setattr("actorkit.journal.engine.packed_gaps._ROWS_MIN", 1)
    clock, copy_url = MovableClock(), journal_in_schemas(postgres, 2, shards=6)
    async with opened(url) as store:
        await copy(store, in_use=True)
        heads = [each.head for each in await store.status()]
        assert (await archive(store, to=tmp_path / "archive")).records == sum(heads)
        for shard, head in enumerate(heads):
            assert len(await store.archive.index.read_log(shard, after=0, limit=999)) < head
        clock.skip(days=2)
        async with ActorSystem(url, entities=[Notebook], clock=clock) as system:
            await system.served()
            await system.retention.sweep()
        assert await store.count_runs() == {}
        cleanup = (await archive(store)).cleanup
        assert (cleanup.problems, cleanup.replaced_segments, cleanup.deleted_files) == ([], 6, 6)
        for partition in store.router.partitions.all:
            assert await partition.store.gap_tables.pages([(0, 1 << 62)], limit=1)
        await copy(store, in_use=False)
    assert len(list((tmp_path / "archive/notes/journals").iterdir())) == 1
    for command in ("compact", "pack-gaps", "verify", "check"):
        assert (await cli("journal", command, url)).exit_code == 0
    usage = json.loads((await cli("journal", "stats", url, "--json")).stdout)
    assert usage["types"]["retention.notebook"]["events"] == usage["archive"]["records"] == 3 * len(IDS)
    await check(url)
    shutil.rmtree(tmp_path / "archive")
    assert (await cli("journal", "verify", url)).exit_code == 1
    await check(copy_url)


@pytest.mark.heavy
async def test_compact_shrinks_the_notes_of_each_partition_but_no_table_of_the_application(postgres):
    partitions = schema_urls(postgres, 2)
    (single,) = schema_urls(postgres, 1)
    home = create_journal(partitions, shards=2)
    async with ActorSystem(single, entities=[Notebook]):
        pass
    tables = [f"{url.rpartition('schema=')[2]}.note" for url in (*partitions, single)]
    await sql(postgres, f"CREATE TABLE {tables[-1]} (LIKE {tables[0]} INCLUDING ALL)")
    for table in tables:
        await sql(postgres, f"INSERT INTO {table} VALUES (-1, 0, '', '', 0, 0, 0)", f"DELETE FROM {table}")
    for url in (home, single):
        assert (await cli("journal", "compact", url)).exit_code == 0
    assert [await sql(postgres, f"SELECT pg_relation_size('{table}')") for table in tables] == [0, 0, 8192]


@pytest.mark.heavy
async def test_a_silent_partition_loses_no_segment_to_a_cleanup_or_an_interrupted_move(url, tmp_path, monkeypatch):
    old, new = tmp_path / "old", tmp_path / "new"
    async with opened(url) as store:
        await archive(store, to=old)
        files, index = sorted(old.rglob("*")), store.router.partitions.all[1].store.archive.index
        with monkeypatch.context() as patch, partial_reads():
            patch.setattr(index, "segments", unavailable)
            assert "Partition 1" in (await archive(store, delete_unlisted=True)).cleanup.problems[0]
            patch.setattr(index, "boundaries", unavailable)
            for work in (archive(store, delete_unlisted=True), move_archive(store, new)):
                with pytest.raises(JournalUnavailable, match="Partition 1"):
                    await work
        assert sorted(old.rglob("*")) == files

        shutil.copytree(old, new)
        with pytest.raises(ConfigurationError, match="move-archive"):
            await archive(store, to=new)
        with monkeypatch.context() as patch:
            patch.setattr(index, "set_location", unavailable)
            with pytest.raises(JournalUnavailable, match="Partition 1"):
                await move_archive(store, new)
        with pytest.raises(JournalUnavailable, match="move-archive"):
            await archive(store)
        await move_archive(store, new)
    shutil.rmtree(old)
    await check(url)
