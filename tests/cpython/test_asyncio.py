"""A workflow function's loop runs inside another loop, and its tasks take turns in the same order on each Python."""

import asyncio
import gc
import sys
from contextlib import closing

import pytest
import uvloop

from actorkit import ActorSystem, Run, step, workflow
from actorkit.journal.memory import MemoryJournal
from actorkit.workflow.function.endings import Returned
from actorkit.workflow.function.execution import FunctionExecution
from actorkit.workflow.model.outcomes import StepOutcome
from tests.persistence.actors import Account


@step
async def echo(word: str) -> str:
    return word


def outcome_of(asked):
    return StepOutcome(asked.name, asked.number, asked.digest, 0, asked.reply.encode(asked.key))


def played(body):
    """Runs a function to its end. Each step returns its own key, and the oldest open step returns first."""
    with closing(FunctionExecution("played/p", 0)) as execution:
        execution.run(body)
        while execution.ending is None:
            execution.deliver(outcome_of(next(iter(execution.open.values()))))
        assert isinstance(execution.ending, Returned), execution.ending
        return execution.ending.value


def eager_loop():
    loop = asyncio.new_event_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    return loop


LOOPS = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop, "eager tasks": eager_loop}


@pytest.fixture(params=LOOPS)
def runner(request):
    with asyncio.Runner(loop_factory=LOOPS[request.param]) as runner:
        yield runner


def test_a_function_runs_inside_a_task_which_is_the_current_one_again_afterwards(runner):
    async def body():
        async with asyncio.timeout(5):
            await echo("a")
        return asyncio.current_task(), asyncio.get_running_loop()

    async def outer():
        before = asyncio.current_task(), asyncio.get_running_loop(), sys.get_asyncgen_hooks()
        task, loop = played(body())
        assert task not in (None, before[0])
        assert task.get_loop() is loop is not before[1]
        assert (asyncio.current_task(), asyncio.get_running_loop(), sys.get_asyncgen_hooks()) == before
        await asyncio.sleep(0)

    runner.run(outer())


def test_a_queued_command_can_be_handled_again_from_inside_its_first_handling(runner):
    """An eager task finishes the look-up of a resent command at once, while the caller's context is still entered."""

    async def resend():
        failures = []
        async with ActorSystem("memory://", on_fatal=failures.append) as system:
            account = system.get(Account, "a")
            await account.put(1)
            system.writer.is_busy = True
            call = account.put(1)
            call.attempt = 2
            assert (await call, failures) == (2, [])

    runner.run(resend())


def test_the_outer_task_goes_on_after_an_error_of_the_inner_loop(runner):
    async def body():
        asyncio.get_running_loop().call_soon(int, "no number")
        await echo("a")

    async def outer():
        task = asyncio.current_task()
        with closing(FunctionExecution("played/p", 0)) as execution:
            execution.run(body())
            assert isinstance(execution.ending.error, ValueError)
        assert asyncio.current_task() is task
        await asyncio.sleep(0)

    runner.run(outer())


def test_a_function_that_is_dropped_inside_a_task_ends_in_its_own_task(runner):
    seen = []

    async def body():
        own = asyncio.current_task()
        try:
            await echo("a")
        except asyncio.CancelledError:
            seen.append(asyncio.current_task() is own)

    async def outer():
        with closing(FunctionExecution("played/p", 0)) as execution:
            execution.run(body())

    runner.run(outer())
    assert seen == [True]


@workflow
async def resumed_after_a_restart(run: Run) -> str:
    return await echo("paid") + await run.wait(str)


def test_a_run_is_replayed_after_a_restart_on_a_real_loop(runner):
    async def restart():
        journal = MemoryJournal()
        async with asyncio.timeout(60):
            async with ActorSystem(journal, shards=2, operations="") as system:
                run = system.get(resumed_after_a_restart, "r")
                await run.start()
                while (await run.status()).phase != "waiting":
                    await asyncio.sleep(0.01)
            async with ActorSystem(journal, shards=2, operations="") as system:
                run = system.get(resumed_after_a_restart, "r")
                await run.signal(" and shipped")
                return await run.result()

    assert runner.run(restart()) == "paid and shipped"


