"""Task groups, cleanups that wait, and closures beside other steps."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from unittest.mock import create_autospec

import pytest
from structlog.testing import capture_logs

from actorkit import Rejected, Request, Run, workflow
from actorkit.workflow.replaying import defects
from tests.workflow.kit import Approval, act, assert_names, effects, no_effects, reaches, slow

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]

deployed = {}


@workflow(name="ordinary-any")
async def any_run(run: Run, total: int = 0) -> str:
    return str(await deployed["body"](run, total))


@pytest.fixture
def started(actor_system):
    async def started(body):
        deployed.update(body=body, is_broken=True)
        run = (await actor_system()).get(any_run, "r")
        await run.start()
        return run

    return started


@dataclass
class Add(Request[int]):
    count: int


@pytest.mark.parametrize("where", ["in the block", "in a task", "in two tasks", "in an inner group"])
async def test_again_in_a_task_group_restarts_the_run(started, where):
    async def cart(run, total):
        async def serve():
            nonlocal total
            while True:
                async with run.receive(Add) as request:
                    total += request.value.count
                    request.reply(total)

        async def restart():
            await asyncio.sleep(60)
            run.again(any_run, total * 10)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(serve())
            if where == "in the block":
                await restart()
            elif where == "in an inner group":
                async with asyncio.TaskGroup() as inner:
                    inner.create_task(restart())
            else:
                for _ in range(1 if where == "in a task" else 2):
                    tasks.create_task(restart())

    run = await started(cart)
    assert await run.ask(Add(1)) == 1
    await asyncio.sleep(90)
    assert await run.ask(Add(1)) == 11


@pytest.mark.parametrize(("error", "phase"), [(KeyError, "held"), (Rejected, "refused")])
async def test_an_error_of_another_task_goes_before_again(started, error, phase):
    async def fail():
        try:
            await asyncio.sleep(60)
        finally:
            raise error("of the task")

    async def body(run, _):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())
            await asyncio.sleep(1)
            run.again(any_run)

    assert "of the task" in (await reaches(await started(body), phase)).why


@pytest.mark.parametrize("then", ["waits", "polls", "returns"])
async def test_again_in_a_task_that_nobody_awaits_holds_the_run(started, then):
    async def body(run, total):
        async def restart():
            await asyncio.sleep(10)
            run.again(any_run, 1)

        if total:
            return "restarted"
        task = asyncio.create_task(restart())
        if then == "returns":
            await asyncio.sleep(20)
        if not deployed["is_broken"]:
            await task
        while then == "polls":
            await asyncio.sleep(100)
        return await waits(run) if then == "waits" else "not restarted"

    run = await started(body)
    assert_names((await reaches(run, "held")).why, "run.again", "TaskGroup")
    deployed["is_broken"] = False
    await run.resume()
    await reaches(run, "done")
    assert await run.result() == "restarted"


@pytest.mark.parametrize("delay", ["a step", "a short sleep", "a cleanup"])
async def test_again_may_reach_the_function_later(started, delay):
    async def body(run, total):
        async def restart():
            run.again(any_run, 1)

        if total:
            return "restarted"
        task = asyncio.create_task(restart())
        await (slow("first", 100) if delay == "a step" else asyncio.sleep(30))
        try:
            await task
        finally:
            await asyncio.sleep(100 if delay == "a cleanup" else 0)

    run = await started(body)
    await reaches(run, "done")
    assert await run.result() == "restarted"


def bug():
    if deployed["is_broken"]:
        raise KeyError("typo")


async def sleeps(run):
    await asyncio.sleep(5)


async def sleeps_briefly(run):
    await asyncio.sleep(0.000_01)


async def sleeps_between_steps(run):
    await act("drain")
    async with asyncio.timeout(60):
        await asyncio.gather(asyncio.sleep(5), asyncio.sleep(7))


async def waits(run):
    await run.wait(Approval)


async def branches(run):
    if await act("status") == "status":
        await act("drain")


async def polls(run):
    while not await act("is drained"):
        await asyncio.sleep(5)


async def passes_a_result_on(run):
    await act((await act("owner")).upper())


@pytest.mark.parametrize(
    "pause", [sleeps, sleeps_briefly, sleeps_between_steps, waits, branches, polls, passes_a_result_on]
)
@pytest.mark.parametrize("where", ["in the task", "beside a sleep", "beside a step"])
async def test_a_cleanup_that_waits_does_not_run_while_a_bug_passes_through(started, pause, where):
    async def upgrade(run, _):
        async def work():
            try:
                if where == "in the task":
                    bug()
                await (slow("prepare", 10) if where == "beside a step" else asyncio.sleep(10))
                await act("migrate")
            finally:
                await pause(run)
                await act("unlock")

        await act("lock")
        if pause is not sleeps_between_steps:
            deployed["listener"] = asyncio.create_task(run.wait(int))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work())
            if where != "in the task":
                await asyncio.sleep(1)
                bug()

    run = await started(upgrade)
    await run.signal(Approval())
    assert "KeyError: 'typo'" in (await reaches(run, "held")).why
    assert set(effects) - {"prepare cancelled"} == {"lock"}
    deployed["is_broken"] = False
    await run.resume()
    await reaches(run, "done")
    assert [each for each in effects if each in ("lock", "migrate", "unlock")] == ["lock", "migrate", "unlock"]


async def gathers(work):
    await asyncio.gather(work)


async def groups(work):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(work)


@pytest.mark.parametrize("pause", [sleeps, waits])
@pytest.mark.parametrize("in_task", [gathers, groups])
@pytest.mark.parametrize("where", ["finally", "exit", "cancelled task"])
async def test_the_task_of_a_cleanup_does_not_run_while_a_bug_passes_through(started, pause, in_task, where):
    async def upgrade(run, _):
        async def unlock():
            await pause(run)
            await act("unlock")

        class Lock:
            async def __aenter__(self):
                pass

            async def __aexit__(self, *_):
                await in_task(unlock())

        async def work():
            try:
                if where == "finally":
                    bug()
                await asyncio.sleep(10)
            finally:
                await in_task(unlock())

        deployed["listener"] = asyncio.create_task(run.wait(int))
        if where == "exit":
            async with Lock():
                bug()
            return
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work())
            await asyncio.sleep(1)
            bug()

    run = await started(upgrade)
    await run.signal(Approval())
    assert "KeyError: 'typo'" in (await reaches(run, "held")).why
    assert effects == []
    deployed["is_broken"] = False
    await run.resume()
    await reaches(run, "done")
    assert effects == ["unlock"]


async def test_the_cleanup_of_an_endless_loop_does_not_run_while_a_bug_passes_through(started):
    async def body(run, _):
        async def serve():
            try:
                while True:
                    await asyncio.sleep(10)
            finally:
                await asyncio.sleep(5)
                await act("unlock")

        deployed["listener"] = asyncio.create_task(run.wait(int))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(serve())
            await asyncio.sleep(1)
            bug()

    assert "KeyError: 'typo'" in (await reaches(await started(body), "held")).why
    assert effects == []


@pytest.mark.parametrize("how", ["wait", "event", "race", "sleep", "sleep in a task"])
async def test_a_handler_that_gives_up_only_without_a_signal_gets_that_signal(started, how):
    async def body(run, _):
        event = asyncio.Event()
        if how in ("event", "sleep", "sleep in a task"):
            asyncio.create_task(waits(run)).add_done_callback(lambda _: event.set())
        try:
            bug()
        except KeyError:
            if how == "sleep in a task":
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(asyncio.sleep(60))
            else:
                await asyncio.sleep(60 if how == "sleep" else 1)
            if how.startswith("sleep"):
                if event.is_set():
                    return "recovered"
                raise
            waiting = asyncio.create_task(event.wait() if how == "event" else waits(run))
            if how == "race":
                await asyncio.wait([waiting, asyncio.create_task(asyncio.sleep(60))], return_when="FIRST_COMPLETED")
            else:
                await asyncio.wait([waiting], timeout=60)
            if not waiting.done():
                raise
        return "recovered"

    run = await started(body)
    await asyncio.sleep(30)
    await run.signal(Approval())
    await reaches(run, "done")
    assert await run.result() == "recovered"


@pytest.mark.parametrize("how", ["returns", "is caught further up", "is suppressed", "is caught here"])
async def test_a_cleanup_that_uses_a_result_runs_if_the_error_may_end(started, how):
    class Forgiving:
        async def __aenter__(self):
            pass

        async def __aexit__(self, *_):
            return (await act("status")).startswith("s")

    async def body(run, _):
        if how == "is suppressed":
            async with Forgiving():
                bug()
        elif how == "is caught here":
            try:
                bug()
            except KeyError:
                if not (await act("status")).startswith("s"):
                    raise
        else:
            with suppress(KeyError if how == "is caught further up" else OSError):
                try:
                    bug()
                finally:
                    if await act("status") == "status" and how == "returns":
                        return  # noqa: B012

    await reaches(await started(body), "done")
    assert effects == ["status"]


async def test_a_loop_that_sleeps_in_a_handler_needs_no_trial_replay_once_it_is_cached(started, monkeypatch):
    async def poll(run, _):
        for _ in range(60):
            try:
                int(await act("pending"))
            except ValueError:
                await asyncio.sleep(8)

    async def counted(*args):
        trials.append(args)
        return await trial(*args)

    trials, trial = [], defects._trial
    monkeypatch.setattr(defects, "_trial", counted)
    await reaches(await started(poll), "done")
    assert effects == ["pending"] * 60
    assert len(trials) < 20


@pytest.mark.parametrize("when", ["before the other outcome", "after it", "in a task", "and is abandoned"])
async def test_a_closure_that_changes_a_variable_beside_another_step_holds_the_run(started, when):
    async def collect(run, _):
        items = []

        async def add():
            await asyncio.sleep(5 if when == "after it" else 0)
            items.append(1)
            await asyncio.sleep(5)

        async def add_in_a_task():
            await asyncio.create_task(add())

        with suppress(TimeoutError):
            async with asyncio.timeout(0.5 if when == "and is abandoned" else 60):
                await asyncio.gather(run.step("add", add_in_a_task if when == "in a task" else add), slow("other", 1))
        return items

    assert_names((await reaches(await started(collect), "held")).why, "HoldRun", "`items`")


async def test_a_closure_that_changes_a_helpers_variable_in_another_task_holds_the_run(started):
    async def helper(run):
        items = []

        async def add():
            items.append(1)

        await asyncio.gather(asyncio.wait_for(run.step("add", add), 60), slow("other", 1))
        return items

    async def collect(run, _):
        return await helper(run)

    assert_names((await reaches(await started(collect), "held")).why, "HoldRun", "`items`")


async def test_a_mock_of_a_run_can_await_a_closure():
    run = create_autospec(Run, instance=True)
    run.step.return_value = "fetched"
    assert await run.step("fetch", lambda: asyncio.sleep(0)) == "fetched"


def changed_variables(logs):
    return [each["variable"] for each in logs if each["event"] == "workflow.variable_changed"]


async def test_the_function_may_collect_the_results_of_many_closures_that_read_them(started):
    async def body(run, _):
        results = []

        async def one(number):
            results.append(await run.step("read", lambda: asyncio.sleep(number % 7, len(results)), about=number))

        await asyncio.gather(*map(one, range(50)))
        return len(results)

    with capture_logs() as logs:
        run = await started(body)
        await reaches(run, "done")
    assert await run.result() == "50"
    assert changed_variables(logs) == []


async def test_the_youngest_closure_of_a_fan_out_is_checked_too(started):
    async def body(run, _):
        async def one(number):
            item = {}

            async def fill():
                await asyncio.sleep(2 if number == 149 else 10)
                if number == 149:
                    item["price"] = 1
                return len(item)

            await run.step("fill", fill, about=number)

        await asyncio.gather(slow("other", 1), *map(one, range(150)))

    assert_names((await reaches(await started(body), "held")).why, "HoldRun", "`item`")


@pytest.mark.parametrize("changer", ["a task of the closure", "the function", "nobody"])
async def test_a_change_of_unknown_origin_in_a_large_fan_out_is_logged_once(started, changer):
    async def body(run, _):
        async def one(number):
            item = {}

            async def fill(who):
                await asyncio.sleep(2 if number > 145 else 10)
                if number > 145 and who == changer:
                    item["price"] = 1

            async def in_a_task():
                await asyncio.create_task(fill("a task of the closure"))
                await asyncio.sleep(1)

            await asyncio.gather(run.step("fill", in_a_task, about=number), fill("the function"))

        await asyncio.gather(slow("other", 1), *map(one, range(150)))

    with capture_logs() as logs:
        await reaches(await started(body), "done")
    assert changed_variables(logs) == ([] if changer == "nobody" else ["item"])


async def test_batches_that_collect_the_results_of_their_closures_log_nothing(started):
    async def body(run, _):
        async def batch(first):
            results = []

            async def one(number):
                results.append(await run.step("read", lambda: asyncio.sleep(5 - first, len(results) + number), about=0))

            await asyncio.gather(*map(one, range(70)))
            return len(results)

        return await asyncio.gather(*map(batch, range(3)))

    with capture_logs() as logs:
        run = await started(body)
        await reaches(run, "done")
    assert await run.result() == "[70, 70, 70]"
    assert changed_variables(logs) == []


async def test_a_variable_stays_watched_when_its_oldest_closure_has_ended(started):
    async def body(run, _):
        items = []

        async def add():
            await asyncio.sleep(3)
            items.append(1)

        async def add_in_a_task():
            await asyncio.create_task(add())

        async def other(number):
            await run.step("other", lambda: asyncio.sleep(10, number))

        async def step(name, function):
            await run.step(name, function)

        await asyncio.gather(
            step("read", lambda: asyncio.sleep(1, len(items))), *map(other, range(150)), step("add", add_in_a_task)
        )

    assert_names((await reaches(await started(body), "held")).why, "HoldRun", "`items`")


async def times_out(run):
    with suppress(TimeoutError):
        await asyncio.wait_for(run.wait(Approval), 5)


async def races(run):
    racers = [asyncio.create_task(each) for each in (run.wait(Approval), run.wait(str), asyncio.sleep(5))]
    await asyncio.wait(racers, return_when="FIRST_COMPLETED")
    for each in racers:
        each.cancel()


async def reminds(run):
    for _ in range(20):
        with suppress(TimeoutError):
            return await asyncio.wait_for(run.wait(Approval), 1)
    return None


async def uses_a_timeout_block(run):
    with suppress(TimeoutError):
        async with asyncio.timeout(5):
            await run.wait(Approval)


async def awaits_an_event(run):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 5)


@pytest.mark.parametrize(
    ("block", "race"),
    [
        *(("finally", each) for each in (times_out, races, reminds, uses_a_timeout_block, awaits_an_event)),
        *(("except", each) for each in (times_out, uses_a_timeout_block)),
    ],
)
async def test_a_cleanup_with_a_race_does_not_run_while_a_bug_passes_through(started, block, race):
    async def body(run, _):
        async def unlock():
            await race(run)
            await act("unlock")

        await act("lock")
        try:
            bug()
            await act("migrate")
        except KeyError:
            if block == "except":
                await unlock()
            raise
        finally:
            if block == "finally":
                await unlock()

    run = await started(body)
    await asyncio.sleep(60)
    assert "KeyError: 'typo'" in (await reaches(run, "held")).why
    assert effects == ["lock"]
    deployed["is_broken"] = False
    await run.resume()
    await asyncio.sleep(60)
    await reaches(run, "done")
    assert effects[:2] == ["lock", "migrate"]


@pytest.mark.parametrize("recovers_at", [0, 1, 15])
async def test_a_handler_that_recovers_only_after_timeouts_gets_them(started, recovers_at):
    async def body(run, _):
        try:
            bug()
        except KeyError:
            for _ in range(recovers_at + 1):
                with suppress(TimeoutError):
                    await asyncio.wait_for(run.wait(Approval), 1)
                    raise

    await reaches(await started(body), "done")


async def test_a_task_may_outlive_the_handler_that_has_started_it(started):
    async def body(run, _):
        async def later():
            await asyncio.sleep(1)
            await act("report")

        async def translate():
            try:
                bug()
            except KeyError as error:
                deployed["task"] = asyncio.create_task(later())
                raise Rejected("no") from error

        with suppress(Rejected):
            await translate()
        await deployed["task"]

    await reaches(await started(body), "done")
    assert effects == ["report"]
