"""An agent's run that a release begins and the working tree continues."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, PROJECT, unpack_release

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


@pytest.mark.parametrize("release", ["0.2.0", PREVIOUS_RELEASE])
def test_requests_tool_calls_and_closures_are_replayed_after_an_upgrade_and_a_supported_rollback(tmp_path, release):
    released = unpack_release(release, tmp_path / release)
    assert turn(released, tmp_path) == ["looked up 1", "waiting"]
    assert turn(PROJECT, tmp_path) == ["looked up 2", "waiting"]
    finishing = released if release == PREVIOUS_RELEASE else PROJECT
    assert turn(finishing, tmp_path) == ["looked up 3", "01 02 03"]
