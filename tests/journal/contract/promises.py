"""The contract of promises, as tests. ``JournalSpec`` includes it."""

import pytest
import pytest_asyncio
from msgspec.structs import replace

from actorkit.journal.parts import Promises
from actorkit.journal.protocols import Append, Fenced, Refused, Store
from actorkit.journal.records import GUARD, Appended, Conflict, Gone, Outdated, Promise, Reminder, Settlement
from tests.journal.contract.kit import OWNER, SHARDS, MakeStore, StoreSpec, outcome_of, owing, some_append

_FIRST = (-1, "")
B, C = Promise(1, 1, "pool/b", b"for b"), Promise(2, 1, "pool/c", b"for c")


async def promises_of(store: Store) -> Promises:
    """Make the store ready for promises, as a node does."""
    await store.use_feature("transactions")
    return store


async def pending(store: Store) -> list[tuple[str, bytes]]:
    """Return the stream and the body of each promise that the store has."""
    found = await store.read_promises(range(store.shards), after=_FIRST, limit=10_000)
    return [(each.stream, each.body) for each in found]


def promising(append: Append, *promises: Promise) -> Append:
    return replace(append, promises=promises)


def fulfilling(append: Append) -> Append:
    return replace(append, fulfils=True)


def joined(first: Append, *others: Append) -> list[Append]:
    return [first, *(replace(each, is_joined=True) for each in others)]


