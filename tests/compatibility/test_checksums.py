"""A journal that 0.4.0 has written without checksums gets them, and stays whole."""

import asyncio
import os
import sys

import pytest

from tests.compatibility.history import unpack_release
from tests.replication.kit import cli

pytestmark = [pytest.mark.slow, pytest.mark.old_release, pytest.mark.asyncio]

PROGRAM = """
import asyncio, sys
from actorkit import ActorSystem, Event, PersistentActor, State, SystemSettings, applies, command
from actorkit.cluster.settings import ClusterSettings

class Added(Event):
    pass

class Count(State):
    count: int = 0

    @applies(Added)
    def added(self, event: Added) -> None:
        self.count += 1

class Tally(PersistentActor[Count, Added]):
    @command
    def add(self) -> int:
        self.emit(Added())
        return self.state.count

async def main():
    settings = SystemSettings(cluster=ClusterSettings(lease_s=60))
    async with ActorSystem(sys.argv[1], shards=4, settings=settings) as system:
        tallies = [system.get(Tally, str(n)) for n in range(8)]
        while await asyncio.to_thread(sys.stdin.readline):
            for tally in tallies:
                await tally.add()
            print(*set(await system.atomically(*(tally.add() for tally in tallies))), flush=True)

asyncio.run(main())
"""


@pytest.mark.parametrize("url", [pytest.param("sqlite", marks=pytest.mark.long), "postgres"], indirect=True)
async def test_entities_without_checksums_continue_with_them(tmp_path, url, request):
    released = unpack_release("0.4.0", tmp_path / "released")
    nodes = []

    async def start(source):
        pipe = asyncio.subprocess.PIPE
        environment = os.environ | {"PYTHONPATH": str(source)}
        command = sys.executable, "-c", PROGRAM, url
        nodes.append(
            await asyncio.create_subprocess_exec(*command, cwd=source, env=environment, stdin=pipe, stdout=pipe)
        )
        return nodes[-1]

    async def add_two(node):
        node.stdin.write(b"\n")
        return int(await node.stdout.readline())

    async def stop(node):
        node.stdin.close()
        await node.wait()

    try:
        old = await start(released)
        assert await add_two(old) == 2
        await stop(old)
        new = await start(request.config.rootpath)
        assert await add_two(new) == 4
        await stop(new)
        assert await add_two(await start(request.config.rootpath)) == 6
    finally:
        await asyncio.gather(*map(stop, nodes))
    assert (await cli("journal", "verify", url)).exit_code == 0
