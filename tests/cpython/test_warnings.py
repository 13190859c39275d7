"""A program uses nothing that its Python deprecates, and leaves no file, socket or SQLite connection open."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.thorough

PROGRAM = """
import asyncio, gc
from actorkit import ActorSystem, Run, logs, step, workflow

@step
def double(number: int) -> int:
    return 2 * number

@workflow
async def doubled(run: Run) -> int:
    return await double(21)

async def main():
    async with ActorSystem("sqlite:///runs.db", shards=2, operations="") as system:
        print(await system.get(doubled, "d")())

logs.configure(level="ERROR")
asyncio.run(main())
gc.collect()
"""


def test_a_node_on_sqlite_prints_no_warning(tmp_path):
    warnings = "default::ResourceWarning,default::DeprecationWarning,default::SyntaxWarning"
    ran = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=tmp_path,
        env=os.environ | {"PYTHONWARNINGS": warnings},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (ran.returncode, ran.stdout) == (0, "42\n"), ran.stderr
    # Deprecations inside of dependencies are theirs.
    lines = [line for line in ran.stderr.splitlines() if "Warning" in line]
    assert [line for line in lines if "ResourceWarning" in line or "site-packages" not in line] == []
