"""The entry point of the ``actorkit`` command.

It is outside the package because importing a command takes up to a second. Without the handlers that are set here
first, Ctrl-C would print a traceback in that time, and process 1 of a container would ignore SIGTERM.
"""

import gc
import importlib
import os
import signal
import sys
from types import FrameType

_SERVERS = ("node", "demo")


def _exit_at_once(number: int, frame: FrameType | None) -> None:
    os._exit(0 if _is_server() else 128 + number)


def _is_server() -> bool:
    """True for the commands that a signal ends with status 0. They set their own handlers once they run."""
    return len(sys.argv) > 1 and sys.argv[1] in _SERVERS and sys.argv[2:3] != ["replay"]


def main() -> None:
    former = {number: signal.signal(number, _exit_at_once) for number in (signal.SIGINT, signal.SIGTERM)}
    # Collections during the imports find nothing and take a tenth of the start.
    gc.disable()
    from actorkit.cli.main import main as commands

    # Import the chosen subcommand here too, and for a server the runtime.
    commands.commands.get(sys.argv[1] if len(sys.argv) > 1 else "")
    if _is_server():
        importlib.import_module("actorkit.assembly")
    gc.freeze()
    gc.enable()
    if not _is_server():
        for number, handler in former.items():
            signal.signal(number, handler)
    commands(prog_name="actorkit")


if __name__ == "__main__":
    main()
