"""Leases: shards are acquired, confirmed and given up, against a store that is slow, hangs or has them for others."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Any

import pytest
from structlog.testing import capture_logs

from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import Append, Appended, Fenced, NewEvent
from actorkit.sharding.leases import Leases
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard
from tests.persistence.actors import Account
from tests.persistence.kit import Nodes, eventually, turns

SETTINGS = ShardingSettings()
SHARDS = 8


class SlowStore:
    """Carries each request out after its delay, whether or not anybody still waits for the answer."""

    def __init__(self) -> None:
        self.inner: Any = MemoryJournal()
        self.delays: deque[tuple[float, float]] = deque()
        """For the next requests: how long until it is carried out, and from then until it is answered."""
        self.asked: list[tuple[str, float]] = []
        self.fails = False

    async def _request(self, how: str, *args: Any, **named: Any) -> Any:
        loop = asyncio.get_running_loop()
        self.asked.append((how, loop.time()))
        if self.fails:
            raise JournalUnavailable("cut off")
        until_done_s, until_answered_s = self.delays.popleft() if self.delays else (0.0, 0.0)

        async def carry_out() -> Any:
            await asyncio.sleep(until_done_s)
            answer = await getattr(self.inner, how)(*args, **named)
            await asyncio.sleep(until_answered_s)
            return answer

        return await asyncio.shield(loop.create_task(carry_out()))

    async def acquire(self, *args: Any, **how: Any) -> Any:
        return await self._request("acquire", *args, **how)

    async def release(self, *args: Any, **how: Any) -> Any:
        return await self._request("release", *args, **how)

    async def status(self, *args: Any, **how: Any) -> Any:
        return await self.inner.status(*args, **how)


class Process:
    """The leases of one process, which is a member as the test has it, and what they have told its region."""

    def __init__(self) -> None:
        self.store = SlowStore()
        self.owner = "this one"
        self.is_member = True
        self.looks = 0
        self.lost: list[int] = []
        self.leases = Leases(
            self.store,  # type: ignore[arg-type]
            membership=self,
            settings=SETTINGS,
            acquired=lambda shard, unbroken, head: None,
            lost=self._lost,
            fatal=lambda error: None,
        )
        self.when_lost = self.leases.want

    def valid(self) -> bool:
        return self.is_member

    def look(self) -> None:
        self.looks += 1

    def _lost(self, shard: Shard) -> None:
        self.lost.append(shard.shard)
        self.when_lost(shard)

    async def join(self, member: str) -> None:
        await self.store.inner.announce(member, b"", joins=True)

    def want(self, number: int = 1) -> Shard:
        shard = Shard(number, self.leases, self.valid)
        self.leases.want(shard)
        return shard

    async def own(self, *numbers: int) -> list[Shard]:
        shards = [self.want(number) for number in numbers]
        await eventually(lambda: all(shard.ready for shard in shards))
        return shards

    async def epoch(self, number: int = 1) -> int:
        [status] = await self.store.inner.status([number])
        return int(status.epoch)

    async def owners(self, *numbers: int) -> set[str]:
        return {status.owner for status in await self.store.inner.status(numbers or None)}

    async def append(self, shard: Shard, epoch: int) -> Any:
        event = NewEvent("happened", 1, b"\x80")
        [status] = await self.store.inner.status([shard.shard])
        stream = f"x/{status.head}"
        [result] = await self.store.inner.append([Append(shard.shard, epoch, stream, 0, (event,), 0, b"", None, None)])
        return result


@pytest.fixture
async def process() -> AsyncIterator[Process]:
    process = Process()
    await process.store.inner.open(SHARDS)
    await process.join(process.owner)
    process.leases.start()
    yield process
    await process.leases.stop()


# ----------------------------------------------------------------------------------------------------------- acquiring


async def test_an_acquisition_that_is_answered_after_it_was_given_up_is_not_assumed(process: Process) -> None:
    """The store carries it out at once and answers late: the epoch is raised, and nobody here writes under it."""
    process.store.delays.append((0.0, 10.0))
    shard = process.want()
    await asyncio.sleep(SETTINGS.acquire_timeout_s - 0.1)
    assert not shard.ready
    assert await process.epoch() == 1
    await eventually(lambda: shard.ready)
    assert shard.epoch == await process.epoch() == 2
    await asyncio.sleep(20)
    assert (shard.epoch, shard.ready, process.lost) == (2, True, []), "the late answer has changed nothing"
    assert isinstance(await process.append(shard, 1), Fenced)
    assert isinstance(await process.append(shard, 2), Appended)


async def test_an_acquisition_that_is_carried_out_after_a_later_one_only_costs_another(process: Process) -> None:
    process.store.delays.append((10.0, 0.0))
    shard = process.want()
    await eventually(lambda: shard.ready)
    assert shard.epoch == await process.epoch() == 1
    await asyncio.sleep(10)
    assert await process.epoch() == 2
    assert isinstance(await process.append(shard, 1), Fenced)
    assert await shard.settle_doubt(1)
    assert shard.epoch == 3
    assert shard.unbroken_since == 3, "memory from before does not count"
    assert isinstance(await process.append(shard, 3), Appended)


async def test_a_store_that_fails_is_asked_with_growing_pauses(process: Process) -> None:
    process.store.fails = True
    shard = process.want()
    await asyncio.sleep(20)
    assert 10 < len(process.store.asked) <= 25
    process.store.fails = False
    await eventually(lambda: shard.ready)


async def test_shards_of_others_are_asked_for_at_one_pace_however_many_are_wanted(process: Process) -> None:
    await process.join("another one")
    await process.store.inner.acquire(list(range(SHARDS)), owner="another one")
    for number in range(SHARDS):
        process.want(number)
        await asyncio.sleep(0.0013)
    await asyncio.sleep(1)
    process.store.asked.clear()
    await asyncio.sleep(10)
    assert len(process.store.asked) <= 10 / SETTINGS.acquire_retry_s


async def test_whoever_has_the_shards_is_named_once_and_then_rarely(process: Process) -> None:
    await process.join("another one")
    await process.store.inner.acquire(list(range(SHARDS)), owner="another one")
    with capture_logs() as lines:
        for number in range(SHARDS):
            process.want(number)
        await asyncio.sleep(50)
        [line] = [line for line in lines if line["event"] == "leases.waiting"]
        assert line["log_level"] == "info"
        assert line["owners"] == ["another one"]
        assert line["shards"] == SHARDS
        assert process.leases.held_by == dict.fromkeys(range(SHARDS), "another one")
        await asyncio.sleep(100)
        assert len([line for line in lines if line["event"] == "leases.waiting"]) == 3
    await process.store.inner.depart("another one")
    await eventually(lambda: not process.leases._wanted)
    assert process.leases.held_by == {}


async def test_a_node_that_is_no_member_yet_acquires_nothing_until_it_is_one(process: Process) -> None:
    process.owner, member = "", process.owner
    shard = process.want()
    await asyncio.sleep(10)
    assert process.store.asked == []
    process.owner = member
    process.leases.confirmed()
    await eventually(lambda: shard.ready)


async def test_what_was_acquired_for_a_life_that_has_ended_is_acquired_again_for_the_next(process: Process) -> None:
    process.store.delays.append((0.0, 1.0))
    shard = process.want()
    await turns()
    await process.store.inner.depart(process.owner)
    process.owner = "its next life"
    process.leases.excluded()
    await process.join(process.owner)
    process.leases.confirmed()
    await eventually(lambda: shard.ready)
    assert shard.epoch == await process.epoch() == 2
    assert await process.owners(1) == {"its next life"}


async def test_calls_end_in_time_and_are_served_again_although_acquiring_hangs(nodes: Nodes) -> None:
    journal = nodes.journal()
    acquire, hung = journal.acquire, asyncio.Event()

    async def hang(*args: Any, **how: Any) -> Any:
        hung.set()
        await asyncio.get_running_loop().create_future()

    journal.acquire = hang  # type: ignore[method-assign]
    system = await nodes.start(journal, shards=1)
    first = asyncio.ensure_future(system.get(Account, "a").put.options(deadline_s=60)(1))
    await hung.wait()
    journal.acquire = acquire  # type: ignore[method-assign]
    begun_s = asyncio.get_running_loop().time()
    assert await first == 1
    assert asyncio.get_running_loop().time() - begun_s <= SETTINGS.acquire_timeout_s + 0.5


# ---------------------------------------------------------------------------------------------------------- confirming


async def test_what_rests_on_memory_waits_until_the_node_is_known_to_be_a_member(process: Process) -> None:
    [shard] = await process.own(1)
    process.is_member = False
    told: list[bool] = []
    shard.confirm(shard.epoch, told.append)
    assert process.looks == 1, "which is found out at once"
    process.leases.confirmed()
    assert told == [], "the answer of the store came too late"
    process.is_member = True
    process.leases.confirmed()
    assert told == [True]


async def test_nothing_in_memory_counts_once_the_node_was_excluded(process: Process) -> None:
    shards = await process.own(1, 2)
    told: list[bool] = []
    for shard in shards:
        shard.confirm(shard.epoch, told.append)
    process.leases.excluded()
    assert told == [False, False]
    assert process.lost == [1, 2]
    await eventually(lambda: all(shard.ready for shard in shards))
    assert [shard.unbroken_since for shard in shards] == [2, 2]


async def test_who_is_told_of_a_loss_may_want_other_shards_no_more(process: Process) -> None:
    shards = await process.own(1, 2)
    for shard in shards:
        # Its epoch is to be raised.
        process.leases.want(shard)
    process.when_lost = process.leases.unwant
    process.leases.excluded()
    assert process.lost == [1, 2]


async def test_one_that_fails_when_told_keeps_nobody_else_from_being_told(process: Process) -> None:
    [shard, other] = await process.own(1, 2)
    told: list[bool] = []

    def fail(still_counts: bool) -> None:
        raise ZeroDivisionError

    shard.confirm(shard.epoch, fail)
    shard.confirm(shard.epoch, told.append)
    other.confirm(other.epoch, told.append)
    process.leases.confirmed()
    assert told == [True, True]


async def test_raising_ones_own_epoch_confirms_memory_of_the_epoch_before(process: Process) -> None:
    [shard] = await process.own(1)
    before = shard.epoch
    told: list[bool] = []
    shard.confirm(before, told.append)
    assert await shard.settle_doubt(before)
    await turns()
    assert shard.epoch == before + 1
    assert told == [True]


async def test_a_later_epoch_does_not_confirm_memory_of_one_before_which_others_may_have_written(
    process: Process,
) -> None:
    [shard] = await process.own(1)
    before = shard.epoch
    process.leases.excluded()
    await eventually(lambda: shard.ready)
    told: list[bool] = []
    shard.confirm(before, told.append)
    shard.confirm(shard.epoch, told.append)
    process.leases.confirmed()
    assert told == [False, True]


# ----------------------------------------------------------------------------------------------------------- giving up


async def test_giving_leases_up_has_an_end_although_the_store_hangs(process: Process) -> None:
    await process.own(1)
    process.store.delays.extend([(1_000.0, 0.0)] * 3)
    begun_s = asyncio.get_running_loop().time()
    await process.leases.stop()
    assert asyncio.get_running_loop().time() - begun_s <= SETTINGS.acquire_timeout_s + 0.1
    process.store.delays.clear()


async def test_shards_that_are_given_up_at_once_or_meanwhile_go_to_the_store_together(process: Process) -> None:
    shards = await process.own(*range(SHARDS))
    process.store.asked.clear()
    process.store.delays.append((1.0, 0.0))
    first = [asyncio.create_task(process.leases.release([shard])) for shard in shards[:3]]
    await turns()
    second = [asyncio.create_task(process.leases.release([shard])) for shard in shards[3:]]
    await asyncio.gather(*first)
    assert not any(task.done() for task in second), "theirs has only just been asked for"
    await asyncio.gather(*second)
    assert [how for how, _ in process.store.asked].count("release") == 2
    assert await process.owners() == {""}


async def test_a_shard_is_given_up_although_the_request_with_which_it_went_came_to_nothing(process: Process) -> None:
    one, other = await process.own(1, 2)
    process.store.delays.append((1_000.0, 0.0))
    begun_s = asyncio.get_running_loop().time()
    first = asyncio.create_task(process.leases.release([one]))
    await asyncio.sleep(SETTINGS.acquire_timeout_s - 0.1)
    await asyncio.gather(first, process.leases.release([other]))
    assert asyncio.get_running_loop().time() - begun_s <= SETTINGS.acquire_timeout_s + 0.1
    process.leases.confirmed()
    await turns()
    assert await process.owners(1, 2) == {""}, "what it has only by the store's account is compared"


async def test_what_could_not_be_given_up_takes_no_later_lease_away(process: Process) -> None:
    shard, other = await process.own(1, 2)
    process.store.delays.append((1_000.0, 0.0))
    await process.leases.release([shard])
    process.leases.want(shard)
    await eventually(lambda: shard.ready)
    await process.leases.release([other])
    process.leases.confirmed()
    await turns()
    assert shard.ready
    assert process.lost == []
    assert await process.owners(1) == {process.owner}
    assert await process.owners(2) == {""}
