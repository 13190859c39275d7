"""Large things: what a step gives may be as large as what an entity gives; what does not fit is refused at the edge."""

import asyncio

import pytest

from actorkit import ActorSystem, Rejected, Run, publish, step, workflow
from actorkit.journal.memory import MemoryJournal
from tests.workflow.kit import assert_names

pytestmark = pytest.mark.thorough

LARGEST = 999_900


@step
async def made(size: int) -> bytes:
    """So many bytes."""
    return bytes(size)


@workflow
async def adds_up(run: Run, sizes: list[int]) -> int:
    """Several of them, which are told again after the signal."""
    total = sum(len(each) for each in await asyncio.gather(*map(made, sizes)))
    return total + await run.wait(int)


@workflow
async def gives(run: Run, size: int) -> bytes:
    return await made(size)


@workflow
async def says(run: Run, parts: int) -> int:
    run.publish("begin")
    return await said(parts)


@step
async def said(parts: int) -> int:
    for _ in range(parts):
        publish(bytes(60_000))
    return parts


async def test_outcomes_as_large_as_any_reply_are_told_again() -> None:
    journal = MemoryJournal()
    async with ActorSystem(journal) as system, asyncio.timeout(60):
        run = system.get(adds_up, "a")
        await run.start([LARGEST, 10, LARGEST, LARGEST])
        while (await run.status()).phase != "waiting":
            await asyncio.sleep(0)
        await run.signal(1)
        assert await run.result() == 3 * LARGEST + 11


async def test_what_is_too_large_is_refused_at_the_edge_or_holds_the_run() -> None:
    async with ActorSystem() as system, asyncio.timeout(60):
        with pytest.raises(TypeError, match="too large"):
            system.get(adds_up, "b").start([1] * 1_000_000)
        with pytest.raises(TypeError, match="too large"):
            system.get(adds_up, "b").signal(bytes(LARGEST))
        with pytest.raises(Rejected, match="no run"):
            await system.get(adds_up, "b").result()
        held = system.get(gives, "c")
        await held.start(LARGEST)
        while (status := await held.status()).phase != "held":
            await asyncio.sleep(0)
        assert_names(status.why, "the result", "too large")
        assert len(await system.get(gives, "d")(998_000)) == 998_000


async def test_many_parts_are_stored_in_pieces() -> None:
    async with ActorSystem() as system, asyncio.timeout(60):
        run = system.get(says, "e")
        assert await run(50) == 50
        heard = [part async for part in run.parts()]
        assert [part.offset for part in heard] == list(range(51))
        assert sum(len(part.value) for part in heard[1:]) == 50 * 60_000


@workflow
async def waits_for_another(run: Run, id: str) -> int:
    return await run.get(says, id)(1)


async def test_runs_of_the_longest_ids_wait_for_each_other() -> None:
    async with ActorSystem() as system, asyncio.timeout(60):
        assert await system.get(waits_for_another, "a" * 256)("b" * 256) == 1