# A step is identified by its place in the order of calls. A run must find the same order after an upgrade of Python.


async def twice(word):
    return await echo(word), await echo(word)


async def by_gather():
    return await asyncio.gather(twice("a"), twice("b"))


async def by_task_group():
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(twice(word)) for word in "ab"]
    return [task.result() for task in tasks]


async def by_wait():
    done, _ = await asyncio.wait([asyncio.create_task(twice(word)) for word in "ab"])
    return sorted(task.result() for task in done)


async def by_timeout():
    async def limited(word):
        async with asyncio.timeout(5):
            return await twice(word)

    return await asyncio.gather(limited("a"), twice("b"))


async def by_wait_for():
    return await asyncio.gather(*(asyncio.wait_for(twice(word), 5) for word in "ab"))


async def by_shield():
    return await asyncio.gather(asyncio.shield(twice("a")), twice("b"))


@pytest.mark.parametrize("body", [by_gather, by_task_group, by_wait, by_timeout, by_wait_for, by_shield])
def test_concurrent_tasks_ask_for_their_steps_in_turn(body):
    assert played(body()) == [("echo#1", "echo#3"), ("echo#2", "echo#4")]


def test_a_task_can_be_named_printed_and_listed_and_never_starts_eagerly():
    async def body():
        task = asyncio.create_task(echo("a"), name="first", eager_start=True)
        assert "name='first'" in repr(task)
        assert asyncio.all_tasks() == {task, asyncio.current_task()}
        return await echo("b"), await task

    assert played(body()) == ("echo#1", "echo#2")


async def test_the_task_of_an_entitys_call_can_be_printed(actor_system):
    call = (await actor_system(Account)).get(Account, "a").put(1)
    task = asyncio.create_task(call, name="deposit")
    assert "name='deposit'" in repr(task)
    with pytest.raises(TypeError, match="await"):
        bool(call)
    await task
    assert "finished" in repr(task)


def test_as_completed_starts_coroutines_in_the_order_of_the_list():
    async def numbered(number):
        return number, await echo("a")

    async def body():
        return [await each for each in asyncio.as_completed([numbered(number) for number in range(20)])]

    assert played(body()) == [(number, f"echo#{number + 1}") for number in range(20)]


@pytest.mark.parametrize("make", [asyncio.Lock, asyncio.Semaphore])
def test_waiters_get_a_lock_in_the_order_in_which_they_asked(make):
    async def holding(lock):
        async with lock:
            return await echo("a")

    async def body():
        lock = make()
        return await asyncio.gather(*(holding(lock) for _ in range(4)))

    assert played(body()) == ["echo#1", "echo#2", "echo#3", "echo#4"]


def test_wait_for_begins_its_step_one_turn_later_before_python_3_12():
    """The one known difference between versions. docs/reference/workflows.md describes it."""

    async def body():
        return await asyncio.gather(asyncio.wait_for(echo("a"), 5), echo("b"))

    assert played(body()) == ["echo#1", "echo#2"]


@pytest.mark.thorough
@pytest.mark.parametrize(("is_in_a_cycle", "cleanup"), [(False, "echo#2"), (True, "echo#3")])
def test_a_dropped_generator_is_closed_at_once_unless_the_collector_finds_it(is_in_a_cycle, cleanup):
    cleanups = []

    async def words():
        try:
            yield
        finally:
            cleanups.append(await echo("cleanup"))

    async def body():
        holder = [words()]
        await anext(holder[0])
        if is_in_a_cycle:
            holder.append(holder)
        del holder
        gc.collect()
        await twice("a")

    played(body())
    assert cleanups == [cleanup]
