"""Reminders beside a real node of release 0.6.0, which can neither store nor run them."""

import asyncio
import os
import subprocess
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from actorkit import ActorSystem
from actorkit.errors import ActorFailed
from actorkit.queries.messages import pending_calls
from tests.compatibility.history import unpack_release
from tests.compatibility.old_programs import OLD_NODE, old
from tests.sharded.actors import hooks
from tests.sharded.rooms import Room
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release]

PROGRAM = "from tests.sharded.rooms import Room\n" + OLD_NODE
IDS = [str(number) for number in range(40)]


@pytest.mark.timeout(300)
async def test_reminders_wait_for_the_upgrade_and_none_is_lost(tmp_path):
    async def pending(id):
        return await pending_calls(system.store, f"Room.state/{id}", limit=9)

    async def each_has_run_or_failed():
        return min([each.due for id in IDS for each in await pending(id)]) > mixed_since

    async def has_none_pending(id):
        return not await pending(id)

    async def has_items(id, items):
        return sorted((await system.get(Room, id).read()).items) == items

    def remind(actor):
        actor.remind("b", actor.add_unsaved(2), after=timedelta(0))
        return actor.save()

    url = f"sqlite:///{tmp_path}/journal.db"
    released = unpack_release("0.6.0", tmp_path / "0.6.0")
    async with old(released, PROGRAM, url) as node:
        assert node.ready, node.said
        node.stdin.close()
        await node.wait()
    async with ActorSystem(url, entities=[Room]) as system:
        # The reminders are due at once, and fail until the old node has its shards.
        hooks["ring"] = lambda _: 1 / 0
        hooks["set"] = lambda actor: actor.remind("a", actor.do("ring"), after=timedelta(0))
        for id in IDS:
            room = system.get(Room, id)
            await room.add_later("a", -1, 3600)
            await room.add_later("cancelled", -2, 3600)
            await room.do("set")
            await room.cancel("cancelled")
        async with old(released, PROGRAM, url) as node:
            assert node.ready, node.said
            output = asyncio.create_task(node.stdout.read())
            await system.served()
            hooks.update(ring=lambda actor: actor.state.items.append(1), remind=remind)
            mixed_since = max([each.due for id in IDS for each in await pending(id)])
            await until(each_has_run_or_failed, within_s=60)
            ours = [id for id in IDS if system.owner_of(Room, id) == system.node]
            refused = next(id for id in ours if system.owner_of(Room.__state_actor__, id) != system.node)
            with pytest.raises(ActorFailed, match="save_with_reminders"):
                await system.get(Room, refused).do("remind")
            node.kill()
            await output
            await node.wait()
        for id in IDS:
            await until(partial(has_none_pending, id), within_s=60)
            await until(partial(has_items, id, [1] + (id == refused) * [2]), within_s=60)


ROLLED_BACK = """
import asyncio, sys
from datetime import timedelta
from actorkit import ActorSystem, State, StateActor, command
from tests.sharded.rooms import Room

class Count(State):
    total: int = 0

class Meter(StateActor[Count]):
    @command
    def add(self) -> int:
        self.state.total += 1
        if "newer" in sys.argv:
            self.remind("reset", self.reset(), after=timedelta(days=1))
        return self.state.total

    if "newer" in sys.argv:
        @command
        def reset(self) -> None: ...

async def main():
    async with ActorSystem(sys.argv[1], entities=[Room, Meter], operations="") as system:
        print("total", await system.get(Meter, "m").add())

asyncio.run(main())
"""


def test_a_program_that_was_rolled_back_still_starts_after_the_upgrade(tmp_path):
    def run(release, *arguments):
        command = [sys.executable, "-P", "-c", ROLLED_BACK, f"sqlite:///{tmp_path}/journal.db", *arguments]
        return subprocess.check_output(command, env=os.environ | {"PYTHONPATH": f"{release}:{root}"}, text=True)

    root = Path(__file__).parents[2]
    released = unpack_release("0.6.0", tmp_path / "0.6.0")
    run(released)
    run(released, "newer")
    assert "total 3" in run(released)
    assert "total 4" in run(root)
