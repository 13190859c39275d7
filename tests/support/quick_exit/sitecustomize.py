"""A Python process that has this folder on its path skips the garbage collections at its exit.

They take a sixth of a short program's time. Exit handlers still run, but the finalizers of objects in cycles do not.
So a test of what a process does or prints at its exit must not use this.
"""

import atexit
import gc

atexit.register(gc.freeze)
