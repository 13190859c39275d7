"""An import is killed halfway and run again, beside live traffic."""

import asyncio
import sys
from statistics import mean

import pytest

from actorkit import ActorSystem, call_many
from tests.docs.pages import PROJECT
from tests.node.bulk.ledgers import Ledger

pytestmark = pytest.mark.slow

LIVE_INTERVAL_S = 0.02


async def run_import(journal, entities, *, killed_at=None):
    """Return the program's exit status, and its allocated memory blocks after each tenth."""
    arguments = "-m", "tests.node.bulk.ledgers", journal, str(entities)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, cwd=PROJECT, stdout=asyncio.subprocess.PIPE
    )
    blocks = []
    try:
        async for line in process.stdout:
            done, allocated = map(int, line.split())
            blocks.append(allocated)
            if done == killed_at:
                process.kill()
        return await process.wait(), blocks
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.parametrize(
    "entities", [1_000, pytest.param(100_000, marks=[pytest.mark.heavy, pytest.mark.timeout(900)])]
)
async def test_an_import_that_is_killed_and_run_again_ends_exact(tmp_path, entities):
    async def live_traffic():
        number = 0
        while not has_ended.is_set():
            await system.get(Ledger, f"live-{number % 50}").enter(number)
            number += 1
            await asyncio.sleep(LIVE_INTERVAL_S)
        return number

    journal = f"sqlite:///{tmp_path}/journal.db"
    has_ended = asyncio.Event()
    async with ActorSystem(journal, shards=8) as system:
        await system.get(Ledger, "0").entered()
        traffic = asyncio.create_task(live_traffic())
        try:
            status, _ = await run_import(journal, entities, killed_at=entities // 2)
            assert status != 0
            assert await system.get(Ledger, "0").entered() == [0]
            assert await system.get(Ledger, str(entities - 1)).entered() == []
            status, blocks = await run_import(journal, entities)
        finally:
            has_ended.set()
            live_calls = await traffic
        assert status == 0
        assert len(blocks) == 10
        # The count rises and falls by about 25,000. At full size, one leaked block for each call adds 50,000 here.
        assert mean(blocks[5:]) - mean(blocks[:5]) < 25_000
        imported = call_many(system.get(Ledger, str(number)).entered() for number in range(entities))
        assert [outcome.reply async for outcome in imported] == [[number] for number in range(entities)]
        live = call_many(system.get(Ledger, f"live-{number}").entered() for number in range(50))
        assert sum([len(outcome.reply) async for outcome in live]) == live_calls
        print(f"{live_calls} live calls, allocated blocks: {blocks}")
