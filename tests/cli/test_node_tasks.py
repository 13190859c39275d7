"""``actorkit node --task``."""

import pytest

from tests.cli.processes import ACTORKIT, started
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

FEED = """
import asyncio, functools, pathlib
from actorkit import Run, workflow

@workflow(name=__name__)
async def idle(run: Run) -> None:
    pass

async def consume(system, fence, name=__name__):
    pathlib.Path(name + ".ran").touch()
    await asyncio.Event().wait()

in_europe = functools.partial(consume, name="europe")
"""


def test_functions_of_one_name_run_as_tasks_with_names_of_their_own(tmp_path):
    for module in ("orders", "payments"):
        (tmp_path / f"{module}.py").write_text(FEED)
    tasks = ["--task", "orders:consume", "--task", "payments=payments:consume", "--task", "eu=orders:in_europe"]
    command = [*ACTORKIT, "node", "orders", *tasks, "--journal", "memory://", "--operations", ""]
    with started(command, tmp_path) as node:
        block_until(lambda: node.poll() is not None or len(list(tmp_path.glob("*.ran"))) == 3)
        assert {file.stem for file in tmp_path.glob("*.ran")} == {"orders", "payments", "europe"}
