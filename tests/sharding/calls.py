"""Calls without a system."""

import asyncio
from typing import Any

from actorkit._base.ids import PersistenceId
from actorkit.persistence.calls import NOWHERE, Call, Handler

__all__ = ["begun"]


def begun(
    loop: asyncio.AbstractEventLoop, pid: PersistenceId, handler: Handler, args: tuple[Any, ...], *, deadline: float
) -> Call[Any]:
    """A call as a region hands it on."""
    call: Call[Any] = Call(NOWHERE, pid, handler, args)
    call.future, call.bucket, call.deadline = loop.create_future(), {}, deadline
    call.progress = "queued"
    return call
