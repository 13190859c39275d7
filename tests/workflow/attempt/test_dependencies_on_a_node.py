"""Dependencies, plain def steps and channels under ``actorkit node``, with a client in another process."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from actorkit import ActorSystem, Run, dependency, inject, publish, step, workflow

pytestmark = pytest.mark.slow


@dependency
async def process_id() -> AsyncIterator[int]:
    yield os.getpid()
    print("dependency closed")


@step(name="dependencies-where")
def where(pid: int = inject(process_id)) -> int:
    publish(pid, channel="pid")
    return pid


@workflow(name="dependencies-on-a-node")
async def on_a_node(run: Run) -> int:
    return await where()


async def test_a_node_opens_its_own_dependencies_and_closes_them_at_sigterm(tmp_path):
    journal = f"sqlite:///{tmp_path}/journal.db"
    node = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "_actorkit_main", "node", __name__, "--journal", journal, "--operations", ""),
        cwd=Path(__file__).parents[3],
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(100):
            assert b"dependencies-on-a-node" in await node.stdout.readline()
            assert b"new, empty journal" in await node.stdout.readline()
            async with ActorSystem(journal, owns=False) as client:
                run = client.get(on_a_node, "r")
                assert await run() == node.pid
                assert [part async for part in run.parts(channel="pid")] == [(0, node.pid)]
            node.terminate()
            assert await node.stdout.read() == b"dependency closed\n"
            assert await node.wait() == 0
    finally:
        if node.returncode is None:
            node.kill()
            await node.wait()
