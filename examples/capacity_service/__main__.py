"""``python -m examples.capacity_service``: ends at a signal from its first moment on; the rest is in ``command_line``.

Importing that takes a second, and process 1 of a container is not ended by a signal that nobody handles.
"""

import gc
import os
import signal
import sys
from types import FrameType


def _end(number: int, frame: FrameType | None) -> None:
    """Nothing has begun yet, so there is nothing to leave."""
    os._exit(128 + number if sys.argv[1:2] == ["replay"] else 0)


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _end)

    # Modules are no garbage, and looking through them again and again takes a tenth of the start.
    gc.disable()
    from examples.capacity_service.process.command_line import main

    gc.freeze()
    gc.enable()
    sys.exit(main())
