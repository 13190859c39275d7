"""The contract of a journal, as tests: for authors of backends.

Subclass ``JournalSpec``, say how to make a store, and let pytest (with pytest-asyncio) collect it::

    class TestMyJournal(JournalSpec):
        @pytest.fixture
        def make(self, tmp_path: Path) -> MakeStore:
            return lambda: MyJournal(tmp_path / "journal")

``make`` is called once for each test, and again for the same place where a test reopens the store.
"""

import msgspec
import pytest

from actorkit.errors import JournalUnavailable, NamespaceMismatch
from actorkit.journal.archive.segments import fingerprint
from actorkit.journal.engine.checks import INT64_MAX, TAIL_MAX_BYTES
from actorkit.journal.protocols import Append, Fenced, NewEvent, Recorded, Refused, Store, StoredSnapshot
from actorkit.journal.records import (
    OUTCOME_MAX_BYTES,
    UNDECIDED,
    Acquired,
    Appended,
    Conflict,
    EventForm,
    EventPage,
    KeyCursor,
    StoredForms,
)
from tests.journal.contract.kit import (
    OWNER,
    SHARDS,
    MakeStore,
    outcome_of,
    some_append,
)
from tests.journal.contract.members import MemberSpec
from tests.journal.contract.outbox import DueSpec
from tests.journal.contract.parts import PartsSpec
from tests.journal.contract.promises import PromiseSpec
from tests.journal.contract.run_attributes import RunAttributeSpec
from tests.journal.contract.runs import RunSpec
from tests.journal.contract.shared import SharedSpec

PAYLOADS = (
    *(bytes([byte]) for byte in range(256)),
    b"",
    b"\x00" * 9,
    b"",
    bytes(range(256)) * 40,
    b"\xc3\x28",
    b"\x00a",
)
"""Awkward payloads: every single byte, empty ones, and bytes that are not UTF-8."""


