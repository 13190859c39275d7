"""The block in which an error waits is found from its traceback and the bytecode."""

import asyncio
import sys
from contextlib import suppress

import pytest

from actorkit.workflow.function import finally_blocks
from actorkit.workflow.function.finally_blocks import passes_finally


class Probe:
    async def look(self):
        self.found = passes_finally(sys.exception())
        self.waits = await asyncio.create_task(self.look_from_a_task(sys.exception()))

    async def look_from_a_task(self, error):
        return finally_blocks.in_finally(error)

    async def __aenter__(self):
        pass

    async def __aexit__(self, *_):
        await self.look()


async def in_except(probe):
    try:
        raise KeyError
    except KeyError:
        await probe.look()


async def in_exit(probe):
    async with probe:
        raise KeyError


async def in_finally(probe):
    try:
        await asyncio.sleep(0)
        int("x")
    finally:
        await probe.look()


@pytest.mark.parametrize(("function", "expected"), [(in_finally, True), (in_except, False), (in_exit, False)])
async def test_only_a_finally_block_surely_lets_an_error_pass(function, expected):
    probe = Probe()
    with suppress(KeyError, ValueError):
        await function(probe)
    assert probe.found is expected


async def in_exit_in_except(probe):
    try:
        raise KeyError
    except KeyError:
        async with probe:
            pass


async def in_bare_except(probe):
    try:
        raise KeyError
    except:  # noqa: E722
        await probe.look()


async def in_except_group(probe):
    try:
        raise ExceptionGroup("", [KeyError()])
    except* KeyError:
        await probe.look()


async def after_finally_in_except(probe):
    try:
        raise KeyError
    except KeyError:
        try:
            await asyncio.sleep(0)
        finally:
            await asyncio.sleep(0)
        await probe.look()


async def in_finally_of_an_endless_loop(probe):
    try:
        while True:
            int("x")
    finally:
        await asyncio.sleep(0)
        await probe.look()


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (in_finally, True),
        (in_finally_of_an_endless_loop, True),
        (in_exit, True),
        (in_except, False),
        (in_bare_except, False),
        (in_except_group, False),
        (in_exit_in_except, False),
        (after_finally_in_except, False),
    ],
)
async def test_a_task_finds_the_block_that_has_started_it(function, expected):
    probe = Probe()
    with suppress(KeyError, ValueError):
        await function(probe)
    assert probe.waits is expected
