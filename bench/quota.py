"""The exact CPU time of another process. Linux only."""

import ctypes
import os
import time

_LIBC = ctypes.CDLL(None)


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process, or raise ``OSError``. psutil counts in steps of 10 ms."""
    clock = ctypes.c_int()
    error = _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock))
    if error:
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)
