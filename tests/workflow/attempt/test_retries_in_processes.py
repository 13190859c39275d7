"""Retry policies in a slot process, and beside release 0.2.0."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from actorkit import ActorSystem, StepFailed, Worker
from tests.compatibility.history import PROJECT, unpack_release
from tests.workflow.attempt import retry_steps

pytestmark = pytest.mark.slow


async def test_a_slot_process_reads_the_delay_and_its_forced_timeout_is_final(tmp_path):
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/runs.db", shards=2) as system,
        Worker(system, {retry_steps.pool.name: 1}, modules=[retry_steps.__name__], kill_after_s=0.1),
    ):
        with pytest.raises(StepFailed, match="final error") as failed:
            await asyncio.wait_for(system.get(retry_steps.rt_hangs, "a")(), 60)
    assert failed.value.error_type == "TimeoutError"


@pytest.mark.old_release
@pytest.mark.parametrize("old_starts", [True, False])
def test_0_2_0_and_the_working_tree_read_the_failures_and_delays_of_each_other(tmp_path, old_starts):
    def play(release, part):
        command = sys.executable, Path(__file__).with_name("retry_program.py"), "sqlite:///runs.db", part
        env = {**os.environ, "PYTHONPATH": str(release)}
        return subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=100).strip()

    old = unpack_release("0.2.0", tmp_path / "0.2.0")
    play(old if old_starts else PROJECT, "start")
    assert play(PROJECT if old_starts else old, "finish") == ("" if old_starts else "OSError")
