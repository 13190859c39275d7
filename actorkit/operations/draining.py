"""Ends the process with status 0 when an operator drains its node, however the program runs its event loop."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

from actorkit import logs

__all__ = ["drained", "end_process"]

_CLEANUP_MAX_S: Final = 30.0

drained: Final = threading.Event()
"""Set once a node of this process has been drained. ``actorkit.run`` tells a drain from a plain SIGTERM by it."""


async def end_process(leave: Callable[[], Awaitable[None]], owner: asyncio.Task[Any] | None) -> None:
    """``leave`` hands over the node's shards. ``owner`` is the task that started the node."""
    drained.set()
    if signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, signal.SIG_IGN):
        # The program or its framework has a way to shut down.
        os.kill(os.getpid(), signal.SIGTERM)
        return
    await leave()
    if owner is None or owner.done() or threading.current_thread() is not threading.main_thread():
        _exit_now()
    # Cancelling the owner runs its `finally` blocks and stops the system. SystemExit then leaves the event loop.
    owner.add_done_callback(_exit_after)
    owner.cancel()
    asyncio.get_running_loop().call_later(_CLEANUP_MAX_S, _exit_now)


def _exit_after(owner: asyncio.Task[Any]) -> None:
    # A failure during the cleanup is reported as usual.
    if owner.cancelled() or owner.exception() is None:
        sys.exit(0)


def _exit_now() -> NoReturn:
    logs.drain()
    with suppress(Exception):
        sys.stdout.flush()
    os._exit(0)
