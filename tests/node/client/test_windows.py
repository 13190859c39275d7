"""An application imports actorkit where Python lacks the names that only POSIX has, as on Windows."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

WITHOUT_POSIX = """
# These choose their code by the platform's name, which stays.
import asyncio, multiprocessing, os, select, signal, socket, subprocess, sys, time

def remove(module, *prefixes):
    for name in dir(module):
        if name.startswith(prefixes):
            delattr(module, name)

remove(time, "CLOCK_", "clock_", "tzset", "pthread_")
remove(os, "fork", "register_at_fork", "getuid", "geteuid", "getgid", "killpg", "setsid", "uname", "sysconf", "sched_")
remove(os, "pread", "pwrite", "fdatasync", "posix_", "POSIX_", "O_CLOEXEC", "O_DIRECTORY", "O_NOFOLLOW", "O_NONBLOCK")
remove(signal, "SIGKILL", "SIGHUP", "SIGALRM", "SIGUSR", "SIGQUIT", "SIGCHLD", "SIGSTOP", "SIGCONT", "SIGPIPE")
remove(signal, "alarm", "setitimer", "pthread_")
remove(socket, "SO_REUSEPORT", "TCP_INFO", "MSG_DONTWAIT")
for name in ("fcntl", "resource", "pwd", "grp", "termios", "uvloop"):
    sys.modules[name] = None
"""
APPLICATION = """
from actorkit import *
import actorkit.sql, actorkit.testing

class Count(State):
    total: int = 0

class Counter(StateActor[Count]):
    @command
    def add(self) -> int:
        self.state.total += 1
        return self.state.total

@workflow
async def count(run: Run) -> int:
    return await run.get(Counter, "a").add()

Client("postgresql:///shop").get(Counter, "a")
with Client(lambda: ActorSystem("memory://")) as client:
    print(client(client.get(count, "a")()))
"""


def run(program, *arguments):
    command = [sys.executable, "-c", WITHOUT_POSIX + program, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100)


def test_an_application_imports_and_runs_a_node_in_memory():
    done = run(APPLICATION)
    assert done.stdout.split()[-1:] == ["1"], done.stderr


def test_the_node_command_says_to_use_wsl():
    done = run("import _actorkit_main; _actorkit_main.main()", "node", "stock")
    assert done.returncode == 1
    assert done.stderr.endswith("On Windows, run it in WSL.\n")