@pytest.mark.asyncio
class JournalSpec(PartsSpec, MemberSpec, DueSpec, RunSpec, RunAttributeSpec, PromiseSpec, SharedSpec):
    """The tests that every ``Store`` must pass. Subclass it and define the fixture ``make``."""

    # ------------------------------------------------------------------------------------------------------- opening

    async def test_a_new_store_has_its_shards_and_no_owner(self, make: MakeStore) -> None:
        store = make()
        await store.open(SHARDS)
        assert store.shards == SHARDS
        assert store.generation >= 1
        assert len(store.secret) == (32 if store.capabilities.multi_process else 0)
        assert [(s.shard, s.owner, s.epoch, s.head) for s in await store.status()] == [
            (n, "", 0, 0) for n in range(SHARDS)
        ]
        await store.close()

    async def test_nothing_is_stored_in_a_shard_that_was_never_acquired(self, make: MakeStore) -> None:
        store = make()
        await store.open(SHARDS)
        assert await store.append([some_append(0, epoch=0), some_append(0, epoch=1)]) == [Fenced(0), Fenced(0)]
        await store.close()

    async def test_before_opening_and_after_closing_it_is_unavailable(self, make: MakeStore) -> None:
        store = make()
        with pytest.raises(JournalUnavailable):
            await store.append([some_append(0)])
        await store.open(SHARDS)
        await store.close()
        with pytest.raises(JournalUnavailable):
            await store.read_stream("pool/a", after=0, limit=1)

    async def test_what_is_stored_is_there_after_reopening(self, make: MakeStore, store: Store) -> None:
        if not store.capabilities.durable:
            pytest.skip("not durable")
        form = EventForm("pool", "Added", 1, "x", 1)
        first = some_append(0, b"1", b"2", key="k", outcome=b"o", forms=(form,))
        await store.append([first, outcome_of(2, b"no", key="l")])
        await store.register_release("digest")
        await store.save_snapshot(StoredSnapshot("pool/a", 2, 100, b"state"), keep=2)
        before, secret = await store.read_log(0, after=0, limit=10), store.secret
        members = [each.member for each in await store.heartbeat("nobody", b"")]
        await store.close()
        again = make()
        await again.open(None)
        assert again.shards == SHARDS
        assert await again.read_log(0, after=0, limit=10) == before
        assert await again.read_schemas() == StoredForms([form], {"digest": 1})
        assert again.secret == secret
        assert [each.member for each in await again.heartbeat("nobody", b"")] == members == [OWNER]
        assert [s.payload for s in await again.load_snapshots("pool/a")] == [b"state"]
        assert await again.append([some_append(2), some_append(0)]) == [Appended(4), Conflict(3)]
        await again.close()

    async def test_another_number_of_shards_is_a_mismatch(self, make: MakeStore, store: Store) -> None:
        await store.close()
        again = make() if store.capabilities.durable else store
        with pytest.raises(NamespaceMismatch):
            await again.open(SHARDS * 2)

    # ----------------------------------------------------------------------------------------------------- appending

    async def test_appending_gives_positions_without_holes(self, store: Store) -> None:
        assert await store.append([some_append(0, b"1", b"2"), some_append(2)]) == [Appended(2), Appended(3)]
        assert await store.append([some_append(0, stream="pool/b"), some_append(3)]) == [Appended(4), Appended(5)]
        log = await store.read_log(0, after=0, limit=10)
        assert [(r.position, r.stream, r.sequence) for r in log] == [
            (1, "pool/a", 1),
            (2, "pool/a", 2),
            (3, "pool/a", 3),
            (4, "pool/b", 1),
            (5, "pool/a", 4),
        ]

    async def test_a_record_is_read_as_it_was_written(self, store: Store) -> None:
        append = Append(
            shard=3,
            epoch=1,
            stream="pool/ä/ö\u20ac\U0001f600",
            expected=0,
            events=(NewEvent("Added", 3, b"\x00\xff"), NewEvent("Gone", 4, b"")),
            time_us=1_700_000_000_000_000,
            metadata=b"\x00m",
            key="schlüssel",
            outcome=b"",
        )
        assert await store.append([append]) == [Appended(2)]
        last = Recorded(
            shard=3,
            position=2,
            stream=append.stream,
            sequence=2,
            type="Gone",
            version=4,
            payload=b"",
            time_us=append.time_us,
            epoch=1,
            metadata=b"\x00m",
            key="schlüssel",
            outcome=b"",
        )
        first = msgspec.structs.replace(
            last, position=1, sequence=1, type="Added", version=3, payload=b"\x00\xff", key=None, outcome=None
        )
        assert await store.read_stream(append.stream, after=0, limit=10) == [first, last]
        assert await store.read_log(3, after=0, limit=10) == [first, last]

    async def test_an_unexpected_sequence_conflicts_and_stores_nothing(self, store: Store) -> None:
        await store.append([some_append(0)])
        got = await store.append([some_append(0), some_append(2), some_append(1, stream="pool/new")])
        assert got == [Conflict(1), Conflict(1), Conflict(0)]
        assert len(await store.read_log(0, after=0, limit=10)) == 1
        assert await store.streams("pool", after="", limit=10) == ["pool/a"]

    async def test_appends_of_one_stream_build_on_each_other(self, store: Store) -> None:
        batch = [some_append(0), some_append(1, epoch=7), some_append(2), some_append(1), some_append(2)]
        assert await store.append(batch) == [Appended(1), Fenced(1), Conflict(1), Appended(2), Appended(3)]

    async def test_several_events_are_stored_entirely_or_not_at_all(self, store: Store) -> None:
        too_large = b"x" * (store.capabilities.payload_max_bytes + 1)
        got = await store.append([some_append(0, b"1", too_large, b"3"), some_append(0, b"4")])
        assert isinstance(got[0], Refused)
        assert got[1] == Appended(1)
        assert [r.payload for r in await store.read_log(0, after=0, limit=10)] == [b"4"]

    async def test_each_shard_is_for_itself(self, store: Store) -> None:
        await store.acquire([2], owner=OWNER)
        batch = [some_append(0, stream=f"pool/{n}", shard=n) for n in range(SHARDS)]
        assert await store.append(batch) == [Appended(1), Appended(1), Fenced(2), Appended(1)]
        assert await store.append([some_append(0, stream="pool/2", shard=2, epoch=2)]) == [Appended(1)]

    @pytest.mark.parametrize("what", ["payload", "metadata", "outcome", "nothing", "shard", "text", "number"])
    async def test_what_cannot_be_stored_is_refused_for_itself(self, store: Store, what: str) -> None:
        large = b"x" * (store.capabilities.payload_max_bytes + 1)
        bad = Append(
            shard=SHARDS if what == "shard" else 0,
            epoch=1,
            stream="pool/\ud800" if what == "text" else "pool/bad",
            expected=0,
            events=() if what == "nothing" else (NewEvent("Added", 1, large if what == "payload" else b"x"),),
            time_us=1 << 70 if what == "number" else 1,
            metadata=large if what == "metadata" else b"",
            key=None,
            outcome=large if what == "outcome" else None,
        )
        got = await store.append([some_append(0), bad, some_append(1)])
        assert isinstance(got[1], Refused)
        assert got[1].why
        assert [got[0], got[2]] == [Appended(1), Appended(2)]
        assert await store.streams("pool", after="", limit=10) == ["pool/a"]

    async def test_the_largest_payload_is_stored(self, store: Store) -> None:
        largest = b"x" * store.capabilities.payload_max_bytes
        assert await store.append([some_append(0, largest)]) == [Appended(1)]
        assert (await store.read_stream("pool/a", after=0, limit=1))[0].payload == largest

    async def test_an_empty_batch_is_nothing(self, store: Store) -> None:
        assert await store.append([]) == []

    async def test_a_large_batch_is_one_commit(self, store: Store) -> None:
        batch = [some_append(n // 50, stream=f"pool/{n % 50}", shard=n % 50 % SHARDS) for n in range(2000)]
        assert all(isinstance(result, Appended) for result in await store.append(batch))
        assert sum(status.head for status in await store.status()) == 2000
        assert len(await store.read_stream("pool/7", after=0, limit=100)) == 40

    # --------------------------------------------------------------------------------------------------------- fence

    async def test_a_newer_epoch_fences_the_older_one(self, store: Store) -> None:
        assert await store.append([some_append(0)]) == [Appended(1)]
        assert await store.acquire([0], owner=OWNER) == [Acquired(0, 2, 1)]
        assert await store.append([some_append(1)]) == [Fenced(2)]
        assert await store.append([some_append(1, epoch=3)]) == [Fenced(2)]
        assert await store.append([some_append(1, epoch=2)]) == [Appended(2)]
        assert [record.epoch for record in await store.read_stream("pool/a", after=0, limit=9)] == [1, 2]

    # ------------------------------------------------------------------------------------------------------- reading

    async def test_reading_in_pages(self, store: Store) -> None:
        await store.append([some_append(n, stream="pool/a") for n in range(7)])
        await store.append([outcome_of(7, b"no", key="k"), some_append(7)])
        pages = [await store.read_stream("pool/a", after=after, limit=3) for after in (0, 3, 6, 8)]
        assert [[r.sequence for r in page] for page in pages] == [[1, 2, 3], [4, 5, 6], [7, 8], []]
        pages = [await store.read_log(0, after=after, limit=4) for after in (0, 4, 8, 9)]
        assert [[r.position for r in page] for page in pages] == [[1, 2, 3, 4], [5, 6, 7, 8], [9], []]
        assert await store.read_stream("pool/none", after=0, limit=3) == []
        assert await store.read_log(1, after=0, limit=3) == []

    async def test_several_logs_are_read_at_once(self, store: Store) -> None:
        for shard in (0, 2, 3):
            await store.append([some_append(n, stream=f"pool/{shard}", shard=shard) for n in range(5)])
        records = await store.read_logs({3: (2, 4), 1: (0, 9), 0: (4, 99), 2: (-3, 2)})
        assert [(r.stream, r.position) for r in records] == [
            ("pool/0", 5),
            ("pool/2", 1),
            ("pool/2", 2),
            ("pool/3", 3),
            ("pool/3", 4),
        ]
        assert await store.read_logs({}) == await store.read_logs({0: (3, 3), 3: (4, 2)}) == []

    async def test_logs_that_are_read_at_once_have_all_that_each_has_alone(self, store: Store) -> None:
        stream, odd = 'pool/\0"ü', bytes(range(256))
        batch = [
            some_append(0, b"", odd, stream=stream, key="k\0\\", outcome=b""),
            some_append(2, odd * 40, b"\0", stream=stream),
            outcome_of(4, odd, key="refused", stream=stream, time_us=200),
            some_append(0, shard=1, outcome=odd * 40),
            some_append(1, shard=1),
        ]
        await store.append(batch)
        alone = [record for shard in (0, 1) for record in await store.read_log(shard, after=0, limit=9)]
        assert len(alone) == 7
        assert await store.read_logs({1: (0, 2), 0: (0, 5)}) == alone

    @pytest.mark.parametrize("after", [-1, -7])
    async def test_reading_after_less_than_nothing_is_from_the_beginning(self, store: Store, after: int) -> None:
        await store.append([some_append(n, stream="pool/a") for n in range(5)])
        await store.append([some_append(0, stream="pool/b", shard=1)])
        assert [r.sequence for r in await store.read_stream("pool/a", after=after, limit=3)] == [1, 2, 3]
        assert (await store.read_events("pool/a", after=after, limit=3)).sequences == [1, 2, 3]
        assert [r.position for r in await store.read_log(0, after=after, limit=3)] == [1, 2, 3]
        assert [r.stream for r in await store.read_log(1, after=after, limit=3)] == ["pool/b"]

    @pytest.mark.parametrize("limit", [0, -1])
    async def test_reading_at_most_nothing_gives_nothing(self, store: Store, limit: int) -> None:
        await store.append([some_append(n, stream="pool/a") for n in range(5)])
        for after in (-1, 0, 2):
            assert await store.read_stream("pool/a", after=after, limit=limit) == []
            assert not (await store.read_events("pool/a", after=after, limit=limit)).sequences
            assert await store.read_log(0, after=after, limit=limit) == []

    async def test_reading_for_a_replay_gives_the_same_events(self, store: Store) -> None:
        await store.append([some_append(0, *PAYLOADS), some_append(0, b"other", stream="pool/b")])
        names = ["", "a,b", 'a"b', "a\\", "a\nb", "\x00", "\u00e9\U0001f600", "[", "opened", "opened"]
        more = tuple(NewEvent(name, number % 3, name.encode()) for number, name in enumerate(names))
        append = msgspec.structs.replace(some_append(len(PAYLOADS)), events=more, time_us=7_777_777)
        assert isinstance((await store.append([append]))[0], Appended)
        await store.append([outcome_of(len(PAYLOADS) + len(more), b"no", key="k")])
        whole = await store.read_stream("pool/a", after=0, limit=10_000)
        for limit in (1, 2, 3, len(PAYLOADS), len(whole), 10_000):
            after = 0
            found: list[tuple[int, tuple[str, int], bytes]] = []
            for _ in range(len(whole) + 1):
                page = await store.read_events("pool/a", after=after, limit=limit)
                assert len(page.sequences) == len(page.kinds) == len(page.payloads) <= limit
                if not page.sequences:
                    break
                after = page.sequences[-1]
                assert page.time_us == whole[after - 1].time_us
                assert page.more or after == len(whole)
                found += zip(page.sequences, page.kinds, page.payloads, strict=True)
                if not page.more:
                    break
            assert found == [(e.sequence, (e.type, e.version), e.payload) for e in whole]
        for stream, after in (("pool/none", 0), ("pool/a", len(whole)), ("pool/a", len(whole) + 9)):
            assert await store.read_events(stream, after=after, limit=3) == EventPage.of(())

    async def test_streams_are_listed_by_type_and_in_pages(self, store: Store) -> None:
        names = ["pool/a", "pool/b", "pool/c/d", "pool/c", "pools/a", "poo/a", "pool0/a"]
        await store.append([some_append(0, stream=name) for name in names])
        await store.append([outcome_of(0, b"no", key="k", stream="pool/z")])
        assert await store.streams("pool", after="", limit=10) == ["pool/a", "pool/b", "pool/c", "pool/c/d", "pool/z"]
        assert await store.streams("pool", after="pool/b", limit=2) == ["pool/c", "pool/c/d"]
        assert await store.streams("none", after="", limit=2) == []

    # ---------------------------------------------------------------------------------------------------------- keys

    async def test_a_key_finds_the_last_record_of_its_command(self, store: Store) -> None:
        await store.append([some_append(0, b"1", b"2", key="k", outcome=b"yes"), some_append(2, b"3")])
        found = await store.find_key("pool/a", "k", since_us=0)
        assert found is not None
        assert (found.sequence, found.payload, found.outcome) == (2, b"2", b"yes")
        assert await store.find_key("pool/a", "other", since_us=0) is None
        assert await store.find_key("pool/b", "k", since_us=0) is None

    async def test_the_outcome_alone_takes_a_position_but_no_sequence(self, store: Store) -> None:
        got = await store.append([some_append(0), outcome_of(1, b"no", key="k"), some_append(1)])
        assert got == [Appended(1), Appended(2), Appended(3)]
        assert [r.sequence for r in await store.read_log(0, after=0, limit=9)] == [1, 0, 2]
        assert [r.position for r in await store.read_stream("pool/a", after=0, limit=9)] == [1, 3]
        found = await store.find_key("pool/a", "k", since_us=0)
        assert found is not None
        assert (found.sequence, found.type, found.version, found.payload, found.outcome) == (0, "", 0, b"", b"no")

    async def test_an_outcome_is_fenced_and_conflicts_like_any_append(self, store: Store) -> None:
        got = await store.append([outcome_of(1, b"no", key="k"), outcome_of(0, b"no", key="k", epoch=9)])
        assert got == [Conflict(0), Fenced(1)]
        assert await store.find_key("pool/a", "k", since_us=0) is None

    async def test_keys_by_time(self, store: Store) -> None:
        await store.append([some_append(n, key=f"k{n}" if n % 2 else None, time_us=n * 10) for n in range(8)])
        await store.append([outcome_of(8, b"no", key="k1", time_us=80)])
        recent = await store.recent_keys("pool/a", since_us=30, limit=10)
        assert [(r.key, r.time_us) for r in recent] == [("k1", 80), ("k7", 70), ("k5", 50), ("k3", 30)]
        assert recent[:2] == await store.recent_keys("pool/a", since_us=30, limit=2)
        for index, record in enumerate(recent):
            place = record.time_us, record.position
            assert await store.recent_keys("pool/a", since_us=30, limit=2, before=place) == recent[index + 1 :][:2]
            place = record.time_us, record.position + 1
            assert await store.recent_keys("pool/a", since_us=30, limit=1, before=place) == [record]
        assert await store.count_keys("pool/a", since_us=31) == 3
        assert await store.count_keys("pool/a", since_us=0) == 5
        assert await store.count_keys("pool/b", since_us=0) == 0
        assert await store.recent_keys("pool/b", since_us=0, limit=3) == []
        newest = await store.find_key("pool/a", "k1", since_us=0)
        assert newest is not None
        assert newest.time_us == 80
        assert await store.find_key("pool/a", "k7", since_us=71) is None
        assert await store.find_key("pool/a", "k7", since_us=70) is not None

    async def test_keys_by_time_where_an_event_is_older_than_the_outcome_before_it(self, store: Store) -> None:
        await store.append([some_append(0, key="k0", time_us=10), outcome_of(1, b"no", key="k1", time_us=30)])
        await store.append([some_append(1, key="k2", time_us=20)])
        recent = await store.recent_keys("pool/a", since_us=15, limit=10)
        assert [(r.key, r.time_us) for r in recent] == [("k1", 30), ("k2", 20)]
        assert await store.count_keys("pool/a", since_us=20) == 2
        assert await store.find_key("pool/a", "k1", since_us=30) is not None

    async def test_keys_of_the_same_time_come_newest_first(self, store: Store) -> None:
        await store.append([some_append(n, key=f"k{n}", time_us=5) for n in range(4)])
        assert [r.key for r in await store.recent_keys("pool/a", since_us=5, limit=3)] == ["k3", "k2", "k1"]

    async def test_many_keys_are_found_as_they_are_one_by_one(self, store: Store) -> None:
        large = bytes(OUTCOME_MAX_BYTES + 1)
        outcomes = {"old": b"\x00old", "twice": b"first", "a\0b": b"null", "a": b"\xff", "large": large}
        await store.append([outcome_of(0, outcome, key=key, time_us=10) for key, outcome in outcomes.items()])
        await store.append([some_append(0, key="twice", outcome=b"second", time_us=20)])
        expected: dict[tuple[str, str, int], bytes | None] = {
            **{("pool/a", f"new {n}", 0): None for n in range(600)},
            ("pool/a", "old", 10): b"\x00old",
            ("pool/a", "old", 11): None,
            ("pool/b", "old", 0): None,
            ("pool/a", "twice", 0): b"second",
            ("pool/a", "a\0b", 0): b"null",
            ("pool/a", "a", 0): b"\xff",
            ("pool/a", "large", 0): UNDECIDED,
        }
        for (stream, key, since_us), outcome in list(expected.items())[599:]:
            found = await store.find_key(stream, key, since_us=since_us)
            assert (found and found.outcome) == (large if outcome == UNDECIDED else outcome)
        assert await store.find_keys(list(expected)) == list(expected.values())
        not_text, stored = await store.find_keys([("pool/a", "\ud800", 0), ("pool/a", "a", 0)])
        assert not_text in (None, UNDECIDED)
        assert stored in (b"\xff", UNDECIDED)

    async def test_pages_of_fingerprints_have_the_keys_since_a_time(self, store: Store) -> None:
        times = {"old": 9, "a\0b": 10, 'é"': 10, **{f"tie {n}": 11 for n in range(7)}, "new": 12}
        await store.append([outcome_of(0, b"o", key=key, time_us=time_us) for key, time_us in times.items()])
        cursor: KeyCursor | None = KeyCursor("pool/a", 10, INT64_MAX, INT64_MAX)
        found: list[bytes] = []
        while cursor is not None:
            empty, page = await store.read_fingerprints([cursor._replace(stream="pool/b"), cursor], limit=3)
            assert empty == (b"", None)
            assert len(page.fingerprints) <= 3 * 4
            found += [page.fingerprints[n : n + 4] for n in range(0, len(page.fingerprints), 4)]
            cursor = page.next
        assert sorted(found) == sorted(fingerprint(key) for key in times if key != "old")

    async def test_one_page_has_all_keys_of_a_small_stream_but_no_expired_one(self, store: Store) -> None:
        await store.append([outcome_of(0, b"o", key=key, time_us=time_us) for time_us, key in enumerate("cab", 10)])
        cursors = [KeyCursor("pool/a", since_us, INT64_MAX, INT64_MAX) for since_us in (10, 11, 13)]
        for page, keys in zip(await store.read_fingerprints(cursors, limit=4), ("cab", "ab", ""), strict=True):
            found = [page.fingerprints[n : n + 4] for n in range(0, len(page.fingerprints), 4)]
            assert sorted(found) == sorted(map(fingerprint, keys))
            assert page.next is None

    async def test_events_are_skimmed_as_they_are_read(self, store: Store) -> None:
        appends = [msgspec.structs.replace(some_append(n, time_us=n), metadata=bytes([0, n])) for n in range(5)]
        await store.append([*appends, outcome_of(5, b"no", key="k")])
        events = await store.read_stream("pool/a", after=1, limit=3)
        assert [event.metadata for event in events] == [b"\0\1", b"\0\2", b"\0\3"]
        times_us, metadata = await store.skim_events("pool/a", first=2, last=4)
        assert sorted(times_us) == [1, 2, 3]
        assert sorted(metadata[n : n + 2] for n in range(0, len(metadata), 2)) == [e.metadata for e in events]
        assert await store.skim_events("pool/b", first=1, last=9) == ([], b"")

    # ----------------------------------------------------------------------------------------------------- snapshots

    async def test_snapshots_are_kept_by_number_and_found_by_sequence_and_time(self, store: Store) -> None:
        for n in range(1, 6):
            await store.save_snapshot(StoredSnapshot("pool/a", n * 10, n * 100, b"s%d" % n), keep=3)
        await store.save_snapshot(StoredSnapshot("pool/b", 1, 1, b"other"), keep=3)
        assert [s.sequence for s in await store.load_snapshots("pool/a")] == [50, 40, 30]
        assert [s.payload for s in await store.load_snapshots("pool/a", limit=1)] == [b"s5"]
        assert [s.sequence for s in await store.load_snapshots("pool/a", max_sequence=45)] == [40, 30]
        assert [s.sequence for s in await store.load_snapshots("pool/a", max_time_us=300)] == [30]
        await store.save_snapshot(StoredSnapshot("pool/a", 50, 500, b"again"), keep=3)
        assert (await store.load_snapshots("pool/a"))[0].payload == b"again"
        assert await store.delete_snapshots("pool/a") == 3
        assert await store.load_snapshots("pool/a") == []
        assert len(await store.load_snapshots("pool/b")) == 1

    async def test_a_group_of_snapshots_is_stored_as_they_are_one_by_one(self, store: Store) -> None:
        streams = [f"pool/{n}" for n in range(600)]
        await store.append([some_append(0, b"1", b"2", b"3", stream=stream) for stream in streams])
        await store.save_snapshots([], keep=2)
        for sequence in (1, 3, 2):
            payload = bytes([0, 255, sequence])
            await store.save_snapshots([StoredSnapshot(each, sequence, 100, payload) for each in streams], keep=2)
        await store.save_snapshots([StoredSnapshot(streams[0], 3, 101, b"again")], keep=2)
        assert (await store.load_snapshots(streams[0]))[0] == StoredSnapshot(streams[0], 3, 101, b"again")
        for stream in (streams[1], *streams[510:514], streams[-1]):
            expected = [StoredSnapshot(stream, sequence, 100, bytes([0, 255, sequence])) for sequence in (3, 2)]
            assert await store.load_snapshots(stream) == expected
        assert await store.delete_snapshots("pool", limit=9_999) == 2 * len(streams)

    async def test_a_group_skips_the_snapshots_of_events_that_the_store_lacks(self, store: Store) -> None:
        await store.append([some_append(0, stream="pool/a"), some_append(0, stream="pool/b")])
        sequences = {"pool/a": 1, "pool/b": 2, "pool/c": 1}
        await store.save_snapshots([StoredSnapshot(*each, 100, b"state") for each in sequences.items()], keep=2)
        assert [stream for stream in sequences if await store.load_snapshots(stream)] == ["pool/a"]

    async def test_a_skim_has_some_entity_types_and_the_first_record_of_each_other_kind(self, store: Store) -> None:
        streams = ["b/1", "b/2", "b/3", "é🙂/\0", "é🙂x/1", "é🙂x/2", "é🙂/a/b", "b/4", "b/5"]
        for stream in streams:
            await store.append([some_append(0, stream=stream)])
        log = await store.read_logs({0: (0, 9)})
        expected = [record for record in log if record.stream not in ("b/3", "é🙂x/2", "b/4")]
        assert await store.skim_logs({0: (0, 9)}, ["é🙂/"], stored=9, limit=6) == expected
        assert await store.skim_logs({0: (0, 9)}, ["é🙂/"], stored=9, limit=5) == []
        assert await store.skim_logs({0: (0, 10)}, ["é🙂/"], stored=10, limit=9) == []

    async def test_tails_have_what_the_single_reads_return(self, store: Store) -> None:
        snapshots = {"pool/at the end": 4, "pool/é\0": 2, "pool/at the limit": 1, "pool/ahead": 5, "pool/long": 1}
        for stream, sequence in snapshots.items():
            await store.append([some_append(0, b"\xff", b"", key="k", outcome=b"o", stream=stream)])
            await store.append([some_append(2, b"\0", b"4", stream=stream)])
            await store.save_snapshot(StoredSnapshot(stream, 1, 100, b"old"), keep=2)
            await store.save_snapshot(StoredSnapshot(stream, sequence, 100, b"\0\xffstate"), keep=2)
        await store.append([some_append(4, stream="pool/long"), some_append(0, stream="pool/no snapshot")])
        others = [f"pool/new {n}" for n in range(600)]
        found = await store.read_tails([*others, *snapshots, "pool/no snapshot"], limit=3)
        assert sorted(tail.snapshot.stream for tail in found) == ["pool/at the end", "pool/at the limit", "pool/é\0"]
        for snapshot, last, events in found:
            assert [snapshot] == await store.load_snapshots(snapshot.stream, limit=1)
            assert [last] == await store.read_stream(snapshot.stream, after=snapshot.sequence - 1, limit=1)
            assert events == await store.read_events(snapshot.stream, after=snapshot.sequence, limit=9)
        assert await store.read_tails(others[:1], limit=3) == []

    async def test_large_tails_are_left_out(self, store: Store) -> None:
        half = bytes(TAIL_MAX_BYTES // 2)
        payloads = {"pool/fits": (b"", half), "pool/large events": (b"", half, b"x"), "pool/large last": (half, b"x")}
        for stream, events in payloads.items():
            await store.append([some_append(0, *events, stream=stream)])
            await store.save_snapshot(StoredSnapshot(stream, 1, 100, half), keep=1)
        (tail,) = await store.read_tails(list(payloads), limit=9)
        assert tail.snapshot.stream == "pool/fits"
        assert list(tail.events.payloads) == [half]

    async def test_snapshots_are_deleted_by_type_and_a_part_at_a_time(self, store: Store) -> None:
        streams = ["pool/a", "pool/b", "pool/\U0010ffff", "pool-2/a", "pools/a", "poo/l", "\U00100000/a"]
        for stream in streams:
            await store.save_snapshot(StoredSnapshot(stream, 1, 1, b"state"), keep=1)
        assert [await store.delete_snapshots("pool", limit=2) for _ in range(3)] == [2, 1, 0]
        assert [stream for stream in streams if await store.load_snapshots(stream)] == streams[3:]
        assert await store.delete_snapshots("none") == 0
        assert await store.delete_snapshots("") == 4

    # --------------------------------------------------------------------------------------------------------- forms

    async def test_forms_are_stored_with_their_append_or_not_at_all(self, store: Store) -> None:
        added, gone, other = (EventForm("pool", event, 1, "x", 1) for event in ("Added", "Gone", "Other"))
        large = b"x" * (store.capabilities.payload_max_bytes + 1)
        batch = [
            some_append(0, epoch=2, forms=(gone,)),
            some_append(7, forms=(gone,)),
            some_append(0, large, forms=(gone,)),
            some_append(0, forms=(gone, EventForm("pool", "\ud800", 1, "x", 1))),
            some_append(0, forms=(added,)),
            some_append(1, forms=(added, other)),
        ]
        assert [type(result) for result in await store.append(batch)] == [
            *(Fenced, Conflict, Refused, Refused),
            *(Appended, Appended),
        ]
        assert sorted((await store.read_schemas()).forms) == [added, other]

    async def test_a_form_keeps_the_release_that_has_stored_it_first(self, store: Store) -> None:
        first = EventForm("pool", "Added", 1, "x", 1)
        later = [first._replace(release=2), first._replace(release=2, version=2), first._replace(release=2, form="y")]
        await store.append([some_append(0, forms=(first,))])
        await store.append([some_append(1, forms=tuple(later))])
        assert sorted((await store.read_schemas()).forms) == sorted([first, *later[1:]])

    async def test_releases_are_numbered_in_the_order_of_their_first_start(self, store: Store) -> None:
        assert (await store.read_schemas()).releases == {}
        assert [await store.register_release(digest) for digest in ("b", "a", "b", "c")] == [1, 2, 1, 3]
        assert (await store.read_schemas()).releases == {"b": 1, "a": 2, "c": 3}

    async def test_forgotten_forms_are_gone_and_the_events_stay(self, store: Store) -> None:
        forms = [EventForm(type, event, 1, "x", 1) for type in ("pool", "door") for event in ("Added", "Gone")]
        await store.append([some_append(0, forms=tuple(forms))])
        assert await store.forget_schemas("pool", "Gone") == 1
        assert await store.forget_schemas("pool", "Gone") == 0
        assert await store.forget_schemas("door") == 2
        assert (await store.read_schemas()).forms == forms[:1]
        assert len(await store.read_stream("pool/a", after=0, limit=9)) == 1
