"""An agent's run that moves between release 0.2.0 and the working tree, as during a deploy."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.history import PROJECT, unpack_release

pytestmark = [pytest.mark.slow, pytest.mark.old_release]


def turn(release, directory):
    done = subprocess.run(
        [sys.executable, Path(__file__).with_name("two_releases.py"), f"sqlite:///{directory}/runs.db"],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(release)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_each_release_replays_the_requests_tool_calls_and_closures_of_the_other(tmp_path):
    released = unpack_release("0.2.0", tmp_path / "0.2.0")
    assert turn(released, tmp_path) == ["looked up 1", "waiting"]
    assert turn(PROJECT, tmp_path) == ["looked up 2", "waiting"]
    assert turn(released, tmp_path) == ["looked up 3", "01 02 03"]
