"""Builds ``pacer.c``, and controls the virtual clock that its processes share."""

import asyncio
import ctypes
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench.compare.environments import NotInstalled, has_compiler
from bench.compare.processes import PeerFailed

SOURCE = Path(__file__).with_name("pacer.c")
SLEEP_MIN_S = 0.005


def require_pacer() -> None:
    if sys.platform != "linux":
        raise NotInstalled(f"virtual cores need Linux, and this is {sys.platform}")
    if not has_compiler():
        raise NotInstalled("virtual cores need a C compiler; put `cc` on the PATH")


class VirtualClock:
    """A process that starts with ``environment`` is a member. Members run in real time until ``start``."""

    def __init__(self, slowdown: int, parent: Path) -> None:
        require_pacer()
        self.slowdown = slowdown
        directory = Path(tempfile.mkdtemp(prefix="clock-", dir=parent))
        library = directory / "pacer.so"
        file = directory / "clock"
        self.environment = {"LD_PRELOAD": str(library), "PACER_FILE": str(file)}
        subprocess.run(["cc", "-std=c23", "-O2", "-shared", "-fPIC", SOURCE, "-o", library, "-ldl"], check=True)
        self._pacer = ctypes.CDLL(str(library), use_errno=True)
        self._pacer.pacer_open.restype = ctypes.c_void_p
        for function in (self._pacer.pacer_count, self._pacer.pacer_cpu, self._pacer.pacer_now):
            function.restype = ctypes.c_int64
        self._clock = ctypes.c_void_p(self._pacer.pacer_open(bytes(file)))
        if not self._clock:
            raise OSError(ctypes.get_errno(), "cannot map the virtual clock", str(file))

    def start(self, pids: Sequence[int]) -> None:
        """Slows the members down. They leave the first core to the callers, who would otherwise interrupt them."""
        members = self._pacer.pacer_count(self._clock)
        if members != len(pids):
            raise PeerFailed(f"{members} processes have loaded the pacer instead of {len(pids)}")
        cores = sorted(os.sched_getaffinity(0))
        for pid in pids:
            os.sched_setaffinity(pid, cores[1:] or cores)
            os.sched_setscheduler(pid, os.SCHED_BATCH, os.sched_param(0))
        self._pacer.pacer_start(self._clock, self.slowdown)

    def stop(self) -> None:
        """Call it after the members have ended. Later members run in real time."""
        self._pacer.pacer_stop(self._clock)

    def now_s(self) -> float:
        return self._pacer.pacer_now(self._clock) / 1e9

    def cpu_s(self) -> float:
        """The CPU time of all members' main threads since the start."""
        return self._pacer.pacer_cpu(self._clock) / 1e9

    async def sleep(self, virtual_s: float) -> None:
        until_s = self.now_s() + virtual_s
        left_s = virtual_s
        while left_s > 0:
            await asyncio.sleep(max(SLEEP_MIN_S, left_s * self.slowdown))
            left_s = until_s - self.now_s()
