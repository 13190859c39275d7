"""A workflow that starts itself again, and an ordered projection."""

from datetime import timedelta

import msgspec

from actorkit import Run, workflow
from tests.sharding.retention.deleting import Search
from tests.sharding.retention.kit import Notebook

# Time passes in multiples of ten hours, so that the test's own duration never decides.
KEYS_HOURS, KEEP_HOURS = 26, 45
KEEP = timedelta(hours=KEEP_HOURS)


class Tick(msgspec.Struct):
    text: str


@workflow(name="retention.model.loop", keep=KEEP)
async def loop(run: Run, count: int) -> None:
    tick = await run.wait(Tick)
    await run.get(Notebook, "a").note(f"{tick.text} {count}")
    run.again(loop, count + 1)


class OrderedSearch(Search, name="retention_ordered", ordered=True):
    pass
