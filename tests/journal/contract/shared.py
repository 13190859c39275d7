"""The contract of a journal that several processes have open, as tests. ``JournalSpec`` includes it.

One store alone cannot show that fencing works, because it may simply remember the epochs that it has granted. So these
tests open two stores on the same data, and overlap their calls.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from actorkit.journal.protocols import Fenced, Store
from actorkit.journal.records import Acquired, Appended, AppendResult, Conflict, Outdated, Promise, Sending, Settlement
from tests.journal.contract.kit import OWNER, SHARDS, MakeStore, StoreSpec, owing, some_append, take_shards
from tests.journal.contract.promises import fulfilling, pending, promises_of, promising

_ROUNDS = 25


@pytest.mark.asyncio
class SharedSpec(StoreSpec):
    """The tests that a ``Store`` must pass if several processes may open it."""

    @pytest_asyncio.fixture
    async def other(self, make: MakeStore, store: Store) -> AsyncIterator[Store]:
        """A second store on the same data as ``store``, as another process would open it."""
        if not store.capabilities.multi_process:
            pytest.skip("not durable, so that only one process may open it")
        other = make()
        await other.open(None)
        yield other
        await other.close()

    async def test_members_that_announce_themselves_at_once_are_all_told_of_each_other(
        self, store: Store, other: Store
    ) -> None:
        names = [f"node-{number}#x" for number in range(2, 2 + _ROUNDS)]
        joining = [(store, other)[number % 2].heartbeat(name, b"", joins=True) for number, name in enumerate(names)]
        seen = await asyncio.gather(*joining)
        everybody = await store.heartbeat(OWNER, b"")
        assert sorted(each.member for each in everybody) == sorted([OWNER, *names])
        numbers = {each.member: each.number for each in everybody}
        assert len(set(numbers.values())) == len(numbers)
        for name, members in zip(names, seen, strict=True):
            # Each member sees all members that joined before it.
            before = {each for each, number in numbers.items() if number <= numbers[name]}
            assert before <= {each.member for each in members}, f"{name} was not told of all that were there"
        again = await asyncio.gather(
            *((store, other)[number % 2].heartbeat(name, b"") for number, name in enumerate(names))
        )
        assert all({each.member for each in members} == set(numbers) for members in again)

    async def test_a_member_that_several_say_is_gone_is_gone_for_all_of_them(self, store: Store, other: Store) -> None:
        for name in ("node-2#b", "node-3#c"):
            await store.heartbeat(name, b"", joins=True)
        for number in range(_ROUNDS):
            still = f"still-{number}"
            await store.heartbeat(still, b"", joins=True)
            left = await asyncio.gather(
                store.heartbeat("node-2#b", b"", gone=[(still, 1)]), other.heartbeat("node-3#c", b"", gone=[(still, 1)])
            )
            assert [[each.member for each in members] for members in left] == [[OWNER, "node-2#b", "node-3#c"]] * 2

    async def test_of_two_members_that_say_each_other_is_gone_one_stays(self, store: Store, other: Store) -> None:
        """Two members report each other as gone when both have stalled, and resume at the same moment."""
        for number in range(_ROUNDS):
            first, second = f"first-{number}", f"second-{number}"
            for name in (first, second):
                await store.heartbeat(name, b"", joins=True)
            left = await asyncio.gather(
                store.heartbeat(first, b"", gone=[(second, 1)]), other.heartbeat(second, b"", gone=[(first, 1)])
            )
            names = [[each.member for each in members] for members in left]
            assert names in ([[OWNER, first]] * 2, [[OWNER, second]] * 2)
            await store.leave(names[0][1])

    async def test_of_two_members_that_want_a_shard_one_has_it(self, store: Store, other: Store) -> None:
        wanting = {"node-2#b": store, "node-3#c": other}
        for name, each in wanting.items():
            await each.heartbeat(name, b"", joins=True)
        await store.leave(OWNER)
        for _ in range(_ROUNDS):
            answers = await asyncio.gather(*(each.acquire(range(SHARDS), owner=name) for name, each in wanting.items()))
            owners = [status.owner for status in await store.status()]
            for name, got in zip(wanting, answers, strict=True):
                assert [isinstance(answer, Acquired) for answer in got] == [owner == name for owner in owners]
            epochs = {status.shard: status.epoch for status in await other.status()}
            for name, each in wanting.items():
                await each.release(epochs, owner=name)

    async def test_an_epoch_that_another_process_was_given_fences(self, store: Store, other: Store) -> None:
        assert await store.append([some_append(0), some_append(0, stream="pool/b", shard=1)]) == [Appended(1)] * 2
        await store.release({0: 1}, owner=OWNER)
        assert await take_shards(other, [0], owner="node-2#b") == [Acquired(0, 2, 1)]
        late = [some_append(1), some_append(1, stream="pool/b", shard=1)]
        assert await store.append(late) == [Fenced(2), Appended(2)]
        assert await other.append([some_append(1, epoch=2)]) == [Appended(2)]
        assert await store.append([some_append(2), some_append(2, epoch=2)]) == [Fenced(2), Appended(3)]

    async def test_an_append_that_comes_alone_is_fenced_too(self, store: Store, other: Store) -> None:
        """An engine may have a faster path for a batch of one append."""
        for n in range(3):
            assert await store.append([some_append(n)]) == [Appended(n + 1)]
        await store.release({0: 1}, owner=OWNER)
        assert await take_shards(other, [0], owner="node-2#b") == [Acquired(0, 2, 3)]
        assert await store.append([some_append(3)]) == [Fenced(2)]
        assert await other.append([some_append(3, epoch=2)]) == [Appended(4)]

    async def test_appends_that_come_alone_from_two_processes_build_on_each_other(
        self, store: Store, other: Store
    ) -> None:
        for n in range(3):
            assert await store.append([some_append(n)]) == [Appended(2 * n + 1)]
            assert await other.append([some_append(n, stream="pool/b")]) == [Appended(2 * n + 2)]

    async def test_nothing_is_stored_under_an_old_epoch_after_the_new_one_was_given(
        self, store: Store, other: Store
    ) -> None:
        """The successor reads as soon as it has its epoch, so it would miss anything that was stored later."""
        stores, epoch, sequence = (store, other), 1, 0
        for number in range(_ROUNDS):
            old, new = stores[number % 2], stores[1 - number % 2]
            batches = [[some_append(sequence + n, epoch=epoch)] for n in range(4)]
            appending = [asyncio.ensure_future(old.append(batch)) for batch in batches]
            for _ in range(number % 7):
                await asyncio.sleep(0)
            (acquired,) = await new.acquire([0], owner=OWNER)
            assert isinstance(acquired, Acquired)
            results: list[AppendResult] = [result for each in await asyncio.gather(*appending) for result in each]
            stored = [result.position for result in results if isinstance(result, Appended)]
            assert all(position <= acquired.head for position in stored), f"round {number}: stored after the hand-over"
            log = await new.read_log(0, after=0, limit=10_000)
            assert len(log) == acquired.head == sequence + len(stored)
            epoch, sequence = acquired.epoch, acquired.head

    async def test_an_epoch_that_another_process_was_given_outdates_promises(self, store: Store, other: Store) -> None:
        await promises_of(store)
        promise = Promise(1, 1, "pool/b", b"body")
        for n in range(2):
            assert await store.append([promising(some_append(n), promise)]) == [Appended(n + 1)]
            assert await pending(other) == [("pool/b", b"body")]
            assert await store.append([fulfilling(some_append(n, stream="pool/b", shard=1))]) == [Appended(n + 1)]
        await other.acquire([1], owner=OWNER)
        assert await store.append([promising(some_append(2), promise)]) == [Outdated((1,))]
        # A remembered epoch must not reject a newer promise either.
        await other.acquire([1], owner=OWNER)
        assert await store.append([promising(some_append(2), Promise(1, 3, "pool/b", b"new"))]) == [Appended(3)]
        assert await other.append([fulfilling(some_append(2, stream="pool/b", shard=1, epoch=3))]) == [Appended(3)]
        assert await pending(store) == []

    async def test_a_new_owner_finds_every_promise_of_the_old_epoch(self, store: Store, other: Store) -> None:
        """The successor reads the promises once, so a promise that is stored later would never be fulfilled."""
        await promises_of(store)
        stored: set[str] = set()
        for number in range(_ROUNDS):
            names = [f"pool/{number}-{n}" for n in range(4)]
            batches = [
                [promising(some_append(0, stream=name), Promise(1, number + 1, f"{name}b", b""))] for name in names
            ]
            appending = [asyncio.ensure_future(store.append(batch)) for batch in batches]
            if number % 2:
                await asyncio.wait(appending, return_when=asyncio.FIRST_COMPLETED)
            await other.acquire([1], owner=OWNER)
            found = {stream for stream, _ in await pending(other)}
            for name, (result,) in zip(names, await asyncio.gather(*appending), strict=True):
                if result != Outdated((1,)):
                    assert isinstance(result, Appended), result
                    stored.add(f"{name}b")
            assert found == stored, f"round {number}: stored after the hand-over"

    async def test_two_processes_under_one_epoch_build_on_each_other(self, store: Store, other: Store) -> None:
        """Two processes should never share an epoch, but if they do, the log stays consistent."""

        async def write(store: Store, stream: str) -> None:
            for number in range(_ROUNDS):
                (result,) = await store.append([some_append(number, stream=stream)])
                assert isinstance(result, Appended), result

        await asyncio.gather(write(store, "pool/a"), write(other, "pool/b"))
        log = await store.read_log(0, after=0, limit=1000)
        assert [record.position for record in log] == list(range(1, 2 * _ROUNDS + 1))
        assert await store.append([some_append(0, stream="pool/b")]) == [Conflict(_ROUNDS)]
        assert await other.append([some_append(_ROUNDS, stream="pool/a")]) == [Appended(2 * _ROUNDS + 1)]
        # Each store has just written the stream itself, and must not trust its cached sequence.
        for more, writer in enumerate((store, other, store), 1):
            assert await writer.append([some_append(_ROUNDS + more)]) == [Appended(2 * _ROUNDS + 1 + more)]
        # The same holds when the store learns through another stream that the shard has advanced.
        both = await other.append([some_append(_ROUNDS + 4), some_append(0, stream="pool/new")])
        assert both == [Appended(2 * _ROUNDS + 5), Appended(2 * _ROUNDS + 6)]

    async def test_messages_between_processes_are_all_delivered_once(self, store: Store, other: Store) -> None:
        """The receiver empties the channel while the sender adds to it. No message may be left without a channel."""

        async def send() -> None:
            for number in range(_ROUNDS):
                await store.append([owing(sends=(Sending("pool/b", b"%d" % number),))])

        async def receive() -> list[bytes]:
            received: list[bytes] = []
            while len(received) < _ROUNDS:
                page = await other.read_due([0], until_us=1000, limit=9, skip=())
                for number, call in (call for item in page.items for call in item.calls):
                    settling = owing(stream="pool/b", shard=1, settles=Settlement("pool/a", number))
                    assert isinstance((await other.append([settling]))[0], Appended)
                    received.append(call)
            return received

        async with asyncio.timeout(30):
            _, received = await asyncio.gather(send(), receive())
        assert received == [b"%d" % number for number in range(_ROUNDS)]
        page = await store.read_due([0], until_us=1000, limit=9, skip=())
        assert not page.items
