"""The bytecode shows which awaits are in a ``finally`` block."""

import types
from contextlib import asynccontextmanager, suppress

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
