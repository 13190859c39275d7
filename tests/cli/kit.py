"""Runs the command line in the process of the test."""

import asyncio

from click.testing import CliRunner, Result

from actorkit.cli.main import main


async def command(*arguments: str) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, main, arguments)
