"""The contract of stream starts and of the removal of records, as tests."""

import msgspec
import pytest

from actorkit.journal.engine.checks import INT64_MAX
from actorkit.journal.parts import Removals
from actorkit.journal.protocols import Append, NewEvent, Recorded, Store, StoredSnapshot
from actorkit.journal.records import (
    DELETED_TYPE,
    Appended,
    Beginning,
    Conflict,
    Gap,
    Gone,
    Oldest,
    OldestQuery,
    PendingOrigin,
    Reminder,
    Removal,
    RemovalFact,
    RunNote,
    Sending,
    Settlement,
    StreamOrigin,
)
from actorkit.journal.removal import gaps_of
from tests.journal.contract.kit import StoreSpec, outcome_of, owing, some_append, take_shards

A, B = "pool/a", "pool/b"
_FIRST = PendingOrigin(-1, "", 0)


def _origin(expected: int, *, deletes: bool = False, stream: str = A, **more: object) -> Append:
    return msgspec.structs.replace(
        some_append(expected, stream=stream), origin=StreamOrigin(expected + 1, deletes), **more
    )


def _before(origin: Recorded, records: list[Recorded], *, epoch: int = 1) -> Removal:
    until = max(record.sequence for record in records)
    completes = until + 1 == origin.sequence
    return Removal(origin.shard, epoch, origin.stream, origin.position, gaps_of(records), until, completes)


def _whole(records: list[Recorded]) -> Removal:
    return _before(records[-1], records)._replace(whole=True)


async def _removing(store: Store) -> Removals:
    await store.use_feature("retention")
    return store


async def _events(store: Store, stream: str = A) -> list[Recorded]:
    return await store.read_stream(stream, after=0, limit=100)


async def _due(store: Store) -> set[tuple[str, str]]:
    return {(each.stream, each.name) for each in (await store.read_due([0], until_us=999, limit=100, skip=())).items}


