"""A step cannot escape its ``timeout_s``, and the timeout does not discard a dependency that is opening."""

import asyncio
import math
import threading
from contextlib import suppress
from datetime import timedelta

import pytest

from actorkit import ActorSystem, Run, StepFailed, dependency, inject, step, workflow
from actorkit.errors import DeclarationError
from tests.workflow.kit import effects, no_effects, settings

__all__ = ["no_effects"]


async def misbehave(how):
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(100)
    match how:
        case "goes on":
            await asyncio.Event().wait()
        case "uncancels":
            asyncio.current_task().uncancel()
        case "raises another error":
            raise OSError("closed")
    return "partial"


@workflow(name="timeouts-misbehaving")
async def misbehaving(run: Run, how: str) -> str:
    return await run.step("download", lambda: misbehave(how), attempts=2, timeout_s=1)


@pytest.mark.parametrize("how", ["returns", "goes on", "uncancels", "raises another error"])
async def test_an_attempt_that_times_out_has_failed(actor_system, how):
    with pytest.raises(StepFailed, match=r"failed 2 times.*timeout_s=1"):
        await (await actor_system()).get(misbehaving, "r")(how)


@pytest.mark.parametrize("limit", ["timeout_s", "attempts"])
@pytest.mark.parametrize("value", [0, -1, math.nan, -math.inf, "5", timedelta(seconds=5)])
def test_senseless_limits_are_refused(limit, value):
    async def waiting() -> None: ...

    with pytest.raises(DeclarationError, match=f"{limit}="):
        step(**{limit: value})(waiting)


@dependency
async def model() -> str:
    effects.append("loading")
    await asyncio.sleep(30)
    return "model"


@step(name="timeouts-classify", timeout_s=2, attempts=1)
async def classify(seconds: float, loaded: str = inject(model)) -> str:
    await asyncio.sleep(seconds)
    return loaded


@workflow(name="timeouts-labelling")
async def labelling(run: Run, how: str) -> str:
    if how == "asks":
        return await run.step("get", model.get, timeout_s=2)
    if how == "unlimited":
        return await run.step("get", model.get, timeout_s=math.inf)
    return await classify(3 if how == "slow" else 1)


@pytest.mark.parametrize("how", ["injected", "asks", "unlimited"])
async def test_a_slow_dependency_is_loaded_once(actor_system, how):
    assert await (await actor_system()).get(labelling, "r")(how) == "model"
    assert effects == ["loading"]


async def test_the_timeout_counts_from_when_the_dependency_is_open(actor_system):
    with pytest.raises(StepFailed, match="timeout_s=2"):
        await (await actor_system()).get(labelling, "r")("slow")


async def test_the_opening_outlasts_a_cancelled_run(actor_system):
    system = await actor_system()
    await system.get(labelling, "first").start("injected")
    await asyncio.sleep(10)
    await system.get(labelling, "first").cancel()
    await asyncio.sleep(10)
    assert await system.get(labelling, "second")("injected") == "model"
    assert effects == ["loading"]


async def test_an_overdue_opening_is_named_and_goes_on_only_for_a_step_that_waits(actor_system):
    system = await actor_system(settings=settings(open_timeout_s=20))
    with pytest.raises(StepFailed, match=r"model.*20 s.*open_timeout_s"):
        await system.get(labelling, "impatient")("injected")
    await asyncio.sleep(1)
    assert await system.get(labelling, "patient")("unlimited") == "model"
    assert effects == ["loading"] * 2


loaded = threading.Event()


@dependency
def weights() -> str:
    effects.append("loading")
    assert loaded.wait(60)
    return "weights"


@workflow(name="timeouts-weighing")
async def weighing(run: Run) -> str:
    return await run.step("get", weights.get, timeout_s=0.01)


async def test_an_opening_in_a_thread_is_never_discarded():
    async with ActorSystem(settings=settings(open_timeout_s=0.01)) as system:
        run = system.get(weighing, "r")
        await run.start()
        while (await run.status()).attempt < 3:
            await asyncio.sleep(0.005)
        loaded.set()
        assert await run.result() == "weights"
    assert effects == ["loading"]
