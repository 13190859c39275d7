"""Helpers for the tests of standbys."""

import asyncio
import os

from click.testing import CliRunner, Result

from actorkit.cli.main import main

USER = "nobody" if os.geteuid() == 0 else None
"""The user that runs PostgreSQL, which refuses to run as root."""


async def cli(*arguments: str) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)
