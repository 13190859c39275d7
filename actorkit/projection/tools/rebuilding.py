"""Rebuilds a version in place, from outside the processes that query it."""

import asyncio
from contextlib import nullcontext
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine

from actorkit.projection.database import admin
from actorkit.projection.database.kept import EMPTYING, exclusive, is_built
from actorkit.projection.database.progress import Progress

_NOTICE_S: Final = 2.0
"""The time that running processes get to stop their queries. They read the state row once a second."""


async def rebuild_version(engine: AsyncEngine, state: sa.Row[Any]) -> None:
    """Empties the version's tables, after queries have stopped. Raises ``ConfigurationError``."""
    progress = Progress(engine, state.name, state.version, nullcontext())
    try:
        if state.tables and is_built(state):
            async with progress.writing() as db:
                await progress.set_marks(db, {EMPTYING}, present=True)
            await asyncio.sleep(_NOTICE_S)
        async with exclusive(engine) as db:
            await db.run_sync(admin.rebuild, state.name, state.version)
    finally:
        async with progress.writing() as db:
            await progress.set_marks(db, {EMPTYING}, present=False)