class RemovalSpec(StoreSpec):
    """The tests of deletion and retention. Subclass this beside ``JournalSpec`` if the store supports them."""

    @pytest.mark.asyncio
    @pytest.mark.parametrize("one_batch", [False, True])
    async def test_a_deletion_takes_reminders_snapshots_and_the_run(self, store: Store, *, one_batch: bool) -> None:
        await _removing(store)
        running = RunNote("running", active=True)
        for stream in (A, B):
            await store.append([some_append(0, stream=stream), owing(stream=stream, reminders=(Reminder("old", 5),))])
            await store.save_snapshot(StoredSnapshot(stream, 1, 100, b"state"), keep=2)
        batch = [
            msgspec.structs.replace(
                some_append(1), reminders=(Reminder("new", 6),), sends=(Sending(B, b"m"),), run=running
            ),
            _origin(2, deletes=True, reminders=(Reminder("after", 7),)),
            owing(settles=Settlement(A, 5, "old")),
            owing(settles=Settlement(A, 6, "new")),
        ]
        results = [*await store.append(batch)] if one_batch else [(await store.append([each]))[0] for each in batch]
        assert [type(result) for result in results] == [Appended, Appended, Gone, Gone]
        assert await _due(store) == {(A, "after"), (A, B), (B, "old")}
        assert [len(await store.load_snapshots(stream)) for stream in (A, B)] == [0, 1]
        assert await store.count_runs() == {}
        assert await store.active_runs([0], after="", limit=9) == []
        assert len(await _events(store)) == 3

    @pytest.mark.asyncio
    async def test_a_reminder_can_delete_its_stream_and_a_run_can_follow(self, store: Store) -> None:
        await _removing(store)
        note = RunNote("done", active=False)
        await store.append([msgspec.structs.replace(some_append(0), reminders=(Reminder("end", 5),), run=note)])
        batch = [
            _origin(1, deletes=True, settles=Settlement(A, 5, "end")),
            msgspec.structs.replace(some_append(2), run=note),
        ]
        assert [type(result) for result in await store.append(batch)] == [Appended, Appended]
        assert [run.begun_us for run in await store.read_runs("pool", "done", limit=9)] == [102]

    @pytest.mark.asyncio
    async def test_a_store_that_scans_lists_deleted_streams_only_there(self, store: Store) -> None:
        await _removing(store)
        deleted = (NewEvent(DELETED_TYPE, 1, b"\x80"),)
        await store.append(
            [
                *(_origin(0, deletes=True, stream=f"pool/{id}", events=deleted) for id in "abce"),
                some_append(1, stream="pool/c"),
                *(outcome_of(n, b"no", key="k", stream=f"pool/{id}") for id, n in zip("bcd", (1, 2, 0), strict=True)),
            ]
        )
        scanned = await store.scan_streams("pool", after="", limit=9)
        assert [each.stream for each in scanned] == [f"pool/{id}" for id in "abcde"]
        assert [(each.is_deleted, each.has_leftovers) for each in scanned] == [
            (True, False),
            (True, True),
            (False, False),
            (False, True),
            (True, False),
        ]
        assert await store.scan_streams("pool", after="pool/b", limit=2) == scanned[2:4]
        assert await store.streams("pool", after="", limit=1) == ["pool/c"]
        assert await store.streams("pool", after="pool/c", limit=9) == ["pool/d"]

    @pytest.mark.asyncio
    async def test_a_conflicting_deletion_deletes_nothing(self, store: Store) -> None:
        removing = await _removing(store)
        await store.append([msgspec.structs.replace(some_append(0), reminders=(Reminder("r", 5),))])
        assert await store.append([_origin(7, deletes=True)]) == [Conflict(1)]
        assert await _due(store) == {(A, "r")}
        assert await removing.find_origin(A, max_sequence=INT64_MAX, max_time_us=INT64_MAX) == 0

    @pytest.mark.asyncio
    async def test_origins_are_found_by_stream_and_by_age(self, store: Store) -> None:
        removing = await _removing(store)
        await store.append([some_append(0), _origin(1), some_append(2), _origin(3), _origin(0, stream="poolish/a")])
        limits = [(9, 999), (3, 999), (9, 102), (1, 999)]
        found = [await removing.find_origin(A, max_sequence=n, max_time_us=time_us) for n, time_us in limits]
        assert found == [4, 2, 2, 0]
        first, second = PendingOrigin(101, A, 2), PendingOrigin(103, A, 4)
        assert await removing.read_origins("pool", until_us=999, after=_FIRST, limit=9) == [first, second]
        assert await removing.read_origins("pool", until_us=102, after=_FIRST, limit=9) == [first]
        assert await removing.read_origins("pool", until_us=999, after=first, limit=9) == [second]

    @pytest.mark.asyncio
    async def test_a_late_group_of_snapshots_does_not_undo_a_deletion(self, store: Store) -> None:
        await _removing(store)
        deletion = _origin(1, deletes=True, events=(NewEvent(DELETED_TYPE, 1, b""),))
        await store.append([some_append(0), some_append(0, stream=B), deletion, some_append(2)])
        await store.save_snapshots([StoredSnapshot(stream, 1, 100, b"state") for stream in (A, B)], keep=2)
        assert await store.load_snapshots(A) == []
        assert len(await store.load_snapshots(B)) == 1
        await store.save_snapshots([StoredSnapshot(A, 3, 102, b"the next life")], keep=2)
        assert len(await store.load_snapshots(A)) == 1

    @pytest.mark.asyncio
    async def test_removing_a_prefix_leaves_merged_gaps(self, store: Store) -> None:
        removing = await _removing(store)
        keyed = outcome_of(2, b"no", key="k")
        await store.append(
            [some_append(0), some_append(1), keyed, some_append(0, stream=B), some_append(2), _origin(3)]
        )
        await store.save_snapshot(StoredSnapshot(A, 2, 100, b"state"), keep=2)
        one, two, three, origin = await _events(store)
        (outcome,) = await removing.read_outcomes(A, after=0, before=origin.position, limit=9)
        assert outcome == await store.find_key(A, "k", since_us=0)
        assert await removing.read_outcomes(A, after=outcome.position, before=origin.position, limit=9) == []
        assert await removing.remove_records([_before(origin, [one, outcome])]) == [True]
        assert await removing.read_gaps({0: (0, 6)}) == [Gap(0, 1, 1, 1), Gap(0, 3, 3, 1)]
        assert len(await removing.read_origins("pool", until_us=999, after=_FIRST, limit=9)) == 1
        assert await removing.remove_records([_before(origin, [two, three])]) == [True]

        assert await removing.read_gaps({0: (0, 6), 1: (0, 6)}) == [Gap(0, 1, 3, 1), Gap(0, 5, 5, 1)]
        assert await removing.read_gaps({0: (1, 2)}) == [Gap(0, 1, 3, 1)]
        assert await removing.read_gaps({0: (3, 4)}) == []
        assert [record.position for record in await store.read_logs({0: (0, 6)})] == [4, 6]
        assert [record.position for record in await store.read_log(0, after=1, limit=1)] == [4]
        assert await _events(store) == [origin]
        assert list((await store.read_events(A, after=0, limit=9)).sequences) == [4]
        (start,) = await store.read_starts([A], limit=2)
        assert start.events is None or list(start.events.sequences) == [4]
        assert await store.find_key(A, "k", since_us=0) is None
        assert await store.load_snapshots(A) == []
        assert await removing.read_origins("pool", until_us=999, after=_FIRST, limit=9) == []
        assert await removing.find_origin(A, max_sequence=9, max_time_us=999) == 4
        assert await store.append([some_append(4)]) == [Appended(7)]

    @pytest.mark.asyncio
    async def test_a_removed_stream_starts_again_at_one(self, store: Store) -> None:
        removing = await _removing(store)
        await store.append([some_append(0), _origin(1, deletes=True)])
        removal = _whole(await _events(store))
        assert await removing.remove_records([removal]) == [True]
        assert await store.streams("pool", after="", limit=9) == []
        assert [status.head for status in await store.status([0])] == [3]
        assert await removing.read_gaps({0: (0, 3)}) == [Gap(0, 1, 3, 1)]
        assert await removing.find_origin(A, max_sequence=9, max_time_us=999) == 0
        results = await store.append([some_append(2), some_append(0, stream=B), some_append(0, b"new")])
        assert results == [Conflict(0), Appended(4), Appended(5)]
        assert await removing.remove_records([removal]) == [False]
        assert [record.payload for record in await _events(store)] == [b"new"]

    @pytest.mark.asyncio
    async def test_an_outdated_removal_changes_nothing(self, store: Store) -> None:
        removing = await _removing(store)
        await store.append([some_append(0), _origin(1, deletes=True)])
        first, origin = await _events(store)
        await store.append([some_append(2)])
        assert (
            await removing.remove_records([_whole([first, origin]), _before(origin, [first], epoch=2)]) == [False] * 2
        )
        assert len(await _events(store)) == 3
        assert await removing.read_gaps({0: (0, 9)}) == []

    @pytest.mark.asyncio
    async def test_the_beginnings_of_streams_skip_plain_events(self, store: Store) -> None:
        keyed = some_append(2, key="old", outcome=b"done")
        later = msgspec.structs.replace(outcome_of(3, b"no", key="new"), time_us=keyed.time_us + 10)
        await store.append([some_append(0), some_append(1), keyed, later, some_append(0, stream=B)])
        one, two, three = await _events(store)
        outcome = await store.find_key(A, "new", since_us=0)
        assert outcome is not None
        query = OldestQuery(one.type, until_us=INT64_MAX, mark=b"no such mark", keys_since_us=0, max_bytes=999)

        found = await store.read_oldest({A: 9, B: 9, "pool/unknown": 9}, query)
        assert found.pop(A) == Oldest([(one.position, 1)], [two, three], [outcome], three.time_us, None)
        assert found == {B: Oldest([], await _events(store, B), [], None, None)}
        found = await store.read_oldest({A: 2}, query._replace(keys_since_us=outcome.time_us))
        assert found == {A: Oldest([(one.position, 1)], [two], [], three.time_us, outcome.position)}
        for strict in (query._replace(type="other"), query._replace(until_us=-1), query._replace(mark=one.metadata)):
            assert await store.read_oldest({A: 2}, strict) == {A: Oldest([], [one, two], [], three.time_us, None)}
        found = await store.read_oldest({A: 9}, query._replace(max_bytes=len(two.payload)))
        assert found == {A: Oldest([], [], [], three.time_us, None)}

    @pytest.mark.asyncio
    async def test_a_beginning_has_the_first_event_that_is_left_and_the_oldest_key(self, store: Store) -> None:
        removing = await _removing(store)
        keyed = some_append(2, key="old", outcome=b"done")
        later = msgspec.structs.replace(outcome_of(3, b"no", key="new"), time_us=keyed.time_us + 10)
        await store.append([some_append(0), some_append(1), keyed, later, some_append(0, stream=B)])
        one, two, three = await _events(store)
        found = await store.read_beginnings([A, B, "pool/unknown"])
        assert found == {A: Beginning(1, three.time_us), B: Beginning(1, 0)}

        assert await removing.remove_records([_before(two, [one])]) == [True]
        assert await store.read_beginnings([A]) == {A: Beginning(2, three.time_us)}

    @pytest.mark.asyncio
    async def test_gaps_of_different_epochs_stay_apart(self, store: Store) -> None:
        removing = await _removing(store)
        await store.append([some_append(0)])
        await take_shards(store, [0])
        await store.append([some_append(1, epoch=2), _origin(2, epoch=2)])
        *earlier, origin = await _events(store)
        assert await removing.remove_records([_before(origin, earlier, epoch=2)]) == [True]
        assert await removing.read_gaps({0: (0, 3)}) == [Gap(0, 1, 1, 1), Gap(0, 2, 2, 2)]

    @pytest.mark.asyncio
    async def test_removal_facts_are_read_by_type_and_shard(self, store: Store) -> None:
        facts = [RemovalFact(shard, "pool", "removed", "fülled 😀", (1 << 40) + shard) for shard in range(4)]
        other = RemovalFact(1, "pools", "last", "", 7)
        assert await store.read_removal_facts("pool", range(4)) == []
        await store.write_removal_facts([])
        await store.write_removal_facts([*facts, other])
        assert sorted(await store.read_removal_facts("pool", {1, 2, 3})) == facts[1:]
        assert await store.read_removal_facts("pools", range(4)) == [other]
        assert await store.read_removal_facts("pool", []) == []

    @pytest.mark.asyncio
    async def test_a_late_write_takes_no_removal_fact_back(self, store: Store) -> None:
        def facts(position: int) -> list[RemovalFact]:
            return [
                RemovalFact(1, "pool", "first", "", position),
                RemovalFact(1, "pool", "last", "", position),
                RemovalFact(1, "pool", "outlived", "first", position),
                RemovalFact(1, "pool", "removed", "first", position),
                RemovalFact(1, "pool", "unknown", "", position),
            ]

        for position in (5, 9, 2, 6):
            await store.write_removal_facts(facts(position))
        assert sorted(await store.read_removal_facts("pool", [1])) == facts(2)[:1] + facts(9)[1:]

    @pytest.mark.asyncio
    async def test_deleting_all_snapshots_spares_the_notes_of_removed_events(self, store: Store) -> None:
        fact = RemovalFact(0, "pool", "last", "", 3)
        row = StoredSnapshot("actorkit.removed/pool-0-0", 3, 0, b"note")
        await store.write_removal_facts([fact])
        await store.save_snapshot(row, keep=1)
        for stream in ("actorkit.remove/a", "actorkit.removed0/a", A):
            await store.save_snapshot(StoredSnapshot(stream, 1, 0, b"state"), keep=1)
        assert await store.delete_snapshots("") == 3
        assert await store.load_snapshots(row.stream) == [row]
        assert await store.delete_snapshots("actorkit.removed") == 1
        assert await store.read_removal_facts("pool", [0]) == [fact]
