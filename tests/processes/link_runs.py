"""Runs a program that tests a cluster, and returns its output."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence

from tests.processes.nodes import PROJECT

RUN_MAX_S = 280


def run(command: Sequence[str]) -> str:
    done = subprocess.run(
        command, cwd=PROJECT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=RUN_MAX_S
    )
    print(done.stdout)
    assert done.returncode == 0
    return done.stdout
