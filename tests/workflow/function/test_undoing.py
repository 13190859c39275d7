"""How what was done is undone: all of it, the newest first, whatever else happens."""

import asyncio

import pytest

from actorkit import Rejected, Run, step, workflow
from actorkit.testing import ActorSystems

done: list[str] = []
undoing: asyncio.Event
go_on: asyncio.Event


@step
async def do(name: str) -> str:
    done.append(name)
    return name


@step
async def undo(name: str) -> None:
    if name == "second":
        raise Rejected("there is no way back from the second")
    if name == "third":
        undoing.set()
        await go_on.wait()
    done.append(f"not {name}")


@workflow(name="undone-trip")
async def trip(run: Run) -> None:
    for name in ("first", "second", "third"):
        await run.do(do(name), undo=undo)
    raise Rejected("the fourth is not to be had")


@pytest.mark.verifies("P15")
async def test_a_run_that_is_cancelled_while_it_undoes_goes_on_with_that_and_lists_what_is_refused(
    actor_system: ActorSystems,
) -> None:
    global undoing, go_on
    undoing, go_on = asyncio.Event(), asyncio.Event()
    done.clear()
    system = await actor_system(trip.runs)
    run = system.get(trip, "t")
    await run.start()
    await undoing.wait()
    await run.cancel()
    go_on.set()
    with pytest.raises(Rejected, match="the fourth is not to be had"):
        await run.result()
    assert done == ["first", "second", "third", "not third", "not first"]
    [row] = await system.store.read_runs("undone-trip", "stuck", limit=9)
    assert row.stream == "undone-trip/t"
    assert "there is no way back from the second" in row.why
