"""Rows leave the table of outcomes, but only when no run can ask for them."""

import pytest

from actorkit import Rejected, Run, workflow
from actorkit.journal.memory import MemoryJournal
from actorkit.sql import base
from tests.sql.kit import STEPS, Later, held
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def sweep(shop, store, day):
    """Run a step on this day, wait for the sweep that it starts, and return the ids of the runs that have rows."""
    async with shop.system(store, clock=Later(day)) as system:
        await system.get(shop.step(), f"day{day}")(0)
        await until(lambda: float("inf") not in system.runner.services.sweeps_due_s.values())
    return sorted(
        run.partition("/")[2] for run in shop.sql("SELECT run FROM actorkit_step_outcomes WHERE length(step_key) = 32")
    )


@workflow
async def sql_rounds(run: Run, left: int, is_async: bool) -> None:
    await STEPS["plain"][is_async](1)
    if left:
        run.again(sql_rounds, left - 1, is_async)
    raise ValueError("a bug")


@pytest.mark.verifies("P26")
@pytest.mark.heavy_cases("on_postgres-sync", "on_sqlite-async")
async def test_only_rows_of_ended_histories_leave(shop, monkeypatch):
    monkeypatch.setattr(base, "_BATCH_ROWS", 2)
    store, shop.loses_ack = MemoryJournal(), True
    async with shop.system(store) as system:
        await system.get(shop.step(), "done")(1)
        await system.get(shop.step("holding"), "held").start(1)
        await held(system.get(shop.step("holding"), "held"))
        await system.get(sql_rounds, "loop").start(1, shop.is_async)
        assert "a bug" in await held(system.get(sql_rounds, "loop"))
    shop.loses_ack = False
    await sweep(shop, store, 100)
    assert await sweep(shop, store, 129) == ["day100", "day129", "done", "held", "loop", "loop"]
    assert await sweep(shop, store, 131) == ["day100", "day129", "day131", "held", "loop"]
    assert await sweep(shop, store, 900) == ["day131", "day900", "held", "loop"]
    async with shop.system(store, clock=Later(900)) as system:
        await (run := system.get(shop.step("holding"), "held")).resume()
        assert await run.result() == 1
        await held(loop := system.get(sql_rounds, "loop"))
        with pytest.raises(Rejected, match="SQL steps"):
            await loop.rewind(shop.step().name)
        await loop.rewind(shop.step().name, force=True)
        await held(loop)
    assert sum(shop.payments) == 4
    assert shop.sql("SELECT count(*) FROM actorkit_step_outcomes") == [8]


async def test_a_sweep_leaves_the_rows_of_other_journals(blocking, tmp_path):
    await sweep(blocking, f"sqlite:///{tmp_path}/other.db", 0)
    for day in (100, 200, 300):
        rows = await sweep(blocking, "memory://", day)
    assert rows == ["day0", "day200", "day300"]
