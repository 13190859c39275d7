"""A CPU quota for child processes, which needs neither root nor cgroups. Linux only.

A supervisor process gives each child its share of every period, and stops the child (SIGSTOP) once that is spent. An
excess is paid from the next periods. The supervisor continues all children when it ends, also if its parent is killed.
"""

import ctypes
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress

import psutil  # type: ignore[import-untyped]

PERIOD_S = 0.02
POLL_S = 0.002
_LIBC = ctypes.CDLL(None)


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process, or raise ``OSError``. psutil's steps of 10 ms are too coarse for a period."""
    clock = ctypes.c_int()
    error = _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock))
    if error:
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


class Allowance:
    """The CPU time that a process may still use. Time that a period leaves unused is lost, as in a cgroup."""

    def __init__(self, cores: float, now_s: float, used_s: float) -> None:
        self._cores = cores
        self._period_began_s = now_s
        self._until_used_s = used_s + cores * PERIOD_S

    def may_run(self, now_s: float, used_s: float) -> bool:
        lasted_s = now_s - self._period_began_s
        if lasted_s >= PERIOD_S:
            self._period_began_s = now_s
            self._until_used_s = min(self._until_used_s, used_s) + self._cores * lasted_s
        return used_s < self._until_used_s


class _Child:
    def __init__(self, pid: int, cores: float) -> None:
        self.process = psutil.Process(pid)
        """psutil sends no signal to a later process with the same id."""
        self._allowance = Allowance(cores, time.monotonic(), cpu_s(pid))
        self._is_running = True

    def enforce(self) -> None:
        may_run = self._allowance.may_run(time.monotonic(), cpu_s(self.process.pid))
        if may_run and not self._is_running:
            self.process.resume()
        elif self._is_running and not may_run:
            self.process.suspend()
        self._is_running = may_run


def _supervise(cores: float) -> None:
    """Limit each process whose id arrives on the standard input, until that ends."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    children: list[_Child] = []
    with open(0, "rb", buffering=0) as pids:
        try:
            while True:
                if select.select([pids], [], [], POLL_S)[0]:
                    line = pids.readline()
                    if not line:
                        return
                    with suppress(OSError, psutil.NoSuchProcess):
                        children.append(_Child(int(line), cores))
                for child in list(children):
                    try:
                        child.enforce()
                    except OSError, psutil.NoSuchProcess:
                        children.remove(child)
        finally:
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.process.resume()


@contextmanager
def cpu_quota(cores: float) -> Generator[Callable[[int], None]]:
    """Yield a function that limits a child process, by its id, to ``cores`` until the block ends."""
    command = [sys.executable, "-I", __file__, str(cores)]
    # In a session of its own, the supervisor outlives a signal to the whole process group.
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True) as supervisor:

        def limit(pid: int) -> None:
            assert supervisor.stdin is not None
            supervisor.stdin.write(b"%d\n" % pid)

        yield limit
    if supervisor.returncode != 0:
        raise RuntimeError(f"The supervisor of the CPU quota exited with status {supervisor.returncode}.")


if __name__ == "__main__":
    _supervise(float(sys.argv[1]))
