"""The entry point of the ``actorkit`` command.

It is outside the package because importing a command takes up to a second. Without the handlers that are set here
first, Ctrl-C would print a traceback in that time, and process 1 of a container would ignore SIGTERM.
"""

import gc
import importlib.util
import os
import signal
import sys
from types import FrameType

lazy from actorkit.cli.main import main as commands

_NODES = ("node", "demo", "worker")


def _exit_at_once(number: int, frame: FrameType | None) -> None:
    os._exit(0 if _is_server() else 128 + number)


def _is_server() -> bool:
    """True for the commands that a signal ends with status 0. They set their own handlers once they run."""
    return _is_node() or sys.argv[1:2] == ["console"] or sys.argv[1:3] == ["projection", "run"]


def _is_node() -> bool:
    return len(sys.argv) > 1 and sys.argv[1] in _NODES and sys.argv[1:3] != ["demo", "replay"]


def _skip_the_public_api() -> None:
    """Let modules of actorkit be imported without its ``__init__``, which takes most of the time of ``--help``.

    The package cannot load its names lazily instead: programs use its nested modules after a bare ``import actorkit``.
    """
    spec = importlib.util.find_spec("actorkit")
    if spec is not None:
        sys.modules.setdefault("actorkit", importlib.util.module_from_spec(spec))


def main() -> None:
    if _is_server() and not hasattr(os, "fork") and "--help" not in sys.argv:
        sys.exit(f"Error: actorkit {sys.argv[1]} needs a POSIX system, such as Linux. On Windows, run it in WSL.")
    former = {number: signal.signal(number, _exit_at_once) for number in (signal.SIGINT, signal.SIGTERM)}
    # Collections during the imports find nothing and take a tenth of the start.
    gc.disable()
    if sys.argv[1:] in (["--help"], ["--version"]):
        _skip_the_public_api()
    # This imports the command line with the chosen subcommand. A node's runtime is imported here too.
    commands.commands.get(sys.argv[1] if len(sys.argv) > 1 else "")
    if _is_node():
        importlib.import_module("actorkit._node.assembly")
    gc.freeze()
    gc.enable()
    if not _is_server():
        signal.signal(signal.SIGINT, former[signal.SIGINT])
        if os.getpid() != 1:  # Process 1 gets SIGTERM only if it has a handler.
            signal.signal(signal.SIGTERM, former[signal.SIGTERM])
    commands(prog_name="actorkit")


if __name__ == "__main__":
    main()
