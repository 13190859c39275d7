"""The block in which an error waits is found from its traceback and the bytecode."""

import asyncio
import sys
from contextlib import suppress

import pytest

from actorkit.workflow.function.finally_blocks import passes_finally


class Probe:
    async def look(self):
        self.found = passes_finally(sys.exception())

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
