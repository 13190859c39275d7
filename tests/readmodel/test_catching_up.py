"""What nobody will publish here is read from the journal, whenever that is wanted and whatever fails meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, cast

from actorkit.errors import JournalUnavailable
from actorkit.readmodel.catching_up import CatchingUp


class Journal:
    """Stands in for the reader and its store: says what was read."""

    shards = 4

    def __init__(self) -> None:
        self.logs: list[tuple[int, int]] = []
        self.read_all = 0
        self.streams: list[str] = []
        self.fails = 0
        self.go = asyncio.Event()
        self.go.set()

    async def read_log(self, shard: int, *, after: int) -> None:
        await self._may_fail()
        self.logs.append((shard, after))

    async def read_streams(self, where: Any) -> int:
        await self._may_fail()
        self.read_all += 1
        return 0

    async def read_stream(self, stream: str) -> bool:
        self.streams.append(stream)
        await self._may_fail()
        return True

    async def _may_fail(self) -> None:
        await asyncio.sleep(0)
        await self.go.wait()
        if self.fails:
            self.fails -= 1
            raise JournalUnavailable("the test says so")


class Reading:
    """What is under test, and what has come of it."""

    def __init__(self, positions: Mapping[int, int] | None = None, told: frozenset[int] = frozenset()) -> None:
        self.journal = Journal()
        self.caught_up: list[tuple[int, int, int]] = []
        self.it = CatchingUp(
            cast("Any", self.journal),
            cast("Any", self.journal),
            position=({} if positions is None else positions).get,
            expects_document=lambda shard: shard in told,
            caught_up=lambda shard, epoch, head: self.caught_up.append((shard, epoch, head)),
            wait_max_s=2.0,
            fatal=lambda error: None,
        )

    async def ended(self) -> None:
        async with asyncio.timeout(60):
            while self.it.busy:
                await asyncio.sleep(0.01)


async def test_the_log_is_read_from_where_it_is_shown() -> None:
    reading = Reading({1: 5, 2: 9})
    reading.it.taken_over(1, 3, 8)
    reading.it.taken_over(2, 4, 9)
    await reading.ended()
    assert reading.journal.logs == [(1, 5)]
    assert sorted(reading.caught_up) == [(1, 3, 8), (2, 4, 9)]


async def test_a_shard_that_is_taken_over_at_any_moment_of_the_reading_of_another_is_read() -> None:
    for turns in range(20):
        reading = Reading({1: 5, 2: 5})
        reading.it.taken_over(1, 1, 8)
        for _ in range(turns):
            await asyncio.sleep(0)
        reading.it.taken_over(2, 1, 8)
        await reading.ended()
        assert reading.caught_up == [(1, 1, 8), (2, 1, 8)]


async def test_where_nobody_knows_the_position_all_entities_are_read_after_others_had_time_to_say() -> None:
    positions: dict[int, int] = {}
    reading = Reading(positions, told=frozenset({1, 2}))
    for shard in (1, 2, 3):
        reading.it.taken_over(shard, 1, 8)
    await asyncio.sleep(0.5)
    assert [shard for shard, _, _ in reading.caught_up] == [3]
    positions[1] = 6
    await asyncio.sleep(0.5)
    assert reading.journal.logs == [(1, 6)]
    assert reading.journal.read_all == 1
    await asyncio.sleep(2.0)
    assert {shard for shard, _, _ in reading.caught_up} == {1, 2, 3}
    assert reading.journal.read_all == 2


async def test_reading_that_fails_is_tried_again() -> None:
    reading = Reading({1: 5})
    reading.journal.fails = 4
    reading.it.taken_over(1, 3, 8)
    await reading.ended()
    assert reading.caught_up == [(1, 3, 8)]


async def test_a_shard_that_changes_hands_while_it_is_read_is_read_again() -> None:
    reading = Reading({1: 5})
    reading.it.taken_over(1, 3, 8)
    await asyncio.sleep(0)
    reading.it.taken_over(1, 5, 12)
    await reading.ended()
    assert reading.caught_up == [(1, 5, 12)]
    assert reading.journal.logs == [(1, 5), (1, 8)]


async def test_what_was_read_once_need_not_be_read_again_when_the_shard_comes_back() -> None:
    reading = Reading()
    reading.it.taken_over(1, 1, 5)
    await reading.ended()
    reading.it.taken_over(1, 3, 7)
    await reading.ended()
    assert reading.journal.read_all == 1
    assert reading.journal.logs == [(1, 5)]


async def test_an_entity_that_is_asked_for_while_it_is_being_read_is_read_once_more() -> None:
    reading = Reading()
    reading.journal.go.clear()
    reading.it.read_entity("pool/p")
    while not reading.journal.streams:
        await asyncio.sleep(0)
    reading.it.read_entity("pool/p")
    assert reading.it.in_doubt
    reading.journal.go.set()
    await reading.ended()
    assert reading.journal.streams == ["pool/p", "pool/p"]
    assert not reading.it.in_doubt


async def test_an_entity_that_cannot_be_read_is_tried_again_and_holds_up_no_other() -> None:
    reading = Reading()
    reading.journal.fails = 1
    reading.it.read_entity("pool/p")
    reading.it.read_entity("pool/q")
    await reading.ended()
    assert reading.journal.streams == ["pool/p", "pool/q", "pool/p"]
