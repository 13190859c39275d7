"""The overview names a run for whose cleanup a cancellation waits."""

import pytest

from actorkit import ActorSystem, Run, workflow
from actorkit._node.console.rendering import url
from actorkit.workflow.runner import waiting
from tests.node.console.bank import HOSTILE
from tests.node.console.kit import reaches
from tests.node.console.visitor import Visitor, links

pytestmark = pytest.mark.thorough


@workflow
async def con_export(run: Run) -> None:
    try:
        await run.wait(int)
    finally:
        await run.wait(str)


async def test_the_overview_names_the_run_and_the_ways_out(tmp_path, monkeypatch):
    monkeypatch.setattr(waiting, "SLOW_CLEANUP_US", 0)
    async with ActorSystem(f"sqlite:///{tmp_path}/journal.db", shards=2, operations="127.0.0.1:0") as system:
        run = system.get(con_export, HOSTILE)
        await run.start()
        for _ in range(2):
            await reaches(run, "waiting")
            await run.cancel()
        await reaches(run, "waiting")
        overview = await Visitor(system).get(url())
    assert "waits for the cleanup of con_export/" in overview.text
    assert "actorkit runs terminate" in overview.text
    assert "<img src=x" not in overview.html
    assert url("/run", id=f"con_export/{HOSTILE}") in links(overview)
