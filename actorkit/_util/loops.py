"""Checks that an object is used only on the event loop that it belongs to, not on another or from another thread.

Elsewhere it would half work: the thing is done, its answer never arrives, and whoever tries again does it twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

__all__ = ["check_loop", "elsewhere", "running_loop"]

running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
"""Return the loop that runs on this thread, or ``None``. asyncio exports this C function despite its underscore."""


def elsewhere(what: str) -> RuntimeError:
    """Returns the error for what was tried on another loop, or on none."""
    return RuntimeError(
        f"Nothing was done, because {what} belongs to another event loop. Hand the call over, as in "
        "asyncio.run_coroutine_threadsafe(pool.reserve(3), system.loop) or "
        "system.loop.call_soon_threadsafe(actor.tell, message). In a forked process, start the system after the fork."
    )


def check_loop(loop: asyncio.AbstractEventLoop, what: str) -> None:
    """Raises ``RuntimeError`` unless the caller runs on that loop."""
    if running_loop() is not loop:
        raise elsewhere(what)
