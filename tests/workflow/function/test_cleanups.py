"""A cleanup after a cancellation runs to its end, and a further cancellation takes effect after it."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from structlog.testing import capture_logs

from actorkit import Rejected, Run, RunCancelled, RunTerminated, step, workflow
from tests.support.waiting import until
from tests.workflow.kit import act, effects, no_effects, reaches, restarted, slow, take_back

__all__ = ["no_effects"]


@step
async def refuse() -> None:
    raise Rejected("no")


async def release():
    await slow("released", 100)


async def in_finally(cleanup=release):
    try:
        await asyncio.sleep(3600)
    finally:
        await cleanup()


async def in_except():
    try:
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        await asyncio.sleep(30)
        await release()
        raise


async def after_a_caught_error():
    async def cleanup():
        with suppress(Rejected):
            await refuse()
        await release()

    await in_finally(cleanup)


async def in_a_nested_handler():
    try:
        await asyncio.sleep(3600)
    finally:
        try:
            async with asyncio.timeout(1):
                await asyncio.sleep(2)
        except TimeoutError:
            await release()


async def in_an_exit():
    @asynccontextmanager
    async def machine():
        try:
            yield
        finally:
            await release()

    async with machine():
        await asyncio.sleep(3600)


async def in_a_generator():
    async def pages():
        yield await in_finally()

    async for _ in pages():
        pass


async def in_an_earlier_task():
    task = asyncio.create_task(release())
    try:
        await asyncio.shield(task)
    finally:
        await task


async def in_an_awaited_task():
    await asyncio.create_task(in_finally())


async def beside_a_sleep():
    await asyncio.gather(asyncio.sleep(3600), in_finally(lambda: asyncio.gather(release())))


async def in_a_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(in_finally())


async def in_except_star():
    try:
        await asyncio.sleep(3600)
    except* asyncio.CancelledError:
        await release()
        raise


async def after_a_caught_cancellation():
    try:
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        return
    finally:
        await release()


async def in_a_loop_of_a_finally_block():
    try:
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        pass
    finally:
        while await release():
            pass


async def in_anext_with_a_default():
    async def pages():
        yield await in_except()

    await anext(pages(), None)


async def in_an_awaitable():
    class Lease:
        def __await__(self):
            yield from in_except().__await__()

    await Lease()


SHAPES = {
    each.__name__: each
    for each in (
        *(in_finally, in_except, after_a_caught_error, in_a_nested_handler, in_an_exit, in_a_generator),
        *(in_an_earlier_task, in_an_awaited_task, beside_a_sleep, in_a_task_group),
        *(in_except_star, after_a_caught_cancellation, in_anext_with_a_default, in_an_awaitable),
        in_a_loop_of_a_finally_block,
    )
}


@workflow(name="cleanups-crawl")
async def crawl(run: Run, shape: str) -> None:
    if shape:
        await SHAPES[shape]()


async def cancelled_twice(run, *args):
    await run.start(*args)
    for _ in range(2):
        await asyncio.sleep(10)
        await run.cancel()


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_second_cancellation_lets_the_cleanup_end(actor_system, shape):
    run = (await actor_system()).get(crawl, "r")
    with capture_logs() as lines:
        await cancelled_twice(run, shape)
        await reaches(run, "refused")
    assert effects == ["released"]
    assert [line for line in lines if line["log_level"] in ("warning", "error")] == []


async def test_a_replay_spares_the_cleanup_too(actor_system):
    system = await actor_system()
    await cancelled_twice(system.get(crawl, "r"), "in_except")
    status = await reaches(system.get(crawl, "r"), "waiting")
    assert "cleanup" in status.waiting_for[-1]
    system = await restarted(actor_system, system)
    await reaches(system.get(crawl, "r"), "refused")
    assert effects == ["released"]


async def test_the_status_names_a_cleanup_that_awaits_only_a_step(actor_system):
    run = (await actor_system()).get(crawl, "r")
    await cancelled_twice(run, "in_finally")

    async def waiting_for():
        return (await run.status()).waiting_for

    [shown] = await until(waiting_for, within_s=10)
    assert "cleanup" in shown


async def test_a_second_replace_lets_the_cleanup_end(actor_system):
    run = (await actor_system()).get(crawl, "r")
    await run.start("in_finally")
    for shape in ("in_except", ""):
        await asyncio.sleep(10)
        await run.replace(shape)
    await run.result()
    assert effects == ["released"]


async def test_terminate_ends_a_cleanup(actor_system):
    run = (await actor_system()).get(crawl, "r")
    await cancelled_twice(run, "in_finally")
    await run.terminate()
    with pytest.raises(RunTerminated):
        await run.result()
    await asyncio.sleep(200)
    assert effects == ["released cancelled"]


@workflow(name="cleanups-survivor")
async def survivor(run: Run, cleanup_s: float, then: str) -> None:
    await run.do(act("booked"), undo=take_back)
    try:
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        await slow("released", cleanup_s)
        if then == "uncancels":
            asyncio.current_task().uncancel()
            await asyncio.sleep(3600)
    if then == "again":
        run.again(survivor, cleanup_s, then)
    if then == "commit":
        run.commit()
    if then == "handles a timeout":
        try:
            await asyncio.wait_for(asyncio.sleep(2), 1)
        except TimeoutError:
            await asyncio.sleep(3600)
    if then != "return":
        await asyncio.sleep(3600)


@pytest.mark.parametrize(
    ("cleanup_s", "then"),
    [
        *((1, then) for then in ("sleep", "handles a timeout", "uncancels")),
        *((100, then) for then in ("sleep", "return", "again", "commit", "uncancels")),
    ],
)
async def test_a_function_that_goes_on_after_a_cancellation_is_cancelled_by_the_next(actor_system, cleanup_s, then):
    run = (await actor_system()).get(survivor, "r")
    await cancelled_twice(run, cleanup_s, then)
    with pytest.raises(RunCancelled):
        await asyncio.wait_for(run.result(), 200)
    assert effects == ["booked", "released", "not booked"]


@workflow(name="cleanups-race")
async def race(run: Run) -> None:
    loser = asyncio.create_task(in_finally())
    await act("won")
    loser.cancel()


async def test_a_return_waits_for_the_cleanup_of_a_cancelled_task(actor_system):
    with capture_logs() as lines:
        await (await actor_system()).get(race, "r")()
    assert effects == ["won", "released"]
    assert "workflow.steps_cut_off" not in [line["event"] for line in lines]


@workflow(name="cleanups-flush")
async def flush(run: Run) -> str:
    is_flushed = asyncio.Event()

    async def write():
        await release()
        is_flushed.set()

    tasks = [asyncio.create_task(write()), asyncio.create_task(in_finally(is_flushed.wait))]
    await asyncio.sleep(1)
    for task in tasks:
        task.cancel()
    return "returned"


async def test_a_return_does_not_wait_for_a_cleanup_that_can_never_end(actor_system):
    assert await asyncio.wait_for((await actor_system()).get(flush, "r")(), 10) == "returned"


@workflow(name="cleanups-stubborn")
async def stubborn(run: Run) -> None:
    task = asyncio.create_task(release())
    with suppress(asyncio.CancelledError):
        await asyncio.shield(task)
    await task


async def test_a_cancellation_soon_after_a_caught_one_is_not_lost(actor_system):
    run = (await actor_system()).get(stubborn, "r")
    await run.start()
    for _ in range(2):
        await asyncio.sleep(0.05)
        await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert effects == ["released cancelled"]


async def answer():
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(3600)


async def plain_loop(run):
    while await run.wait(str) != "bye":
        await answer()


async def loop_with_two_conditions(run):
    while await act("asked") and await run.wait(str):
        await answer()


async def loop_in_try(run):
    try:
        while await run.wait(str):
            await answer()
    finally:
        await act("left")


async def loop_in_with(run):
    async with asyncio.timeout(None):
        while await run.wait(str):
            await answer()


LOOPS = {each.__name__: each for each in (plain_loop, loop_with_two_conditions, loop_in_try, loop_in_with)}


@workflow(name="cleanups-chat")
async def looping_chat(run: Run, shape: str) -> None:
    await LOOPS[shape](run)


@pytest.mark.parametrize("shape", LOOPS)
async def test_the_condition_of_a_loop_is_no_cleanup(actor_system, shape):
    run = (await actor_system()).get(looping_chat, "r")
    await run.start(shape)
    await run.signal("why?")
    await cancelled_twice(run, shape)
    await reaches(run, "refused")
