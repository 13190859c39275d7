"""Open runs with a rejected ``TaskGroup``, a ``while await`` loop or a slow cleanup pass between releases."""

import inspect
import json

import pytest

from tests.compatibility import repaired_runs
from tests.compatibility.history import PROJECT, unpack_release, with_previous
from tests.compatibility.old_programs import old

pytestmark = pytest.mark.slow


async def run(tree, directory, action, prelude=""):
    async with old(tree, prelude + inspect.getsource(repaired_runs), str(directory), action) as process:
        _, found, result = process.said.rpartition(b"result ")
    assert found, process.said
    phases, effects = json.loads(result)
    return dict(zip(["trip", "offer", "late", "chat", "export"], phases, strict=True)), sorted(effects), process.said


@pytest.mark.heavy
@pytest.mark.parametrize("release", with_previous("0.7.0", "0.8.0"))
async def test_open_runs_go_on_as_on_the_release_that_stored_them(tmp_path, release):
    released = unpack_release(release, tmp_path / release)
    ends = []
    for name, tree in (("same", released), ("upgraded", PROJECT)):
        (tmp_path / name).mkdir()
        phases, _, _ = await run(released, tmp_path / name, "begin")
        assert phases["trip"] == "waiting"
        phases, effects, _ = await run(tree, tmp_path / name, "end")
        ends.append((phases, effects))
    assert ends[0] == ends[1]
    assert "held" not in ends[1][0].values()
