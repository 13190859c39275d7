"""A program whose state actor got reminders under an old release, and lost them again, starts after the upgrade."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.history import unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.old_release]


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


@pytest.mark.parametrize("version", ["0.6.0", "0.8.0"])
def test_a_program_that_was_rolled_back_still_starts_after_the_upgrade(tmp_path, version):
    def run(release, *arguments):
        command = [sys.executable, "-P", "-c", ROLLED_BACK, f"sqlite:///{tmp_path}/journal.db", *arguments]
        environment = os.environ | {"PYTHONPATH": f"{release}:{root}"}
        return subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT, text=True)

    root = Path(__file__).parents[2]
    released = unpack_release(version, tmp_path / version)
    run(released)
    run(released, "newer")
    assert "total 3" in run(released)
    if version == "0.6.0":
        # That release has another digest of commands, so the program counts as new. The error names the remedy.
        with pytest.raises(subprocess.CalledProcessError) as refused:
            run(root)
        assert "PendingCallMismatch" in refused.value.output
        assert "total 4" in run(root, "newer")
    else:
        assert "total 4" in run(root)
