"""Hooks around each attempt, and what an attempt can learn about its cancellation."""

import asyncio
import threading
from contextlib import suppress
from contextvars import ContextVar

import pytest

from actorkit import (
    ActorSystem,
    Rejected,
    Run,
    StepAttempt,
    StepFailed,
    step,
    step_cancelled,
    step_hook,
    step_key,
    workflow,
)
from actorkit.errors import DeclarationError
from tests.workflow.kit import act, effects, no_effects, settings

__all__ = ["no_effects"]

tenant = ContextVar("tenant", default="")


@pytest.fixture
def hook():
    made = []
    yield lambda function: made.append(step_hook(function))
    for each in made:
        each.remove()


def seen():
    return tenant.get(), step_key(), threading.current_thread().name


@step(name="hooks-plain")
def plain() -> tuple[str, str, str]:
    return seen()


@step(name="hooks-outer")
async def outer() -> tuple[str, str, str]:
    await plain()  # A direct call is no attempt.
    return seen()


@workflow(name="hooks-kinds")
async def kinds(run: Run) -> list[tuple[str, str, str]]:
    async def closure():
        return seen()

    return [await plain(), await outer(), await run.step("closure", closure, returns=tuple[str, str, str])]


async def test_a_plain_hook_runs_where_its_step_runs(hook):
    @hook
    def around(attempt):
        tenant.set(attempt.step)
        before = seen()
        yield
        effects.append((attempt, before, seen()))

    async with ActorSystem() as system:
        results = await system.get(kinds, "r")()
    names = ["hooks-plain", "hooks-outer", "closure"]
    assert effects == [
        (StepAttempt("hooks-kinds/r", name, 1), result, result) for name, result in zip(names, results, strict=True)
    ]
    assert [thread.startswith("actorkit-step") for *_, thread in results] == [True, False, False]


@step(name="hooks-fails-async", attempts=2, timeout_s=1)
async def fails_async(how: str) -> None:
    await asyncio.sleep(100 if how == "slow" else 0)
    raise OSError("down")


@step(name="hooks-fails-plain", attempts=2)
def fails_plain() -> None:
    raise OSError("down")


@workflow(name="hooks-failing")
async def failing(run: Run, how: str) -> None:
    await (fails_plain() if how == "plain" else fails_async(how))


@pytest.mark.parametrize(("how", "error"), [("plain", "OSError"), ("async", "OSError"), ("slow", "CancelledError")])
async def test_hooks_nest_see_each_error_and_cannot_suppress_it(actor_system, hook, how, error):
    @hook
    def inner(attempt):
        try:
            yield
        except BaseException as raised:  # noqa: BLE001
            effects.append(f"inner {attempt.number} {type(raised).__name__}")

    @hook
    async def outermost(attempt):
        effects.append(f"begin {attempt.number}")
        with suppress(BaseException):
            yield
        await asyncio.sleep(0)
        effects.append("end")

    with pytest.raises(StepFailed, match="timeout_s=1" if how == "slow" else "down"):
        await (await actor_system()).get(failing, "r")(how)
    assert effects == ["begin 1", f"inner 1 {error}", "end", "begin 2", f"inner 2 {error}", "end"]


@pytest.mark.parametrize("how", ["plain", "async"])
async def test_a_hook_can_translate_an_error(actor_system, hook, how):
    @hook
    def translate(_):
        try:
            yield
        except OSError as error:
            raise Rejected("translated") from error

    with pytest.raises(Rejected, match=r"^translated$"):
        await (await actor_system()).get(failing, "r")(how)


@workflow(name="hooks-acting")
async def acting(run: Run) -> str:
    return await act("acted")


async def test_a_failing_hook_fails_the_attempt_until_it_is_removed(actor_system):
    @step_hook
    def broken(attempt):
        effects.append(attempt.number)
        if attempt.number == 2:
            broken.remove()
        raise OSError("no session")
        yield

    assert await (await actor_system()).get(acting, "r")() == "acted"
    assert effects == [1, 2, "acted"]


def test_mistakes_are_refused():
    def no_argument():
        yield

    with pytest.raises(DeclarationError, match="must yield"):
        step_hook(lambda attempt: None)
    with pytest.raises(DeclarationError, match="one argument"):
        step_hook(no_argument)


polling, noticed = threading.Event(), threading.Event()


def poll() -> str:
    effects.append(step_cancelled())
    polling.set()
    for _ in range(10_000):
        if step_cancelled():
            noticed.set()
            break
        noticed.wait(0.005)
    return "partial"


poll_plain = step(name="hooks-poll")(poll)


@step(name="hooks-poll-async", timeout_s=0.2, attempts=1)
async def poll_async() -> str:
    return await asyncio.to_thread(poll)


@workflow(name="hooks-polling")
async def polls(run: Run, how: str) -> str:
    async with asyncio.timeout(0.5 if how == "timeout" else None):
        return await (poll_async() if how == "timeout_s" else poll_plain())


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["cancel", "terminate", "timeout", "timeout_s", "stop"])
async def test_a_thread_learns_of_its_cancellation_and_its_result_is_discarded(how):
    polling.clear()
    noticed.clear()
    async with ActorSystem(shards=1, settings=settings(stop_timeout_s=0.05)) as system:
        run = system.get(polls, "r")
        await run.start(how)
        assert await asyncio.to_thread(polling.wait, 60)
        if how == "stop":
            await system.stop()
        elif how in ("cancel", "terminate"):
            await getattr(run, how)()
        assert await asyncio.to_thread(noticed.wait, 60)
        if how == "stop":
            async with ActorSystem(system.store, owns=False) as reader:
                assert [each.phase async for each in reader.runs(polls)] == ["running"]
        else:
            with pytest.raises(Rejected):
                await run.result()
    assert not step_cancelled()
    assert len(effects) == 1
    assert how.startswith("timeout") or effects == [False]
