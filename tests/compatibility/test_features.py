"""Release 0.1.1 can use a journal with newer revisions, until the journal is marked as using a feature."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from actorkit.journal.sqlite import SqliteJournal, migrations
from actorkit.journal.tools.copying import copy_journal
from tests.compatibility.history import unpack_release
from tests.compatibility.old_programs import OLD_NODE, old, opened

pytestmark = pytest.mark.thorough

OLD_LATE_JOINER = """
import asyncio, sys, msgspec
from actorkit.cluster.member import Member
from actorkit.ids import NodeId
from actorkit.journal.urls import journal_from_url

async def main():
    store = journal_from_url(sys.argv[1])
    await store.open(None)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await store.announce("late#1", msgspec.msgpack.encode((Member(NodeId("late", "1"), ""), {})), joins=True)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpack_release("0.1.1", tmp_path_factory.mktemp("0.1.1"))


@pytest.mark.slow
@pytest.mark.old_release
@pytest.mark.short_lease
async def test_a_feature_waits_for_old_nodes_to_stop_and_then_locks_them_out(released, url):
    async with old(released, OLD_NODE, url) as node, opened(url) as store:
        assert node.ready, node.said
        with pytest.raises(ConfigurationError, match="release_0_10"):
            await store.use_feature("release_0_10")
        assert await store.features() == set()
    async with old(released, OLD_LATE_JOINER, url) as late, opened(url) as store:
        assert late.ready, late.said
        # The killed node may still be listed as a member.
        await store.use_feature("archive")
        late.stdin.close()
        assert b"upgrade this node" in await late.stdout.read()
        assert await late.wait() == 1
    async with old(released, OLD_NODE, url) as node:
        assert not node.ready
        assert b"ConfigurationError" in node.said
    async with ActorSystem(journal=url) as system:
        await system.store.use_feature("deletion")
        await system.store.upgrade()
        assert await system.store.features() >= {"archive", "deletion"}


async def test_a_running_node_of_this_release_does_not_prevent_a_feature(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(journal=url) as system, opened(url) as other:
        await asyncio.gather(other.use_feature("retention"), other.use_feature("retention"))
        assert "retention" in await system.store.features()


async def test_a_copy_keeps_the_features_but_has_no_archive(tmp_path):
    async with opened(f"sqlite:///{tmp_path}/journal.db") as source:
        await source.use_feature("deletion")
        await source.use_feature("archive")
        target = SqliteJournal(tmp_path / "copy.db")
        await copy_journal(source, target, in_use=False, progress=lambda *_: None)
        assert await target.features() == {"deletion"}
        await target.close()


async def test_an_unknown_feature_is_refused(tmp_path):
    async with opened(f"sqlite:///{tmp_path}/journal.db"):
        pass
    with closing(sqlite3.connect(tmp_path / "journal.db", isolation_level=None)) as db:
        db.execute("INSERT INTO meta VALUES ('feature:teleporting', 1)")
    with pytest.raises(ConfigurationError, match="teleporting"):
        await SqliteJournal(tmp_path / "journal.db").open(None)


async def test_a_sqlite_revision_runs_once_and_keeps_the_schema_number(tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with opened(url):
        revisions = (*migrations.REVISIONS, ("CREATE TABLE later(a)", "INSERT INTO later VALUES (1)"))
        monkeypatch.setattr("actorkit.journal.sqlite.migrations.REVISIONS", revisions)
        monkeypatch.setattr("actorkit.journal.sqlite.setup.REVISIONS", revisions)
        async with opened(url), opened(url):
            pass
    with closing(sqlite3.connect(tmp_path / "journal.db")) as db:
        assert db.execute("SELECT a, value FROM later, meta WHERE name = 'schema'").fetchall() == [(1, 5)]
