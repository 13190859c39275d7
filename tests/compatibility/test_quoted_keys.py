"""Retries with a quoted ``Idempotency-Key`` that another release has stored. Only 0.4.0 stores the quotes."""

import asyncio

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.old_programs import old, stop_old
from tests.docs.pages import PROJECT

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys, httpx
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit.http import Allow, Api

class Put(Event):
    pass

class Count(State):
    count: int = 0

    @applies(Put)
    def put(self, event: Put) -> None:
        self.count += 1

class Cart(PersistentActor[Count, Put]):
    @command
    def put(self) -> int:
        self.emit(Put())
        return self.state.count

async def main():
    async with ActorSystem(sys.argv[1], shards=2) as system:
        api = Api(system, entities={Cart: [Cart.put]}, authorize=lambda call: Allow("ann"))
        http = httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop")
        await system.served()
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            key = line.strip()
            put = await http.post("/cart/1/put", headers={"Idempotency-Key": key}, json={})
            print("count", put.text, flush=True)

asyncio.run(main())
"""


async def put(node, key):
    node.stdin.write(f"{key}\n".encode())
    async with asyncio.timeout(120):
        async for line in node.stdout:
            if line.startswith(b"count "):
                return int(line.removeprefix(b"count "))
    raise AssertionError(node.said)


async def test_a_quoted_key_acts_once_in_a_deploy_and_its_rollback(tmp_path):
    released = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
    url = f"sqlite:///{tmp_path}/journal.db"
    async with old(released, PROGRAM, url) as previous:
        assert await put(previous, '"a"') == 1
        async with old(PROJECT, PROGRAM, url) as current:
            assert await put(current, '"b"') == 2
            for node in (previous, current):
                for key, count in [('"a"', 1), ("a", 1), ('"b"', 2), ("b", 2)]:
                    assert await put(node, key) == count
            await stop_old(current)
        assert await put(previous, '"b"') == 2


@pytest.mark.old_release
async def test_the_quotes_are_part_of_a_key_that_0_4_0_has_stored(tmp_path):
    released = unpack_release("0.4.0", tmp_path / "release")
    url = f"sqlite:///{tmp_path}/journal.db"
    async with old(released, PROGRAM, url) as before:
        assert await put(before, '"a"') == 1
        assert await put(before, "b") == 2
        await stop_old(before)
    async with old(PROJECT, PROGRAM, url) as after:
        # The changelog's upgrade step is to quote such a key once more.
        assert await put(after, r'"\"a\""') == 1
        for key, count in [('"b"', 2), ("b", 2), ('"c"', 3), ("c", 3)]:
            assert await put(after, key) == count
        assert await put(after, '"a"') == 4
