"""A rewind never repeats a command whose first reply retention has removed."""

from dataclasses import dataclass

import pytest

from actorkit import Rejected, Run, workflow
from tests.sharding.retention.drafts import Draft, later, node
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@dataclass
class Publish:
    pass


@workflow(name="retention-drafting")
async def drafting(run: Run) -> None:
    await run.get(Draft, "d").note("private")
    await run.wait(Publish)
    raise KeyError


async def reaches(run, phase):
    async def is_there():
        return (await run.status()).phase == phase

    await until(is_there)


@pytest.mark.asyncio
async def test_a_rewind_does_not_bring_back_a_removed_entity():
    clock = MovableClock()
    async with node("memory://", clock) as system:
        run, draft = system.get(drafting, "r"), system.get(Draft, "d")
        await run.start()
        await reaches(run, "waiting")
        clock.skip(hours=1)
        await draft.close()
        await later(system, clock, days=8)
        await run.signal(Publish())
        await reaches(run, "held")
        with pytest.raises(Rejected, match=r"cleanup\.draft/d was deleted"):
            await run.rewind("cleanup.draft.note", force=True)
        assert await run.rewind("signal Publish") == ["signal Publish#1"]
        assert (await draft.read())[0] == []
