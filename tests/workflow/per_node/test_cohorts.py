"""Runs that advance side by side keep their own order, and their calls to each other lose no race."""

import asyncio

import pytest

from actorkit import ActorSystem, Event, PersistentActor, Rejected, Run, RunCancelled, State, applies, command, workflow
from actorkit.workflow.per_node.cohorts import Cohorts, Stages
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Nudge(Event):
    pass


class Nudges(State):
    count: int = 0

    @applies(Nudge)
    def nudged(self, _: Nudge) -> None:
        self.count += 1


class Gate(PersistentActor[Nudges, Nudge], name="cohort-gate"):
    @command
    def enter(self) -> None:
        self.emit(Nudge())


@workflow(name="cohort-target")
async def target(run: Run, then: str) -> str:
    await run.get(Gate, "g").enter()
    if then == "commits":
        run.commit()
    if then != "returns":
        await run.wait(Nudge)
    return "done"


@workflow(name="cohort-caller")
async def caller(run: Run, action: str) -> bool:
    await run.get(Gate, "g").enter()
    other = run.get(target, "t")
    try:
        await (other.cancel() if action == "cancel" else other.signal(Nudge()))
    except Rejected:
        return False
    return True


def two_stages(seen: list[str], name: str) -> Stages:
    seen.append(name)
    yield True
    if name == "x":
        raise ValueError(name)
    seen.append(name.upper())


async def test_runs_take_turns_but_a_run_never_overtakes_itself() -> None:
    cohorts, seen = Cohorts(asyncio.get_running_loop()), list[str]()
    for name in "abac":
        cohorts.add(name, two_stages(seen, name))
    await until(lambda: len(seen) == 8)
    assert "".join(seen) == "abABacAC"


async def test_the_error_of_one_run_stops_no_other() -> None:
    loop = asyncio.get_running_loop()
    cohorts, seen, handler = Cohorts(loop), list[str](), loop.get_exception_handler()
    loop.set_exception_handler(lambda *_: seen.append("!"))
    try:
        for name in "axb":
            cohorts.add(name, two_stages(seen, name))
        await until(lambda: "!" in seen)
    finally:
        loop.set_exception_handler(handler)
    assert "".join(seen) == "axbAB!"


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("action", ["signal", "cancel"])
@pytest.mark.parametrize("then", ["returns", "commits", "waits"])
async def test_a_call_between_the_stages_of_a_run_is_rejected_or_takes_effect(
    then: str, action: str, order: int
) -> None:
    """One commit answers the commands of both runs, so the caller's next step leaves before the target's save."""
    async with ActorSystem("memory://") as system:
        called, calling = system.get(target, "t"), system.get(caller, "c")
        await system.get(target, "warm-up")("returns")
        await asyncio.gather(*[calling.start(action), called.start(then)][::order])
        is_accepted = await calling(action)
        assert is_accepted == (then != "returns")
        if is_accepted and action == "cancel":
            with pytest.raises(RunCancelled):
                await called(then)
        else:
            assert await called(then) == "done"
