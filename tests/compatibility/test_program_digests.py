"""An upgrade of actorkit alone leaves a program known to its journal, and so does the rollback."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release, with_previous

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys
from actorkit import ActorSystem, Run, step, workflow

@step
async def double(number: int) -> int:
    return 2 * number

@workflow
async def doubling(run: Run, number: int) -> int:
    return await run.do(double(number), undo=None)

async def main():
    async with ActorSystem(sys.argv[1], operations="") as system:
        assert await system.get(doubling, sys.argv[2])(2) == await system.get(double, sys.argv[2])(2) == 4

asyncio.run(main())
"""


@pytest.mark.parametrize("release", with_previous("0.6.0", "0.7.0"))
def test_a_program_with_a_workflow_keeps_its_digest(release, tmp_path):
    def programs_known(tree, id):
        command = [sys.executable, "-P", "-c", PROGRAM, f"sqlite:///{tmp_path}/journal.db", id]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tree)}, check=True)
        with closing(sqlite3.connect(tmp_path / "journal.db")) as db:
            return len({entry.partition(":")[0] for (entry,) in db.execute("SELECT digest FROM release")})

    released = unpack_release(release, tmp_path / release)
    assert programs_known(released, "before") == 1
    assert programs_known(Path(__file__).parents[2], "upgraded") == 1
    if release == PREVIOUS_RELEASE:
        assert programs_known(released, "rolled back") == 1
