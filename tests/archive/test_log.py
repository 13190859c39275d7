"""The three ways to read a stream whose first events are archived."""

import shutil

import pytest

from actorkit import ActorSystem
from actorkit.errors import JournalCorrupt
from actorkit.journal.archive.log import NeedsArchive, without_archive
from actorkit.journal.parts import parts_of
from actorkit.journal.sqlite import SqliteJournal
from actorkit.testing.contract.kit import some_append
from actorkit.testing.faulty_journal import FaultyJournal
from tests.archive.kit import JAR, ArchiveJar, archive, archive_until, fill_last_year


async def sequences(reader, after):
    """The sequences that both reads of the stream return."""
    records = await reader.read_stream("pool/a", after=after, limit=9)
    page = await reader.read_events("pool/a", after=after, limit=9)
    assert list(page.sequences) == [record.sequence for record in records]
    return list(page.sequences)


class Proxy:
    def __init__(self, store):
        self.store = store

    def __getattr__(self, name):
        return getattr(self.store, name)


@pytest.mark.parametrize("wrap", [lambda store: store, Proxy, FaultyJournal], ids=["plain", "proxy", "faulty"])
async def test_only_the_reads_of_the_store_itself_load_segments(store, cold, wrap):
    await store.append([some_append(n) for n in range(5)])
    assert await sequences(without_archive(store), 0) == [1, 2, 3, 4, 5]
    await archive_until(store, cold, 1_000)
    assert await sequences(store, 0) == [1, 2, 3, 4, 5]
    shutil.rmtree(cold)
    store.archive.loader.close()
    store = wrap(store)

    assert await sequences(parts_of(store).recent, 0) == [5]
    assert await sequences(without_archive(store), 4) == [5]
    for read in ("read_stream", "read_events"):
        with pytest.raises(NeedsArchive):
            await getattr(without_archive(store), read)("pool/a", after=3, limit=9)
        with pytest.raises(JournalCorrupt):
            await getattr(store, read)("pool/a", after=3, limit=9)


async def test_a_subclass_that_overrides_read_events_sees_every_event_of_a_recovery(tmp_path, cold):
    seen = set()

    class Watching(SqliteJournal):
        async def read_events(self, stream, *, after, limit):
            page = await super().read_events(stream, after=after, limit=limit)
            seen.update((stream, sequence) for sequence in page.sequences)
            return page

    file = tmp_path / "journal.db"
    await fill_last_year(f"sqlite:///{file}", jars=("a",))
    await archive(f"sqlite:///{file}", cold)
    async with ActorSystem(Watching(file), entities=[ArchiveJar]) as system:
        assert await system.get(ArchiveJar, "a").coins() == 55
    assert seen == {(f"{JAR}/a", sequence) for sequence in range(1, 11)}