@pytest.mark.asyncio
class PromiseSpec(StoreSpec):
    """The tests of ``Promises``."""

    @pytest_asyncio.fixture
    async def promises(self, store: Store) -> Promises:
        return await promises_of(store)

    @pytest_asyncio.fixture
    async def joining(self, store: Store, promises: Promises) -> Store:
        if store.router is not None:
            pytest.skip("a router does not join appends")
        return store

    async def test_a_journal_that_never_had_a_transaction_has_no_promises(self, store: Store) -> None:
        assert await pending(store) == []

    async def test_an_append_stores_its_promises_and_leaves_their_logs_alone(
        self, store: Store, promises: Promises
    ) -> None:
        beside = Promise(0, 1, "pool/beside", b"")
        assert await store.append([promising(some_append(0), C, B, beside)]) == [Appended(1)]
        found = await promises.read_promises(range(SHARDS), after=_FIRST, limit=9)
        assert found == [replace(each, epoch=0) for each in (beside, B, C)]
        assert [(each.epoch, each.head) for each in await store.status()] == [(1, 1), (1, 0), (1, 0), (1, 0)]

    async def test_a_guard_is_checked_like_a_promise_and_not_kept(self, store: Store, promises: Promises) -> None:
        if store.router is not None:
            # A reader then sends an ordinary promise, which the store must keep.
            assert await store.append([promising(some_append(0), B)]) == [Appended(1)]
            assert await pending(store) == [("pool/b", b"for b")]
            return
        guard = replace(B, body=GUARD)
        assert await store.append([promising(some_append(0), guard)]) == [Appended(1)]
        assert await pending(store) == []
        # The guard leaves a promise of its stream alone.
        batch = [promising(some_append(1), B), promising(some_append(2), guard, C)]
        assert await store.append(batch) == [Appended(2), Appended(3)]
        assert await pending(store) == [("pool/b", b"for b"), ("pool/c", b"for c")]
        await store.acquire([guard.shard], owner=OWNER)
        assert await store.append([promising(some_append(3), guard)]) == [Outdated((guard.shard,))]

    async def test_an_outdated_promise_fails_the_whole_append(self, store: Store, promises: Promises) -> None:
        # A store that remembers epochs has seen all three shards now.
        await store.append([promising(some_append(0), B, C)])
        await store.append([fulfilling(some_append(0, stream=each.stream, shard=each.shard)) for each in (B, C)])
        await store.acquire([2, 3], owner=OWNER)
        late = Promise(3, 1, "pool/d", b""), B, C, Promise(2, 1, "pool/e", b"")
        append = replace(some_append(1, key="k", outcome=b"done"), reminders=(Reminder("r", 1),), promises=late)
        assert await store.append([append]) == [Outdated((2, 3))]
        assert await pending(store) == []
        assert len(await store.read_log(0, after=0, limit=9)) == 1
        assert not (await store.read_due([0], until_us=9, limit=9, skip=())).items
        assert await store.append([promising(some_append(1), B, replace(C, epoch=2))]) == [Appended(2)]

    async def test_only_the_current_epoch_is_good_for_a_promise(self, store: Store, promises: Promises) -> None:
        await store.acquire([1], owner=OWNER)
        for epoch in (0, 1, 3):
            assert await store.append([promising(some_append(0), replace(B, epoch=epoch))]) == [Outdated((1,))]
        mixed = replace(B, epoch=2), Promise(1, 1, "pool/other", b"")
        assert await store.append([promising(some_append(0), *mixed)]) == [Outdated((1,))]
        assert await store.append([promising(some_append(0), Promise(0, 2, "pool/other", b""))]) == [Outdated((0,))]

    async def test_outdated_comes_after_fenced_and_before_conflict(self, store: Store, promises: Promises) -> None:
        old, missing = replace(B, epoch=7), Settlement("pool/z", 1 << 12)
        batch = [
            promising(some_append(5, epoch=2), old),
            promising(some_append(5), old),
            promising(owing(settles=missing), old),
            promising(some_append(5), B),
            promising(owing(settles=missing), B),
        ]
        expected = [Fenced(1), Outdated((1,)), Outdated((1,)), Conflict(0), Gone()]
        assert await store.append(batch) == expected
        assert [(await store.append([append]))[0] for append in batch] == expected
        assert await pending(store) == []

    async def test_after_an_outdated_append_the_later_ones_of_its_stream_conflict(
        self, store: Store, promises: Promises
    ) -> None:
        batch = [
            some_append(0),
            promising(some_append(1), replace(B, epoch=7)),
            promising(some_append(2), B),
            promising(some_append(0, stream="pool/other"), C),
        ]
        assert await store.append(batch) == [Appended(1), Outdated((1,)), Conflict(1), Appended(2)]
        assert await pending(store) == [("pool/c", b"for c")]

    async def test_appends_without_events_store_and_fulfil_promises(self, store: Store, promises: Promises) -> None:
        batch = [promising(outcome_of(0, b"no", key="k"), B), promising(owing(reminders=(Reminder("r", 1),)), C)]
        assert await store.append(batch) == [Appended(1), Appended(1)]
        assert await pending(store) == [("pool/b", b"for b"), ("pool/c", b"for c")]
        assert await store.append([fulfilling(outcome_of(0, b"no", key="k", stream="pool/b", shard=1))]) == [
            Appended(1)
        ]
        assert await store.append([fulfilling(owing(stream="pool/c", shard=2))]) == [Appended(0)]
        assert await pending(store) == []
        assert await store.read_log(2, after=0, limit=9) == []

    async def test_only_a_stored_append_that_fulfils_deletes_its_promise(
        self, store: Store, promises: Promises
    ) -> None:
        await store.append([promising(some_append(0), B, Promise(1, 1, "pool/c", b"for c"))])
        batch = [
            fulfilling(some_append(0, stream="pool/b", shard=1, epoch=2)),
            fulfilling(some_append(3, stream="pool/b", shard=1)),
            some_append(0, stream="pool/b", shard=1),
        ]
        assert await store.append(batch) == [Fenced(1), Conflict(0), Appended(1)]
        assert await pending(store) == [("pool/b", b"for b"), ("pool/c", b"for c")]
        assert await store.append([fulfilling(some_append(1, stream="pool/b", shard=1))]) == [Appended(2)]
        assert await pending(store) == [("pool/c", b"for c")]

    async def test_a_part_without_its_promise_is_fenced_with_all_that_follows(
        self, store: Store, promises: Promises
    ) -> None:
        """A journal that has gone back lacks the promise, although the entity has learned of the commit."""
        await store.append([promising(some_append(0), B)])
        batch = [fulfilling(some_append(0, stream="pool/c", shard=1)), some_append(0, stream="pool/d", shard=1)]
        assert [type(result) for result in await store.append(batch)] == [Fenced, Fenced]
        assert [each.head for each in await store.status()] == [1, 0, 0, 0]
        assert await pending(store) == [("pool/b", b"for b")]
        # An owner whose epoch has risen by only 1 would keep its entities.
        assert (await store.status([1]))[0].epoch > 2

    async def test_a_batch_changes_promises_in_its_order(self, store: Store, promises: Promises) -> None:
        await store.append([promising(some_append(0), B, Promise(3, 1, "pool/d", b"first"))])
        batch = [
            fulfilling(some_append(0, stream="pool/b", shard=1)),
            promising(some_append(1), replace(B, body=b"again"), C, Promise(3, 1, "pool/d", b"second")),
            fulfilling(some_append(0, stream="pool/c", shard=2)),
        ]
        assert await store.append(batch) == [Appended(1), Appended(2), Appended(1)]
        assert await pending(store) == [("pool/b", b"again"), ("pool/d", b"second")]

    async def test_the_next_owner_finds_a_promise_and_fulfils_it(self, store: Store, promises: Promises) -> None:
        await store.append([promising(some_append(0), B)])
        await store.leave(OWNER)
        await store.heartbeat("node-2#b", b"", joins=True)
        await store.acquire([1], owner="node-2#b")
        assert await promises.read_promises([1], after=_FIRST, limit=9) == [replace(B, epoch=0)]
        own = fulfilling(some_append(0, stream="pool/b", shard=1))
        assert await store.append([own, replace(own, epoch=2)]) == [Fenced(2), Appended(1)]
        assert await pending(store) == []

    async def test_promises_are_read_in_pages(self, store: Store, promises: Promises) -> None:
        names = ["pool/B", "pool/a", "pool/a b", "pool/a'\\", "pool/ab", "pool/é", "pool/\uffff", "pool/\U0001f600"]
        made = [Promise(shard, 1, f"{name}{shard}", name.encode()) for shard in range(SHARDS) for name in names]
        await store.append([promising(some_append(0), *reversed(made))])
        found: list[Promise] = []
        after = _FIRST
        while page := await promises.read_promises([3, 0, 2], after=after, limit=3):
            assert len(page) == 3
            found += page
            after = page[-1].shard, page[-1].stream
        expected = sorted((each.shard, each.stream, each.body) for each in made if each.shard != 1)
        assert [(each.shard, each.stream, each.body) for each in found] == expected
        assert await promises.read_promises([], after=_FIRST, limit=9) == []
        for limit in (0, -1):
            assert await promises.read_promises([0], after=_FIRST, limit=limit) == []

    async def test_a_batch_may_have_many_promises_and_large_ones(self, store: Store, promises: Promises) -> None:
        large = replace(B, body=bytes(range(256)) * (store.capabilities.payload_max_bytes // 256 + 1))
        many = [[Promise(2, 1, f"pool/{n}-{m:02}", b"") for m in range(63)] for n in range(9)]
        await store.append([promising(some_append(n), *each) for n, each in enumerate([[large], *many])])
        assert len(await pending(store)) == 1 + 9 * 63
        await store.append([fulfilling(some_append(0, stream=each.stream, shard=2)) for some in many for each in some])
        assert await pending(store) == [("pool/b", large.body)]

    async def test_a_promise_that_cannot_be_stored_fails_only_its_append(
        self, store: Store, promises: Promises
    ) -> None:
        wrong = [
            (replace(B, shard=SHARDS),),
            (replace(B, shard=-1),),
            (B, B),
            (Promise(0, 1, "pool/a", b""),),
            (replace(B, stream="pool/\ud800"),),
        ]
        *results, last = await store.append([promising(some_append(0), *each) for each in [*wrong, (C,)]])
        assert [type(result) for result in results] == [Refused] * len(wrong)
        assert last == Appended(1)
        assert await pending(store) == [("pool/c", b"for c")]

    async def test_a_shard_that_was_never_acquired_cannot_promise(self, make: MakeStore) -> None:
        store = make()
        await store.open(SHARDS)
        try:
            await promises_of(store)
            await store.heartbeat(OWNER, b"", joins=True)
            await store.acquire([0], owner=OWNER)
            assert await store.append([promising(some_append(0), replace(B, epoch=0))]) == [Outdated((1,))]
        finally:
            await store.close()

    async def test_an_append_with_only_promises_leaves_no_record(self, joining: Store) -> None:
        guard = Promise(3, 1, "pool/d", GUARD)
        assert await joining.append([promising(owing(expected=0), B, guard)]) == [Appended(0)]
        assert await joining.streams("pool", after="", limit=9) == []
        batch = [some_append(0), promising(owing(expected=1), C), promising(owing(expected=1), guard), some_append(1)]
        assert await joining.append(batch) == [Appended(1), Appended(1), Appended(1), Appended(2)]
        assert await pending(joining) == [("pool/b", b"for b"), ("pool/c", b"for c")]
        assert [each.sequence for each in await joining.read_log(0, after=0, limit=9)] == [1, 2]

    async def test_an_append_with_only_promises_is_checked_as_usual(self, joining: Store) -> None:
        await joining.append([some_append(0)])
        batch = [
            promising(owing(expected=1, epoch=2), B),
            promising(owing(expected=1), B, replace(C, epoch=2)),
            promising(owing(expected=1), B, replace(C, epoch=2, body=GUARD)),
            promising(owing(expected=0), B),
        ]
        assert await joining.append(batch) == [Fenced(1), Outdated((2,)), Outdated((2,)), Conflict(1)]
        keyed = replace(owing(expected=1), key="a key needs a record")
        wrong = [promising(keyed, B), promising(owing(expected=1), replace(B, intent=1))]
        assert [type(result) for result in await joining.append(wrong)] == [Refused, Refused]
        assert await pending(joining) == []

    async def test_joined_appends_are_stored_like_others(self, joining: Store) -> None:
        guarded = promising(some_append(0), replace(B, body=GUARD))
        deciding = joined(promising(owing(expected=0), B), guarded, outcome_of(1, b"no", key="k"))
        assert await joining.append(deciding) == [Appended(0), Appended(1), Appended(2)]
        assert await pending(joining) == [("pool/b", b"for b")]
        first, second = (some_append(n, stream="pool/b", shard=1) for n in range(2))
        assert await joining.append(joined(fulfilling(first), second)) == [Appended(1), Appended(2)]
        assert await pending(joining) == []

    @pytest.mark.parametrize("place", range(3))
    @pytest.mark.parametrize("flaw", ["size", "text", "number"])
    async def test_joined_appends_are_refused_together(self, joining: Store, flaw: str, place: int) -> None:
        run = joined(promising(some_append(0), B), outcome_of(1, b"no", key="k"), outcome_of(1, b"no", key="l"))
        run[place] = {
            "size": replace(run[place], metadata=bytes(joining.capabilities.payload_max_bytes + 1)),
            "text": replace(run[place], key="\ud800"),
            "number": replace(run[place], time_us=1 << 63),
        }[flaw]
        before, after = (joined(*(some_append(n, stream=name) for n in range(2))) for name in ("pool/y", "pool/z"))
        results = await joining.append([*before, *run, *after])
        assert [type(result) for result in results] == [Appended] * 2 + [Refused] * 3 + [Appended] * 2
        assert [each.stream for each in await joining.read_log(0, after=0, limit=9)] == ["pool/y"] * 2 + ["pool/z"] * 2
        assert await pending(joining) == []

    async def test_joined_appends_are_not_stored_after_one_that_has_failed(self, joining: Store) -> None:
        await joining.append([some_append(0)])
        old = replace(B, epoch=7)
        guarded = promising(some_append(1), replace(old, body=GUARD))
        cases = [
            (joined(some_append(1, epoch=2), some_append(2, epoch=2)), [Fenced(1), Fenced(1)]),
            (joined(promising(some_append(1), old), some_append(2)), [Outdated((1,)), Conflict(1)]),
            (joined(promising(owing(expected=1), old), guarded), [Outdated((1,))] * 2),
            (joined(promising(owing(expected=1), old), some_append(1)), [Outdated((1,))] * 2),
            (joined(owing(settles=Settlement("pool/z", 1 << 12)), some_append(1)), [Gone()] * 2),
            # The stream is one event ahead, so it has the sequence that the second append expects.
            (joined(promising(some_append(0), B), some_append(1), outcome_of(1, b"no", key="k")), [Conflict(1)] * 3),
        ]
        for batch, expected in cases:
            assert await joining.append(batch) == expected
        assert len(await joining.read_log(0, after=0, limit=9)) == 1
        assert await pending(joining) == []

    async def test_joined_appends_are_fenced_with_a_part_that_lacks_its_promise(self, joining: Store) -> None:
        batch = joined(fulfilling(owing(expected=0)), some_append(0), outcome_of(1, b"no", key="k"))
        assert [type(result) for result in await joining.append(batch)] == [Fenced] * 3
        assert await joining.read_log(0, after=0, limit=9) == []
