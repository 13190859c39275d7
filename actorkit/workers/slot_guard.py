"""The parent of one slot process. It kills the slot and its programs when the slot or the worker has died.

A slot that holds the GIL cannot notice the death of its worker, and a dead slot cannot kill its programs.

The worker runs this file as a script, in a new session: ``slot_guard.py WORKER_PID FD,FD,... PROGRAM ARGUMENT...``.
Standard input is a socket to the worker, which gets two lines: the slot's process id and its exit status. A third
line means that some program could not be killed.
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
    worker, descriptors, *command = sys.argv[1:]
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
        _kill_orphans()
        # The slot joins this group for a moment to look for its programs, and may have started one just then.
        os.killpg(os.getpid(), signal.SIGKILL)


def children_of(*parents: int) -> set[int]:
    """Return the ids of the children of these processes. Without Linux's ``/proc``, none is found."""
    children: set[int] = set()
    for pid in filter(str.isdecimal, os.listdir("/proc") if sys.platform == "linux" else ()):
        with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as stat:
            if int(stat.read().rpartition(b")")[2].split()[1]) in parents:
                children.add(int(pid))
    return children


def _kill_orphans() -> None:
    """Kill one generation after the other. Only this process reaps its children, so none of their ids is reused."""
    deadline_s = time.monotonic() + _ORPHANS_DYING_MAX_S
    with suppress(OSError):  # No child is left.
        while time.monotonic() < deadline_s:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                for pid in children_of(os.getpid()):
                    with suppress(PermissionError):
                        os.kill(pid, signal.SIGKILL)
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
