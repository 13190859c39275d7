"""A writer of log lines that never blocks the event loop."""

from actorkit._util.log_writer import LogWriter

__all__ = ["LogWriter"]
