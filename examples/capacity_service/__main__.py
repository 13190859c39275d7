"""The entry point of ``python -m examples.capacity_service``. The commands are in ``process.command_line``.

Signal handlers come first, because the imports take a second, and process 1 of a container ignores unhandled signals.
"""

import gc
import os
import signal
import sys
from types import FrameType


def _end(number: int, frame: FrameType | None) -> None:
    """Exit at once. No node has started, so there is nothing to shut down."""
    os._exit(128 + number if sys.argv[1:2] == ["replay"] else 0)


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _end)

    # Imports create little garbage, and collections during them would take a tenth of the start-up time.
    gc.disable()
    from examples.capacity_service.process.command_line import main

    gc.freeze()
    gc.enable()
    sys.exit(main())
