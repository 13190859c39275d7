"""What nobody will publish here is read from the journal, whenever that is wanted and whatever fails meanwhile."""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any, cast

from actorkit._base.ids import shard_of
from actorkit.errors import JournalUnavailable
from actorkit.readmodel.replaying.catching_up import CatchingUp, Goal


class Journal:
    """Stands in for the reader: says what was read."""

    def __init__(self) -> None:
        self.logs: list[tuple[int, int]] = []
        self.read_all = 0
        self.streams: list[str] = []
        self.fails = 0
        self.go = asyncio.Event()
        self.go.set()

    async def follow_logs(self, ranges: Mapping[int, tuple[int, int]]) -> dict[str, int]:
        await self._may_fail()
        self.logs += [(shard, after) for shard, (after, _) in ranges.items()]
        return {}

    async def scan(self, type: str, is_wanted: Any, read: Any) -> int:
        await self._may_fail()
        self.read_all += 1
        return 0

    async def read_together(self, streams: list[str]) -> list[str]:
        return streams

    async def read_alone(self, stream: str, sequence: int, *, from_archive: bool) -> None:
        self.streams.append(stream)
        await self._may_fail()

    async def _may_fail(self) -> None:
        await asyncio.sleep(0)
        await self.go.wait()
        if self.fails:
            self.fails -= 1
            raise JournalUnavailable("the test says so")


class Reading:
    """What is under test, and what has come of it. The shards in ``awaited`` wait for a position."""

    def __init__(self, positions: Mapping[int, int] | None = None, awaited: set[int] | None = None) -> None:
        self.journal = Journal()
        self.caught_up: list[tuple[int, int, int]] = []
        self.positions = {} if positions is None else positions
        self.awaited = set() if awaited is None else awaited
        self.it = CatchingUp(cast("Any", self.journal), shards=4, alone_max=2, fatal=lambda error: None)

    def taken_over(self, shard: int, epoch: int, head: int) -> None:
        reached = partial(self.caught_up.append, (shard, epoch, head))
        self.it.read_shard(shard, Goal(head, partial(self._begin, shard), reached))

    def _begin(self, shard: int) -> dict[str, int | None] | None:
        if shard in self.awaited and shard not in self.positions:
            return None
        return {"pool/free/": self.positions.get(shard)}

    async def ended(self) -> None:
        async with asyncio.timeout(60):
            while self.it.busy:
                await asyncio.sleep(0.01)


async def test_the_log_is_read_from_where_it_is_shown() -> None:
    reading = Reading({1: 5, 2: 9})
    reading.taken_over(1, 3, 8)
    reading.taken_over(2, 4, 9)
    await reading.ended()
    assert reading.journal.logs == [(1, 5)]
    assert sorted(reading.caught_up) == [(1, 3, 8), (2, 4, 9)]


async def test_a_shard_that_is_taken_over_at_any_moment_of_the_reading_of_another_is_read() -> None:
    for turns in range(20):
        reading = Reading({1: 5, 2: 5})
        reading.taken_over(1, 1, 8)
        for _ in range(turns):
            await asyncio.sleep(0)
        reading.taken_over(2, 1, 8)
        await reading.ended()
        assert reading.caught_up == [(1, 1, 8), (2, 1, 8)]


async def test_where_nobody_knows_the_position_all_entities_are_read_after_others_had_time_to_say() -> None:
    positions: dict[int, int] = {}
    reading = Reading(positions, awaited={1, 2})
    for shard in (1, 2, 3):
        reading.taken_over(shard, 1, 8)
    await asyncio.sleep(0.5)
    assert [shard for shard, _, _ in reading.caught_up] == [3]
    positions[1] = 6
    await asyncio.sleep(0.5)
    assert reading.journal.logs == [(1, 6)]
    assert reading.journal.read_all == 1
    reading.awaited.clear()
    await reading.ended()
    assert {shard for shard, _, _ in reading.caught_up} == {1, 2, 3}
    assert reading.journal.read_all == 2


async def test_reading_that_fails_is_tried_again() -> None:
    reading = Reading({1: 5})
    reading.journal.fails = 4
    reading.taken_over(1, 3, 8)
    await reading.ended()
    assert reading.caught_up == [(1, 3, 8)]


async def test_a_shard_that_changes_hands_while_it_is_read_is_read_again() -> None:
    reading = Reading({1: 5})
    reading.journal.go.clear()
    reading.taken_over(1, 3, 8)
    await asyncio.sleep(0.1)
    reading.taken_over(1, 5, 12)
    reading.journal.go.set()
    await reading.ended()
    assert reading.caught_up == [(1, 5, 12)]
    assert reading.journal.logs == [(1, 5), (1, 5)]


async def test_a_shard_that_is_given_up_while_it_is_read_never_counts_as_caught_up() -> None:
    reading = Reading({1: 5, 2: 5})
    reading.taken_over(1, 1, 8)
    reading.taken_over(2, 1, 8)
    await asyncio.sleep(0)
    reading.it.abandon(1)
    await reading.ended()
    assert reading.caught_up == [(2, 1, 8)]


async def test_an_entity_that_is_asked_for_while_it_is_being_read_is_read_once_more() -> None:
    reading = Reading()
    reading.journal.go.clear()
    reading.it.read_entity("pool/p")
    while not reading.journal.streams:
        await asyncio.sleep(0)
    reading.it.read_entity("pool/p")
    assert reading.it.is_reading(shard_of("pool/p", 4))
    reading.journal.go.set()
    await reading.ended()
    assert reading.journal.streams == ["pool/p", "pool/p"]
    assert not reading.it.is_reading(shard_of("pool/p", 4))


async def test_an_entity_that_cannot_be_read_is_tried_again_and_holds_up_no_other() -> None:
    reading = Reading()
    reading.journal.fails = 1
    reading.it.read_entity("pool/p")
    reading.it.read_entity("pool/q")
    await reading.ended()
    assert reading.journal.streams == ["pool/p", "pool/q", "pool/p"]
