"""A repeating timer that ``context.every`` of 0.9.0 has stored keeps firing."""

import os
import subprocess
import sys

import pytest

from tests.compatibility.history import PROJECT, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.old_release]

PROGRAM = """
import asyncio, sys
from actorkit import ActorSystem, State, StateActor, command, query

class Rings(State):
    count: int = 0

class Bell(StateActor[Rings]):
    @command
    def set(self) -> None:
        self.context.every("bell", 0.05, Bell.ring)

    @command
    def ring(self) -> None:
        self.state.count += 1

    @query
    def rings(self) -> int:
        return self.state.count

async def main():
    async with asyncio.timeout(30), ActorSystem(sys.argv[1], entities=[Bell]) as system:
        bell = system.get(Bell, "b")
        if sys.argv[2] == "set":
            await bell.set()
        goal = await bell.rings() + 3
        while await bell.rings() < goal:
            await asyncio.sleep(0.05)

asyncio.run(main())
"""


def test_a_stored_repeating_timer_keeps_firing(tmp_path):
    for tree, action in ((unpack_release("0.9.0", tmp_path / "0.9.0"), "set"), (PROJECT, "listen")):
        command = [sys.executable, "-P", "-c", PROGRAM, f"sqlite:///{tmp_path}/journal.db", action]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tree)}, check=True)
