"""Limits bound how many workflow runs do something at once or per second. Debouncing merges bursts into one run.

``rules`` declares limits, ``permit`` is the workflow's side of a limit, and ``gate`` is the entity that grants its
permits. ``tickets`` has the gate's state, and ``turns`` decides who is next. ``listing`` reads limits from the journal.
"""

from actorkit.limits.debounce import Debounce
from actorkit.limits.limit import Limit
from actorkit.limits.listing import ExpiredPermit, KeyStatus, LimitStatus, PermitStatus, list_limits, read_limit
from actorkit.limits.rules import Rule

__all__ = [
    "Debounce",
    "ExpiredPermit",
    "KeyStatus",
    "Limit",
    "LimitStatus",
    "PermitStatus",
    "Rule",
    "list_limits",
    "read_limit",
]
