"""A system that is created before a fork, as under ``gunicorn --preload``."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.thorough

PROGRAM = """
import asyncio, os
from actorkit import ActorSystem
from actorkit.errors import ConfigurationError

def in_a_child(work):
    if pid := os.fork():
        os.waitpid(pid, 0)
        return
    try:
        print(asyncio.run(work()), flush=True)
    except ConfigurationError as error:
        print(error, flush=True)
    os._exit(0)

async def identity():
    async with system:
        return system.node.incarnation

system = ActorSystem()
in_a_child(identity)
in_a_child(identity)
asyncio.new_event_loop().run_until_complete(system.start())
in_a_child(system.shards)
os._exit(0)
"""


def test_each_child_has_its_own_identity_and_cannot_use_a_system_that_the_parent_started():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, timeout=60)
    first, second, third = done.stdout.splitlines()
    assert first != second
    assert "ActorSystem" in third
    assert "forked" in third


IGNORING = """
import actorkit, os, signal

async def main():
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if pid := os.fork():
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        return
    try:
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGTERM)
    finally:
        os._exit(1)

actorkit.run(main())
"""


def test_a_child_keeps_the_signal_handlers_that_the_program_has_set():
    done = subprocess.run([sys.executable, "-c", IGNORING], capture_output=True, text=True, check=True, timeout=60)
    assert int(done.stdout) == -signal.SIGTERM
