"""0.1.1 reads a run that has used channels, and sees its default channel."""

import os
import subprocess
import sys

import pytest

from tests.compatibility.history import PROJECT, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.old_release]

PROGRAM = """
import asyncio
from actorkit import ActorSystem, Run, workflow

@workflow
async def talk(run: Run) -> None:
    for word in ("one", "two"):
        run.publish("aside", channel="other")
        run.publish(word)

async def main():
    async with ActorSystem("sqlite:///runs.db") as system:
        await system.get(talk, "r")()
        print([tuple(part) async for part in system.get(talk, "r").parts()])

asyncio.run(main())
"""


def test_0_1_1_skips_named_channels(tmp_path):
    for release in (PROJECT, unpack_release("0.1.1", tmp_path / "0.1.1")):
        env = {**os.environ, "PYTHONPATH": str(release)}
        printed = subprocess.check_output(
            [sys.executable, "-c", PROGRAM], cwd=tmp_path, env=env, text=True, timeout=100
        )
        assert printed == "[(0, 'one'), (1, 'two')]\n"
