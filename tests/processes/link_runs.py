"""Runs a program that tests a cluster, and returns its output."""

import subprocess
import sys
from collections.abc import Sequence

import pytest

from tests.processes.namespaces import why_not
from tests.processes.nodes import PROJECT
from tests.support.programs import required

RUN_MAX_S = 280


def skip_without_namespaces() -> None:
    """CI accepts a platform without network namespaces, but not a missing program."""
    if sys.platform == "linux":
        for program in ("unshare", "nsenter", "ip"):
            required(program)
    if why_not():
        pytest.skip(f"platform: no network namespaces: {why_not()}")


def run(command: Sequence[str]) -> str:
    done = subprocess.run(
        command, cwd=PROJECT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=RUN_MAX_S
    )
    print(done.stdout)
    assert done.returncode == 0
    return done.stdout
