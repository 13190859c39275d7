"""Eviction and replay change neither the result of a function nor its effects."""

import asyncio
import gc
import weakref
from contextlib import asynccontextmanager
from contextvars import ContextVar

import pytest

from actorkit import Rejected, Run, RunCancelled, step, step_key, workflow
from actorkit._base.ids import PersistenceId
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from tests.workflow.kit import (
    Approval,
    act,
    assert_names,
    effects,
    no_effects,
    reaches,
    restarted,
    settings,
    slow,
    take_back,
)

__all__ = ["no_effects"]


@workflow(name="replay-quotes")
async def quotes(run: Run, as_list: bool) -> list[str]:
    asked = (slow(str(number), 10 - number) for number in range(8))
    names = [await next_done for next_done in asyncio.as_completed(list(asked) if as_list else set(asked))]
    await asyncio.sleep(100)
    return names


async def test_as_completed_replays(actor_system):
    system = await actor_system()
    assert await asyncio.gather(*(system.get(quotes, str(n))(True) for n in range(10))) == [list("76543210")] * 10
    assert len(effects) == 80


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_as_completed_of_coroutines_without_an_order_is_refused_before_any_runs(actor_system):
    run = (await actor_system()).get(quotes, "r")
    await run.start(False)
    assert "list of coroutines" in (await reaches(run, "held")).why
    assert effects == []
    gc.collect()


@step
async def close_cursor() -> None:
    effects.append("closed" if step_key() else "")


async def pages():
    try:
        yield 1
        yield 2
    finally:
        await close_cursor()


@workflow(name="replay-review")
async def review(run: Run, how: str) -> None:
    if how == "raises":
        kept = pages()
        await anext(kept)
        await asyncio.sleep(100)
        raise Rejected("no")
    try:
        async for _ in pages():
            await asyncio.sleep(100)
            if how == "breaks":
                break
        await asyncio.sleep(100)
    finally:
        run.publish("bye")
        await act("finally")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("how", "done"), [("ends", ["closed", "finally"]), ("breaks", ["closed", "finally"]), ("raises", ["closed"])]
)
async def test_finally_blocks_and_async_generators_run_once_and_as_steps(actor_system, how, done):
    run = (await actor_system()).get(review, "r")
    await run.start(how)
    await reaches(run, "waiting")
    gc.collect()
    await asyncio.sleep(10)
    assert effects == []
    await reaches(run, "refused" if how == "raises" else "done")
    assert effects == done
    assert len([part async for part in run.parts()]) == (how != "raises")


scope = ContextVar("scope")


class Local:
    pass


@workflow(name="replay-scoped")
async def scoped(run: Run) -> None:
    task, token, local = asyncio.current_task(), scope.set(1), Local()
    effects.append(weakref.ref(local))
    try:
        await run.do(act("first"), undo=take_back)
        async with asyncio.timeout(1000):
            await run.wait(Approval)
    finally:
        scope.reset(token)
        effects.append(asyncio.current_task() is task)
        del task


async def test_eviction_ends_a_task_from_inside_and_frees_it_without_the_collector(actor_system):
    run = (await actor_system()).get(scoped, "r")
    gc.disable()
    try:
        await run.start()
        await reaches(run, "waiting")
        await asyncio.sleep(2)
        local, _, in_its_task = effects
        assert in_its_task
        assert local() is None
    finally:
        gc.enable()


@asynccontextmanager
async def cleaned():
    try:
        yield
    finally:
        await act("cleanup")


def release(shape, *, is_fixed):
    async def work():
        if not is_fixed:
            raise KeyError("a defect")
        await act("work")

    async def sibling():
        async with cleaned():
            await asyncio.sleep(1)

    @workflow(name=f"replay-defect-{shape}")
    async def job(run: Run) -> None:
        await act("first")
        if shape == "with":
            async with cleaned():
                await work()
        elif shape == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(sibling())
                await asyncio.sleep(0)
                await work()
        else:
            try:
                await work()
            finally:
                await (act("cleanup") if shape == "finally" else asyncio.gather(act("cleanup")))

    return job


@pytest.mark.parametrize("shape", ["finally", "gather", "with", "group"])
async def test_cleanups_do_not_run_while_a_defect_passes_through_and_the_fixed_code_goes_on(actor_system, shape):
    broken, fixed = release(shape, is_fixed=False), release(shape, is_fixed=True)
    system = await actor_system(broken.runs)
    await system.get(broken, "r").start()
    assert "KeyError: 'a defect'" in (await reaches(system.get(broken, "r"), "held")).why
    assert effects == ["first"]
    system = await restarted(actor_system, system, fixed.runs)
    await system.get(fixed, "r").result()
    assert effects == ["first", "work", "cleanup"]


@workflow(name="replay-caught")
async def caught(run: Run) -> None:
    for _ in range(2):
        try:
            async with cleaned():
                raise KeyError("expected")
        except KeyError:
            if not await act("handled"):
                raise


async def test_cleanups_and_handlers_run_for_an_error_that_the_function_catches(actor_system):
    await (await actor_system()).get(caught, "r")()
    assert effects == ["cleanup", "handled"] * 2


@workflow(name="replay-long")
async def long(run: Run) -> None:
    for number in range(15):
        await run.do(act(str(number)), undo=take_back)


@pytest.mark.parametrize(
    ("command", "phase", "count"), [(RunEntity.resume, "done", 15), (RunEntity.cancel, "refused", 24)]
)
async def test_a_run_that_is_held_for_its_length_can_be_continued_or_cancelled(actor_system, command, phase, count):
    system = await actor_system(settings=settings(outcomes_max=10))
    run = system.get(long, "r")
    await run.start()
    assert "too long" in (await reaches(run, "held")).why
    await run_call(system.region, PersistenceId("replay-long", "r"), command)
    await reaches(run, phase)
    assert len(effects) == count


def versioned(version):
    @workflow(name="replay-versioned", version=version)
    async def turn(run: Run) -> None:
        await run.wait(Approval)
        if version > 1 and run.version > 1:
            await act("moderated")
        await act("answered")

    return turn


async def test_a_node_does_not_execute_a_run_of_a_higher_version(actor_system):
    old, new = versioned(1), versioned(2)
    system = await actor_system(new.runs)
    await system.get(new, "r").start()
    system = await restarted(actor_system, system, old.runs)
    await system.get(old, "r").signal(Approval())
    assert_names((await reaches(system.get(old, "r"), "held")).why, "version 2", "version 1")
    assert effects == []
    system = await restarted(actor_system, system, new.runs)
    await system.get(new, "r").result()
    assert effects == ["moderated", "answered"]


@workflow(name="replay-for-ever")
async def for_ever(run: Run) -> None:
    await asyncio.sleep(float("inf"))


async def test_a_run_may_sleep_for_ever(actor_system):
    run = (await actor_system()).get(for_ever, "r")
    await run.start()
    assert (await reaches(run, "waiting")).waiting_for == ("a timer that never fires",)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
