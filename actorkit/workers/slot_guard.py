"""The parent of one slot process. It kills the slot and its programs when the slot or the worker has died.

A slot that holds the GIL cannot notice the death of its worker, and a dead slot cannot kill its programs.

The worker runs this file as a script, in a new session: ``slot_guard.py WORKER_PID FD FD,FD,... PROGRAM ARGUMENT...``.
Standard input is a socket to the worker, which gets two lines: the slot's process id and its exit status. A third
line means that some program could not be killed. The first ``FD`` is a file with the time at which the slot's oldest
running attempt began, in ``ticks``. An older program outside of the slot's group is a daemon, and is left alone.
"""

import ctypes
import os
import select
import signal
import sys
import threading
import time
from contextlib import suppress

_CHECK_PARENT_S = 1.0
_ORPHANS_DYING_MAX_S = 3.0
_POLL_S = 0.01
_PR_SET_CHILD_SUBREAPER = 36


def _main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if sys.platform == "linux":
        # A program that has left the slot's process group becomes a child of this process when its parent dies.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    worker, busy_since, descriptors, *command = sys.argv[1:]
    os.set_inheritable(int(busy_since), False)
    empty_input = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
    slot = os.posix_spawn(command[0], command, os.environ, file_actions=[empty_input], setpgroup=0)
    try:
        _report(slot)
        for descriptor in descriptors.split(","):
            os.close(int(descriptor))
        threading.Thread(target=_watch, args=(int(worker), slot), daemon=True).start()
        while (ended := os.wait())[0] != slot:
            pass
        _report(os.waitstatus_to_exitcode(ended[1]))
    finally:
        with suppress(OSError):
            os.killpg(slot, signal.SIGKILL)
        if since := int.from_bytes(os.pread(int(busy_since), 8, 0)):
            _kill_orphans(slot, since)
        # The slot joins this group for a moment to look for its programs, and may have started one just then.
        os.killpg(os.getpid(), signal.SIGKILL)


def ticks() -> int:
    """Return the time in the unit of Linux's start times of processes, or 0 on another system."""
    if sys.platform == "linux":
        return int(time.clock_gettime(time.CLOCK_BOOTTIME) * os.sysconf("SC_CLK_TCK"))
    return 0


def children_of(*parents: int) -> dict[int, int]:
    """Map the children of these processes to their start times. Without Linux's ``/proc``, none is found."""
    children: dict[int, int] = {}
    for pid in filter(str.isdecimal, os.listdir("/proc") if sys.platform == "linux" else ()):
        with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as stat:
            fields = stat.read().rpartition(b")")[2].split()
            if int(fields[1]) in parents:
                children[int(pid)] = int(fields[19])
    return children


def _kill_orphans(slot: int, since: int) -> None:
    """Kill one generation after the other. Only this process reaps its children, so none of their ids is reused."""
    deadline_s = time.monotonic() + _ORPHANS_DYING_MAX_S
    while time.monotonic() < deadline_s:
        orphans = [pid for pid, began in children_of(os.getpid()).items() if began >= since or os.getpgid(pid) == slot]
        if not orphans:
            return
        for pid in orphans:
            with suppress(PermissionError):
                os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, os.WNOHANG)
        time.sleep(_POLL_S)
    _report(0)


def _watch(worker: int, slot: int) -> None:
    # A fork of the worker can keep the socket open.
    while os.getppid() == worker and not select.select([0], [], [], _CHECK_PARENT_S)[0]:
        pass
    with suppress(OSError):
        os.kill(slot, signal.SIGKILL)


def _report(number: int) -> None:
    with suppress(OSError):
        os.write(0, b"%d\n" % number)


if __name__ == "__main__":
    _main()
