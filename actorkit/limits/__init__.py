"""Limits bound how many workflow runs do something at once or per second. Debouncing merges bursts into one run.

``rules`` declares limits, ``permit`` is the workflow's side of a limit, and ``entity`` grants the permits.
``tickets`` has that entity's events and state, and ``turns`` decides which ticket is next. ``listing`` reads limits
from the journal. ``control`` changes the rules at run time, with ``overrides``.
``watcher`` looks at pauses while runs wait. ``debounce`` is independent of the rest.
"""

from actorkit.limits.debounce import Debounce
from actorkit.limits.limit import Limit
from actorkit.limits.listing import (
    ExpiredPermit,
    KeyStatus,
    LimitStatus,
    OverriddenRule,
    OverrideStatus,
    PermitStatus,
    list_limits,
    read_limit,
)
from actorkit.limits.rules import Rule

__all__ = [
    "Debounce",
    "ExpiredPermit",
    "KeyStatus",
    "Limit",
    "LimitStatus",
    "OverriddenRule",
    "OverrideStatus",
    "PermitStatus",
    "Rule",
    "list_limits",
    "read_limit",
]
