"""Starts the capacity service's command as a process."""

import asyncio
import os
import sys
from collections.abc import Mapping
from pathlib import Path

PROJECT = Path(__file__).parent.parent.parent


async def spawn(*arguments: str, cwd: Path, env: Mapping[str, str] | None = None) -> asyncio.subprocess.Process:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "examples.capacity_service",
        *arguments,
        cwd=cwd,
        env={**inherited, "PYTHONPATH": str(PROJECT), **(env or {})},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
