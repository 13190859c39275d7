"""Helpers for the tests of standbys."""

from __future__ import annotations

import asyncio
import inspect
import os

from click.testing import CliRunner, Result

from actorkit.cli.main import main

USER = "nobody" if os.geteuid() == 0 else None
"""The user that runs PostgreSQL, which refuses to run as root."""


async def cli(*arguments: str) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)


async def until(condition, *, within_s=60.0):
    """Returns the first true result of ``condition``, which may be async."""
    async with asyncio.timeout(within_s):
        while True:
            result = condition()
            if result := await result if inspect.isawaitable(result) else result:
                return result
            await asyncio.sleep(0.05)
