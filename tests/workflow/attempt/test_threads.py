"""A plain ``def`` step runs in the system's bounded thread pool."""

import asyncio
import threading

import pytest

from actorkit import ActorSystem, Rejected, Run, RunCancelled, StepFailed, publish, step, step_key, workflow
from actorkit.errors import DeclarationError
from tests.support.waiting import until
from tests.workflow.kit import act, effects, no_effects, settings, take_back

__all__ = ["no_effects"]

release = threading.Event()


@pytest.fixture(autouse=True)
def _blocked():
    release.clear()
    yield
    release.set()


@step(name="threads-block")
def block(name: str) -> str:
    effects.append(f"{name} began")
    publish(step_key())
    assert release.wait(60)
    effects.append(f"{name} ended")
    return threading.current_thread().name


@workflow(name="threads-blocking")
async def blocking(run: Run) -> str:
    return await run.do(block(run.id), undo=take_back(run.id))


@workflow(name="threads-quick")
async def quick(run: Run) -> str:
    return await act("quick")


async def test_the_pool_is_bounded_and_waiting_for_it_blocks_no_async_step():
    async with ActorSystem(settings=settings(threads_max=2, functions_max=1)) as system:
        runs = [system.get(blocking, str(n)) for n in range(6)]
        for run in runs:
            await run.start()
        await until(lambda: len(effects) == 2)
        assert await system.get(quick, "r")() == "quick"
        assert effects == ["0 began", "1 began", "quick"] or effects == ["1 began", "0 began", "quick"]
        assert len((await anext(runs[0].parts())).value) == 32
        release.set()
        threads = {await run.result() for run in runs}
    assert threads <= {"actorkit-step_0", "actorkit-step_1"}


async def test_a_compensation_waits_for_the_thread():
    async with ActorSystem() as system:
        run = system.get(blocking, "r")
        await run.start()
        await until(lambda: effects)
        await run.cancel()
        while "abandoned" not in (await run.status()).why:
            await asyncio.sleep(0.005)
        release.set()
        with pytest.raises(RunCancelled):
            await run.result()
    assert effects == ["r began", "r ended", "not r"]


async def test_a_system_stops_although_a_thread_hangs():
    async with ActorSystem(settings=settings(stop_timeout_s=0.01)) as system:
        await system.get(blocking, "r").start()
        await anext(system.get(blocking, "r").parts())
    assert effects == ["r began"]
    release.set()
    await until(lambda: len(effects) == 2)


@step(name="threads-fail", attempts=2)
def fail(how: str) -> None:
    if how == "publishes too much":
        for _ in range(300):
            publish(bytes(60_000))
    raise {"rejects": Rejected("no"), "fails": OSError("down"), "stops": StopIteration()}[how]


@workflow(name="threads-failing")
async def failing(run: Run, how: str) -> None:
    await fail(how)


@pytest.mark.parametrize(
    ("how", "error", "text"),
    [
        ("rejects", Rejected, "no"),
        ("fails", StepFailed, "down"),
        ("stops", StepFailed, "StopIteration"),
        ("publishes too much", StepFailed, "16777216"),
    ],
)
async def test_errors_count_as_in_an_async_step(how, error, text):
    async with ActorSystem() as system:
        with pytest.raises(error, match=text):
            await system.get(failing, "r")(how)


def test_a_timeout_and_a_generator_are_refused():
    def plain() -> None: ...
    def generator() -> None:
        yield

    with pytest.raises(DeclarationError, match="timeout_s"):
        step(timeout_s=1)(plain)
    with pytest.raises(DeclarationError, match="publish"):
        step(generator)
