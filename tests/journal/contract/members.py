"""The contract of cluster membership and shard ownership, as tests."""

import pytest

from actorkit.journal.protocols import Fenced, Store
from actorkit.journal.records import Acquired, Appended, Held
from tests.journal.contract.kit import OWNER, SHARDS, StoreSpec, some_append

OTHER = "node-2#b"


@pytest.mark.asyncio
class MemberSpec(StoreSpec):
    """The tests that every ``MemberStore`` must pass. ``JournalSpec`` includes them."""

    async def test_members_are_told_of_each_other_in_the_order_of_joining(self, store: Store) -> None:
        large = b"\x00\xff" * 40_000
        await store.heartbeat(OTHER, b"second", joins=True)
        (first, second) = await store.heartbeat(OWNER, large)
        assert (first.member, first.record, second.member, second.record) == (OWNER, large, OTHER, b"second")
        assert first.number < second.number

    async def test_each_announcement_raises_the_beats(self, store: Store) -> None:
        (before,) = await store.heartbeat(OWNER, b"same")
        (after,) = await store.heartbeat(OWNER, b"same", joins=True)
        assert (after.beats, after.number) == (before.beats + 1, before.number)

    async def test_who_is_no_member_becomes_one_only_by_joining(self, store: Store) -> None:
        assert [each.member for each in await store.heartbeat(OTHER, b"")] == [OWNER]
        assert [each.member for each in await store.heartbeat(OTHER, b"", joins=True)] == [OWNER, OTHER]

    async def test_who_has_stood_still_is_gone_and_their_shards_are_free(self, store: Store) -> None:
        await store.heartbeat(OTHER, b"", joins=True)
        (still, _) = await store.heartbeat(OTHER, b"")
        assert await store.acquire([1], owner=OTHER) == [Held(1, 1, OWNER)]
        left = await store.heartbeat(OTHER, b"", gone=[(OWNER, still.beats)])
        assert [each.member for each in left] == [OTHER]
        assert await store.acquire([1], owner=OTHER) == [Acquired(1, 2, 0)]
        assert (await store.status([2]))[0].owner == ""

    async def test_who_has_announced_itself_meanwhile_is_not_gone(self, store: Store) -> None:
        await store.heartbeat(OTHER, b"", joins=True)
        (seen, _) = await store.heartbeat(OTHER, b"")
        await store.heartbeat(OWNER, b"")
        left = await store.heartbeat(OTHER, b"", gone=[(OWNER, seen.beats), ("nobody", 1)])
        assert [each.member for each in left] == [OWNER, OTHER]

    async def test_who_departs_leaves_its_shards_to_others_at_once(self, store: Store) -> None:
        await store.heartbeat(OTHER, b"", joins=True)
        await store.leave(OWNER)
        await store.leave(OWNER)
        got = await store.acquire(range(SHARDS), owner=OTHER)
        assert got == [Acquired(shard, 2, 0) for shard in range(SHARDS)]

    async def test_who_is_no_member_is_given_nothing(self, store: Store) -> None:
        await store.release({0: 1}, owner=OWNER)
        assert await store.acquire([0, 1], owner=OTHER) == [Held(0, 1, ""), Held(1, 1, OWNER)]
        await store.leave(OWNER)
        assert await store.acquire([0, 1], owner=OWNER) == [Held(0, 1, ""), Held(1, 1, "")]

    async def test_the_epoch_still_fences_when_its_owner_is_gone(self, store: Store) -> None:
        """No member has acquired the shard yet, so appends that were in flight are still valid."""
        await store.leave(OWNER)
        assert await store.append([some_append(0)]) == [Appended(1)]
        await store.heartbeat(OTHER, b"", joins=True)
        await store.acquire([0], owner=OTHER)
        assert await store.append([some_append(1)]) == [Fenced(2)]

    async def test_a_member_that_comes_again_has_none_of_its_shards(self, store: Store) -> None:
        """A new incarnation of a member does not own the previous one's shards."""
        await store.leave(OWNER)
        await store.heartbeat("node-1#c", b"", joins=True)
        assert {status.owner for status in await store.status()} == {""}

    async def test_releasing_frees_at_once(self, store: Store) -> None:
        await store.heartbeat(OTHER, b"", joins=True)
        await store.release({0: 1, 1: 5}, owner=OWNER)
        await store.release({2: 1}, owner=OTHER)
        got = await store.acquire([0, 1, 2], owner=OTHER)
        assert [type(answer) for answer in got] == [Acquired, Held, Held]

    async def test_acquiring_ones_own_shard_raises_the_epoch(self, store: Store) -> None:
        await store.append([some_append(0)])
        assert await store.acquire([0, 3], owner=OWNER) == [Acquired(0, 2, 1), Acquired(3, 2, 0)]

    async def test_status(self, store: Store) -> None:
        await store.append([some_append(0), some_append(1)])
        await store.release({3: 1}, owner=OWNER)
        first, last = await store.status([3, 0])
        assert (first.shard, first.owner, first.epoch, first.head) == (3, "", 1, 0)
        assert (last.shard, last.owner, last.epoch, last.head) == (0, OWNER, 1, 2)

    async def test_a_feature_is_listed_once_it_is_used_and_members_go_on(self, store: Store) -> None:
        assert await store.features() == frozenset()
        for _ in range(2):
            await store.use_feature("deletion")
        assert await store.features() == {"deletion"}
        assert [each.member for each in await store.heartbeat(OTHER, b"", joins=True)] == [OWNER, OTHER]
