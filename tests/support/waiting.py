"""Waiting for a condition. The limits only end a test that would hang, so they are generous."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

PATIENCE_S = 100


async def until(condition: Callable[[], Any], what: str = "", *, within_s: float = PATIENCE_S) -> Any:
    """Return the first true result of ``condition``, which may be async. Time passes, real or virtual."""
    pause_s = 0.002
    try:
        async with asyncio.timeout(within_s) as limit:
            while True:
                result = condition()
                if inspect.isawaitable(result):
                    result = await result
                    # An async condition usually asks a server, which must have time for its other work.
                    pause_s = min(pause_s * 2, 0.04)
                if result:
                    return result
                await asyncio.sleep(pause_s)
    except TimeoutError:
        if not limit.expired():
            raise
        raise AssertionError(f"not within {within_s:g} s: {what or condition}") from None


async def spin_until(condition: Callable[[], Any], *, within_turns: int = 20_000) -> None:
    """Like ``until``, but check in each turn of the loop, so that a test can act between two steps of the code."""
    for turn in range(within_turns):
        if condition():
            return
        # Threads and timers need a little time.
        await asyncio.sleep(0 if turn % 50 else 0.01)
    raise AssertionError(f"not within {within_turns} turns: {condition}")


def block_until(condition, *, within_s=PATIENCE_S):
    """Like ``until``, for a test without an event loop."""
    end_s = time.monotonic() + within_s
    while not (result := condition()):
        assert time.monotonic() < end_s, f"not within {within_s:g} s: {condition}"
        time.sleep(0.02)
    return result
