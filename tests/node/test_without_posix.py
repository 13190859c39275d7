"""A system without ``fork`` and ``fcntl``, as Windows is: a program starts, or its error names the remedy."""

import sys

import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from actorkit.workers import Worker
from tests.cli.processes import finished, write_shop

pytestmark = pytest.mark.thorough

WITHOUT_POSIX = """
import asyncio, concurrent.futures.thread, os, random, sys, uuid
sys.modules["fcntl"] = sys.modules["resource"] = None
del os.fork, os.register_at_fork
"""
SELL = """
from actorkit import ActorSystem
from shop.domain import Item

async def main():
    async with ActorSystem("sqlite:///shop.db") as system:
        print(await system.get(Item, "pen").sell(3))

asyncio.run(main())
"""


def test_a_program_stores_a_command(tmp_path):
    write_shop(tmp_path)
    ended = finished([sys.executable, "-c", WITHOUT_POSIX + SELL], tmp_path)
    assert ended.stdout == "3\n", ended.stderr
    assert ended.returncode == 0


def test_a_server_command_names_the_supported_systems(tmp_path):
    program = WITHOUT_POSIX + "import _actorkit_main; _actorkit_main.main()"
    ended = finished([sys.executable, "-c", program, "node", "shop"], tmp_path)
    [line] = ended.stderr.splitlines()
    assert "Linux" in line
    assert ended.returncode == 1


def test_a_worker_names_the_supported_systems(monkeypatch):
    system = ActorSystem("memory://")
    monkeypatch.delattr("os.fork")
    with pytest.raises(ConfigurationError, match="Linux"):
        Worker(system, {"cpu": 1})
