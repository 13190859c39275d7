"""A process dies at each of its statements in turn: whichever was its last, each event counts once."""

import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem
from actorkit.projection import Projections, ProjectionSettings
from actorkit.projection.running import sink
from tests.projection.node import KINDS, Counter, Kinds, Steps, Tells, Totals

pytestmark = pytest.mark.slow

COUNTERS = 6
NO_GRACE = ProjectionSettings(stop_timeout_s=0)
"""A dead process does not wait until it can store a sink's progress."""


class Died(BaseException):
    """Nothing that comes after this is done."""


async def _live_until(statement: int, system: ActorSystem, url: str, told: Path) -> bool:
    """Fills everything in a process that dies before this statement; false: it had none left."""
    with told.open("a") as file:
        projections = Projections(system, url, [Totals, Steps, Kinds(), Tells(file)], settings=NO_GRACE)
        died, left = asyncio.Event(), statement

        def die(*_: Any) -> None:
            nonlocal left
            left -= 1
            if left <= 0:
                died.set()
                raise Died

        # The end of the block gives up the leases, which is a statement too.
        async with AsyncExitStack() as stack:
            stack.enter_context(suppress(Died))
            await stack.enter_async_context(projections)
            sa.event.listen(projections.engine.sync_engine, "before_cursor_execute", die)
            sa.event.listen(projections.engine.sync_engine, "commit", die)
            caught_up = asyncio.gather(*(projections.reached(Totals, str(n), deadline_s=60) for n in range(COUNTERS)))
            dies = asyncio.create_task(died.wait())
            await asyncio.wait((caught_up, dies), return_when=asyncio.FIRST_COMPLETED)
            for task in (caught_up, dies):
                task.cancel()
            await asyncio.gather(caught_up, dies, return_exceptions=True)
        return died.is_set()


@pytest.mark.heavy
async def test_whichever_statement_is_the_last_one_each_event_counts_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sink, "_STORING_S", 0)
    # The statements of the first check and the first batch must be able to die too.
    monkeypatch.setattr("actorkit.projection.projections._FIRST_CHECK_S", 0)
    url, told = f"sqlite:///{tmp_path}/tables.db", tmp_path / "told"
    async with ActorSystem(f"sqlite:///{tmp_path}/counters.db", shards=4) as system:
        for lives in count(1):
            await asyncio.gather(*(system.get(Counter, str(number)).count(number) for number in range(COUNTERS)))
            if not await _live_until(lives, system, url, told) or lives == 120:
                break
        assert lives > 20
        with told.open("a") as file:
            everything: list[Any] = [Totals, Steps, Kinds(), Tells(file)]
            async with Projections(system, url, everything) as projections:
                for projection in everything:
                    await projections.caught_up(projection)
                async with projections.engine.connect() as db:
                    totals = (await db.execute(sa.text("SELECT counter, total, times FROM totals"))).all()
                    steps = (await db.execute(sa.text("SELECT count(*) FROM steps"))).scalar()
                    kinds = dict(map(tuple, await db.execute(sa.text("SELECT kind, total FROM kind"))))
    assert sorted(map(tuple, totals)) == [(str(number), number * lives, lives) for number in range(COUNTERS)]
    assert steps == COUNTERS * lives
    expected: dict[int, int] = defaultdict(int)
    for number in range(COUNTERS):
        expected[number % KINDS] += number * lives
    assert kinds == dict(expected)
    newest: dict[str, int] = defaultdict(int)
    for line in told.read_text().splitlines():
        _, counter, version = line.split("/")
        assert int(version) <= newest[counter] + 1
        newest[counter] = max(newest[counter], int(version))
    assert newest == {str(number): lives for number in range(COUNTERS)}
