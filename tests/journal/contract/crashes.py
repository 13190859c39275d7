"""The contract for durable stores: tests of the data that survives a crash.

Subclass ``JournalCrashSpec`` beside ``JournalSpec``. Its fixture ``crash`` returns an unopened store with the data that
a crash at this very moment would leave::

    class TestMyCrashes(JournalCrashSpec):
        @pytest.fixture
        def make(self, tmp_path: Path) -> MakeStore:
            return lambda: MyJournal(tmp_path / "journal")

        @pytest.fixture
        def crash(self, tmp_path: Path) -> CrashStore:
            async def crash(store: Store) -> Store:
                copy_what_is_on_disk(tmp_path / "journal", tmp_path / "left")
                return MyJournal(tmp_path / "left")

            return crash

A crash may lose or keep a batch that was not acknowledged. It must never keep a part of one append, nor a part of a
batch unless the store has partitions. A store that cannot tell a crash from a loss of commits raises all
epochs before its next write.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeAlias

import msgspec
import pytest

from actorkit.errors import JournalError
from actorkit.journal.protocols import Append, Fenced, Recorded, Store, StoredSnapshot
from actorkit.journal.records import Acquired, Appended, Held, Presence, Promise, Reminder, RunNote, Sending, Settlement
from tests.journal.contract.kit import OWNER, SHARDS, StoreSpec, outcome_of, some_append
from tests.journal.contract.promises import fulfilling, pending, promises_of, promising

CrashStore: TypeAlias = Callable[[Store], Awaitable[Store]]
"""Crashes the given store, so that it loses whatever a real crash could lose."""

BATCHES = 12
SUCCESSOR = "node-1#b"


def message(number: int) -> Settlement:
    """Return the settlement of the message that the first stream sends to the last one in a batch."""
    return Settlement("pool/0", 2 * (number + 1) << 12)


def batch(number: int) -> list[Append]:
    """Build a batch for three shards: two events and a message, an outcome, and an event that acknowledges a message.

    The batch also sets a reminder and a run's row, which the next batch replaces.
    """
    first = some_append(2 * number, b"1", b"2", stream="pool/0", shard=0, key=f"k{number}", outcome=b"done")
    last = some_append(number, b"x" * 10_000, stream="pool/2", shard=2)
    return [
        msgspec.structs.replace(
            first,
            sends=(Sending("pool/2", b"x" * 1000),),
            reminders=(Reminder("r", number + 1),),
            run=RunNote("running", active=True, tries=number + 1),
        ),
        outcome_of(0, b"no", key=f"k{number}", stream="pool/1", shard=1, time_us=100 + number),
        msgspec.structs.replace(last, settles=message(number - 1)) if number else last,
    ]


async def outbox_and_runs_match(store: Store, batches: int) -> bool:
    """Return whether the messages, reminders and runs are the ones that this number of batches leaves."""
    there = await store.unacknowledged([message(number) for number in range(BATCHES)])
    page = await store.read_due([0], until_us=1000, limit=10, skip=())
    reminders = [item.at_us for item in page.items if not item.lane]
    runs = [run.tries for run in await store.read_runs("pool", "running", limit=10)]
    return there == [number == batches - 1 for number in range(BATCHES)] and reminders == runs == [batches][:batches]


async def logs_of(store: Store) -> list[list[Recorded]]:
    return [await store.read_log(shard, after=0, limit=10_000) for shard in range(SHARDS)]


@pytest.mark.asyncio
class JournalCrashSpec(StoreSpec):
    """The crash tests for a durable ``Store``. Subclass this, and define the fixtures ``make`` and ``crash``."""

    @pytest.fixture
    def crash(self) -> CrashStore:
        raise NotImplementedError("Define a fixture crash() that returns a CrashStore.")

    async def test_what_was_acknowledged_is_there(self, store: Store, crash: CrashStore) -> None:
        for number in range(BATCHES):
            assert all(isinstance(result, Appended) for result in await store.append(batch(number)))
        await store.register_release("digest")
        await store.save_snapshot(StoredSnapshot("pool/0", 2, 100, b"state"), keep=2)
        before = await logs_of(store)
        left = await crash(store)
        await left.open(None)
        assert left.shards == SHARDS
        assert await logs_of(left) == before
        assert await outbox_and_runs_match(left, BATCHES)
        assert (await left.read_schemas()).releases == {"digest": 1}
        assert [snapshot.payload for snapshot in await left.load_snapshots("pool/0")] == [b"state"]
        found = await left.find_key("pool/0", "k3", since_us=0)
        assert found is not None
        assert found.outcome == b"done"
        await left.close()

    async def test_members_leases_and_epochs_survive(self, store: Store, crash: CrashStore) -> None:
        await store.acquire([2], owner=OWNER)
        (before,) = await store.heartbeat(OWNER, b"record")
        left = await crash(store)
        await left.open(None)
        successor = Presence(SUCCESSOR, before.number + 1, 1, b"")
        assert await left.heartbeat(SUCCESSOR, b"", joins=True) == [before, successor]
        one, two = [each.epoch for each in await left.status([1, 2])]
        assert (one, two) == (1, 2) or min(one, two) > 2, "the epochs must all stay or all rise"
        assert await left.acquire([1, 2], owner=SUCCESSOR) == [Held(1, one, OWNER), Held(2, two, OWNER)]
        await left.heartbeat(SUCCESSOR, b"", gone=[(OWNER, before.beats)])
        assert await left.acquire([1, 2], owner=SUCCESSOR) == [Acquired(1, one + 1, 0), Acquired(2, two + 1, 0)]
        late = [some_append(0, stream="pool/2", shard=2, epoch=epoch) for epoch in (2, two + 1)]
        assert await left.append(late) == [Fenced(two + 1), Appended(1)]
        await left.close()

    @pytest.mark.parametrize("after_s", [0.0, 0.000_3, 0.001, 0.003, 0.006, 0.01, 0.02, 0.05])
    async def test_in_the_middle_of_appends_nothing_is_torn(
        self, store: Store, crash: CrashStore, after_s: float
    ) -> None:
        acknowledged: list[int] = []

        async def write() -> None:
            for number in range(BATCHES):
                await store.append(batch(number))
                acknowledged.append(number)

        writing = asyncio.create_task(write())
        await asyncio.wait([writing], timeout=after_s)
        told = len(acknowledged)
        # The writer dies too, but a request that it has already sent may still be stored.
        writing.cancel()
        left = await crash(store)
        await left.open(None)
        kept = self._check(await logs_of(left), atomic=left.router is None)
        assert kept >= told, f"{told} batches were acknowledged, {kept} are left"
        if left.router is None:
            assert await outbox_and_runs_match(left, kept), "messages, reminders or runs are not those of the logs"
        with suppress(asyncio.CancelledError, JournalError):
            await writing
        await self._successor_continues(left, kept)
        await left.close()

    @pytest.mark.parametrize("answers", [1, 2, 5])
    async def test_a_committed_promise_is_either_pending_or_fulfilled(
        self, store: Store, crash: CrashStore, answers: int
    ) -> None:
        """The crash comes after this many answers, while the next append is on its way."""
        await promises_of(store)
        appends: list[Append] = []
        for number in range(answers):
            appends.append(promising(some_append(number), Promise(1, 1, "pool/b", b"%d" % number * 10_000)))
            appends.append(fulfilling(some_append(number, stream="pool/b", shard=1)))
        for append in appends[:answers]:
            await store.append([append])
        writing = asyncio.ensure_future(store.append([appends[answers]]))
        await asyncio.wait([writing], timeout=0.001 * answers)
        left = await crash(store)
        await left.open(None)
        committed, fulfilled, *_ = map(len, await logs_of(left))
        assert committed + fulfilled in (answers, answers + 1)
        assert await pending(left) == [("pool/b", b"%d" % number * 10_000) for number in range(fulfilled, committed)]
        with suppress(JournalError):
            await writing
        await left.close()

    @staticmethod
    def _check(logs: Sequence[Sequence[Recorded]], *, atomic: bool) -> int:
        """Check that the logs hold the first batches and nothing else, and return the number of those batches."""
        for log in logs:
            assert [record.position for record in log] == list(range(1, len(log) + 1))
        assert [record.sequence for record in logs[0]] == list(range(1, len(logs[0]) + 1))
        assert [record.sequence for record in logs[2]] == list(range(1, len(logs[2]) + 1))
        assert len(logs[0]) % 2 == 0, "one of two events of an append is left"
        counts = {len(logs[0]) // 2, len(logs[1]), len(logs[2])}
        assert not atomic or len(counts) == 1, f"a part of a batch is left: {counts}"
        return min(counts)

    @staticmethod
    async def _successor_continues(left: Store, kept: int) -> None:
        """Check that a successor can take over, and append where the crash left off."""
        await left.leave(OWNER)
        await left.heartbeat(SUCCESSOR, b"", joins=True)
        epoch = (await left.status([2]))[0].epoch + 1
        assert epoch >= 2
        assert await left.acquire([2], owner=SUCCESSOR) == [Acquired(2, epoch, kept)]
        assert await left.append([some_append(kept, stream="pool/2", shard=2, epoch=epoch)]) == [Appended(kept + 1)]
