"""Code that was changed while runs are in the middle of it."""

import asyncio
from typing import Any

import pytest

from actorkit import Run, step, workflow
from actorkit.journal.memory import MemoryJournal
from actorkit.testing import ActorSystems
from tests.workflow.kit import assert_names

pytestmark = pytest.mark.thorough

RUNS = 1_000

done: list[str] = []


@step
async def ship(order: str) -> str:
    done.append(order)
    return order


@step
async def ship_it(order: str) -> str:
    done.append(order)
    return order


@step
async def bill(order: str) -> None:
    done.append(f"bill {order}")


def release(shipping: Any) -> Any:
    """A release of the program, whose workflow has the step under this name."""

    @workflow(name="changed-order")
    async def order(run: Run) -> str:
        shipped: str = await shipping(run.id)
        await asyncio.sleep(3600)
        await bill(run.id)
        return shipped

    return order


@pytest.mark.verifies("P15")
async def test_runs_that_do_not_fit_a_release_are_held_with_nothing_done_until_one_comes_that_they_fit(
    actor_system: ActorSystems,
) -> None:
    done.clear()
    journal = MemoryJournal()

    async def phases() -> dict[str, int]:
        return {phase: count for (_, phase), count in (await journal.count_runs()).items()}

    first = release(ship)
    system = await actor_system(first.runs, journal=journal)
    ids = [f"o-{number}" for number in range(RUNS)]
    await asyncio.gather(*(system.get(first, id).start() for id in ids))
    while await phases() != {"waiting": RUNS}:
        await asyncio.sleep(1)
    assert sorted(done) == sorted(ids)
    done.clear()
    await system.stop()

    second = release(ship_it)
    system = await actor_system(second.runs, journal=journal)
    while await phases() != {"held": RUNS}:
        await asyncio.sleep(60)
    assert done == []
    status = await system.get(second, ids[0]).status()
    assert_names(status.why, "Non-determinism", "ship#1", "ship_it#1")
    await system.stop()

    system = await actor_system(first.runs, journal=journal)
    async with asyncio.timeout(60):
        assert await asyncio.gather(*(system.get(first, id).result() for id in ids)) == ids
    assert sorted(done) == sorted(f"bill {id}" for id in ids)
