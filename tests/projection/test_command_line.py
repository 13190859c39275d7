"""``actorkit projection run``, ``wait`` and ``verify --every``, as processes beside the nodes."""

import asyncio
import os
import signal
import sys
from pathlib import Path

import aiohttp
import pytest

from actorkit import ActorSystem
from tests.processes.ports import free_port
from tests.projection.orders import Order
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ACTORKIT = (sys.executable, "-c", "from actorkit.cli.main import main; main()", "projection")
PIPE = asyncio.subprocess.PIPE


@pytest.mark.heavy
async def test_projections_run_and_are_watched_apart(tmp_path: Path) -> None:
    journal, port = f"sqlite:///{tmp_path}/sales.db", free_port()
    environment = {**os.environ, "ACTORKIT_JOURNAL": journal, "ACTORKIT_DATABASE": f"sqlite:///{tmp_path}/reports.db"}

    async def begin(*arguments: str) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(*ACTORKIT, *arguments, stdout=PIPE, stderr=PIPE, env=environment)

    table, several = "tests.projection.orders:History", "tests.projection.orders:Sales"
    async with ActorSystem(journal) as system:
        await asyncio.gather(*(system.get(Order, str(number)).place("ann", 1) for number in range(100)))
        running = await begin("run", table, several)
        assert running.stdout is not None
        assert b"orders:Sales" in await running.stdout.readline()
        for name in ("order_history", "sales"):
            out, _ = await (await begin("wait", name)).communicate()
            assert out == f"{name} 1 has caught up.\n".encode()
        watching = await begin("verify", table, "--every", "0.1", "--metrics", f"127.0.0.1:{port}")

        async def is_right() -> bool:
            try:
                async with session.get(f"http://127.0.0.1:{port}/metrics") as answer:
                    return 'actorkit_verified_entities{table="order_history"} 100.0' in await answer.text()
            except aiohttp.ClientError:
                return False

        async with aiohttp.ClientSession() as session:
            await until(is_right)
        watching.kill()
        await watching.communicate()
        running.send_signal(signal.SIGTERM)
        assert (await running.communicate())[1] == b""
        assert running.returncode == 0
    _, error = await (await begin("run", "nowhere:Nothing")).communicate()
    assert b"Cannot import nowhere:Nothing" in error
