"""An upgrade of actorkit alone leaves a program known to its journal, and so does the rollback."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release, with_previous

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys
from actorkit import ActorSystem, Run, step, workflow
from actorkit.journal.parts import parts_of

@step
async def double(number: int) -> int:
    return 2 * number

@workflow
async def doubling(run: Run, number: int) -> int:
    return await run.do(double(number), undo=None)

async def main():
    async with ActorSystem(sys.argv[1], operations="") as system:
        assert await system.get(doubling, sys.argv[2])(2) == await system.get(double, sys.argv[2])(2) == 4
        stored = await parts_of(system.store).schemas.read_schemas()
        print(len({entry.partition(":")[0] for entry in stored.releases}))

asyncio.run(main())
"""


@pytest.mark.parametrize("release", with_previous("0.6.0", "0.7.0"))
def test_a_program_with_a_workflow_keeps_its_digest(release, tmp_path):
    def programs_known(tree, id):
        command = [sys.executable, "-P", "-c", PROGRAM, f"sqlite:///{tmp_path}/journal.db", id]
        return int(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(tree)}, text=True))

    released = unpack_release(release, tmp_path / release)
    assert programs_known(released, "before") == 1
    assert programs_known(Path(__file__).parents[2], "upgraded") == 1
    if release == PREVIOUS_RELEASE:
        assert programs_known(released, "rolled back") == 1
