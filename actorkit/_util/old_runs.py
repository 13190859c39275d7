"""Tells the code that refuses a mistake that it runs in a workflow function whose history may depend on one."""

from contextvars import ContextVar
from typing import Final

is_in_old_run: Final = ContextVar("actorkit_is_in_old_run", default=False)
"""True in the function and the steps of a run with replay rules up to 5. They may test calls, and drop time zones."""
