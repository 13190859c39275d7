"""A job with a date, on a node of the release that knows no dates."""

import os
import subprocess
import sys

import pytest

from tests.compatibility.history import PROJECT, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.old_release]

PROGRAM = """
import asyncio, sys
from datetime import UTC, datetime, timedelta
from actorkit import ActorSystem, step

@step
async def remind() -> None: ...

async def main(part):
    async with ActorSystem("sqlite:///jobs.db", shards=1, operations="") as system:
        job = system.get(remind, "dated")
        await system.get(remind.delayed(timedelta(milliseconds=1)), part)()
        if part == "start":
            await system.get(remind.delayed(datetime(2100, 1, 1, tzinfo=UTC)), "dated").start()
        if part == "old":
            await job.pause()
            await job.resume()
        while (await job.status()).phase in {"old": ("running", "paused")}.get(part, ("running", "held")):
            await asyncio.sleep(0.05)
        print((await job.status()).phase)

asyncio.run(main(sys.argv[1]))
"""


def test_0_7_0_holds_a_dated_job_instead_of_starting_it_early(tmp_path):
    def play(release, part):
        environment = os.environ | {"PYTHONPATH": str(release)}
        command = [sys.executable, "program.py", part]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    (tmp_path / "program.py").write_text(PROGRAM)
    assert play(PROJECT, "start") == "waiting"
    assert play(unpack_release("0.7.0", tmp_path / "0.7.0"), "old") == "held"
    assert play(PROJECT, "new") == "waiting"
