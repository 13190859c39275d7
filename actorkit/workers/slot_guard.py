"""The parent of one slot process. It kills the slot's process group when the slot or the worker has died.

A slot that holds the GIL cannot notice the death of its worker, and a dead slot cannot kill its programs.

The worker runs this file as a script, in a new session: ``slot_guard.py WORKER_PID FD,FD,... PROGRAM ARGUMENT...``.
Standard input is a socket to the worker, which gets two lines: the slot's process id and its exit status.
"""

import os
import select
import signal
import sys
import threading
from contextlib import suppress

_CHECK_PARENT_S = 1.0


def _main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    worker, descriptors, *command = sys.argv[1:]
    empty_input = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
    slot = os.posix_spawn(command[0], command, os.environ, file_actions=[empty_input], setpgroup=0)
    try:
        _report(slot)
        for descriptor in descriptors.split(","):
            os.close(int(descriptor))
        threading.Thread(target=_watch, args=(int(worker), slot), daemon=True).start()
        _report(os.waitstatus_to_exitcode(os.waitpid(slot, 0)[1]))
    finally:
        with suppress(OSError):
            os.killpg(slot, signal.SIGKILL)
        # The slot joins this group for a moment to look for its programs, and may have started one just then.
        os.killpg(os.getpid(), signal.SIGKILL)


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
