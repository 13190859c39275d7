"""The bytecode shows which awaits are in a ``finally`` block, and which conditions may test a result."""

import types
from contextlib import asynccontextmanager, suppress

from actorkit.persistence.user_code.bytecode import cleanup_lines, conditions_in
from actorkit.workflow.function.finally_blocks import in_finally


def test_only_awaits_in_cleanup_code_count():
    found = []

    @types.coroutine
    def note(name):
        if in_finally():
            found.append(name)
        yield

    @asynccontextmanager
    async def block():
        await note("enter")
        yield
        await note("exit")

    async def flow():
        for _ in range(2):
            await note("loop")
        try:
            async with block():
                await note("body")
        finally:
            await note("finally")
        await note("after")

    coroutine = flow()
    with suppress(StopIteration):
        while True:
            coroutine.send(None)
    # Entering a block shares its line with leaving it.
    assert [name for name in found if name != "enter"] == ["exit", "finally"]


async def _tests_results(run, amount):
    if not await run.charge():
        await run.give_back()
    if (receipt := await run.charge()) is None:
        return
    amount = await run.quote(receipt)
    if amount > 1:
        await run.give_back()


async def _tests_none(run, is_gift):
    async with run.limit():
        receipt = await run.charge()
    if not receipt:
        raise ValueError(receipt)
    try:
        await run.ship(receipt)
    except OSError:
        return
    if is_gift:
        await run.wrap()


def test_only_conditions_that_may_test_a_result_count():
    assert len(conditions_in(_tests_results.__code__, True)) == 3
    assert conditions_in(_tests_none.__code__, True) == []
    assert len(conditions_in(_tests_none.__code__, False)) == 1


async def _loops(run):
    while await run.first() and not await run.second():
        try:
            while await run.third():
                pass
        except OSError:
            while await run.fourth():
                pass


def test_the_condition_of_a_loop_does_not_count():
    assert cleanup_lines(_loops.__code__, exits=True) == set()
