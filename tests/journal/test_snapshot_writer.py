"""The snapshot writer: what fails is dropped, and what must end the process is not kept to itself."""

import asyncio
from types import SimpleNamespace

from actorkit.errors import JournalFailed, JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import StoredSnapshot
from actorkit.persistence.recovering.snapshot_writer import SnapshotWriter
from actorkit.persistence.settings import PersistenceSettings
from tests.support.tuning import tuned


class FailingStore(MemoryJournal):
    """Raises instead of saving, as often as it was told to."""

    def __init__(self, *errors: Exception) -> None:
        super().__init__()
        self.errors = list(errors)
        self.asked: list[str] = []

    async def save_snapshots(self, snapshots, *, keep):
        self.asked += [each.stream for each in snapshots]
        if self.errors:
            raise self.errors.pop(0)
        await super().save_snapshots(snapshots, keep=keep)


async def saved(store: FailingStore, monkeypatch) -> tuple[SnapshotWriter, list[JournalFailed]]:
    """Three snapshots, each in a group of its own, and what reached ``fatal``."""
    monkeypatch.setattr("actorkit.persistence.recovering.snapshot_writer.GROUP_MAX", 1)
    monkeypatch.setattr("actorkit.persistence.recovering.snapshot_writer._GATHER_S", 0)
    await store.open(4)
    fatal: list[JournalFailed] = []
    writer = SnapshotWriter(store, tuned(PersistenceSettings, snapshots_keep=1), fatal=fatal.append)
    for name in "abc":
        writer.save(StoredSnapshot(f"pool/{name}", 1, 1, b""), SimpleNamespace(number=0, epoch=1))
    while not writer.is_idle:
        await asyncio.sleep(0)
    return writer, fatal


async def test_a_snapshot_that_cannot_be_saved_is_dropped(monkeypatch) -> None:
    writer, fatal = await saved(FailingStore(JournalUnavailable("locked")), monkeypatch)
    assert (writer.saved, writer.failed, fatal) == (2, 1, [])


async def test_a_failed_sync_of_a_snapshot_is_fatal(monkeypatch) -> None:
    failure = JournalFailed("fsync: input/output error")
    store = FailingStore(failure)
    writer, fatal = await saved(store, monkeypatch)
    assert fatal == [failure]
    assert store.asked == ["pool/a"]
    assert (writer.saved, writer.failed) == (0, 1)
