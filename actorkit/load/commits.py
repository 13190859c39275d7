"""Decides how much new work the journal can take. It does no I/O.

Work can pile up at the journal while the event loop is idle. Each commit is then larger and slower than the one before.
So the next commit gets only as many appends as would take 0.7 s, at the speed of the last one. If 100 appends have
taken 1 s, there is room for 70, and a few more.

A distant database is slow for any number of appends. Its commits still grow, as long as they take under 0.7 s.
"""

from __future__ import annotations

from math import inf
from typing import Final, Protocol

_TARGET_S: Final = 0.7
_ROOM_MIN: Final = 8
_OUTAGE_S: Final = 3.0
"""A commit that takes longer shows an outage, in which a smaller one would not help."""


class Commits(Protocol):
    """The writer of one database."""

    commit_last_s: float
    commit_last_appends: int

    @property
    def queued(self) -> int: ...

    @property
    def committing_since_s(self) -> float: ...


def room_in(writer: Commits, now_s: float) -> float:
    """Return how many more appends the writer's next commit can take."""
    if writer.commit_last_s < _TARGET_S / 4 or not 0 <= now_s - writer.committing_since_s <= _OUTAGE_S:
        return inf
    return max(writer.commit_last_appends * _TARGET_S / writer.commit_last_s + _ROOM_MIN - writer.queued, 0)
