"""Decides how many new commands one database of the journal can take. It does no I/O.

Work can pile up at the journal while the event loop is idle. Each commit is then larger and slower than the one before.
So the next commit gets only as many appends as add 0.25 s to it. If 100 appends have added 1 s, there is room for 25.

A distant database is slow for any number of appends, and a smaller commit would not help. So a commit's time has two
parts. Its *latency* shows in a small commit, or in one that is half as large as the last and hardly faster. Only the
rest counts.
"""

from __future__ import annotations

from math import inf
from typing import Final, Protocol

_TARGET_S: Final = 0.25
_SMALL: Final = 8
_FASTER: Final = 0.85
_LATENCY_MAX_S: Final = 1.7
"""The commits of other nodes look like latency too. Without a bound, all nodes would let theirs grow without end."""
_PATIENT: Final = 3.0
"""The bound does not apply to a call whose deadline is this many times the latency."""
_OUTAGE_S: Final = 3.0
"""A commit that takes longer shows an outage, in which a smaller one would not help."""


class Commits(Protocol):
    """The writer of one database."""

    batches: int
    commit_last_s: float
    commit_last_appends: int
    commit_last_was_alone: bool

    @property
    def queued(self) -> int: ...

    @property
    def committing_since_s(self) -> float: ...


class CommitLimit:
    """The room in the next commit of one writer."""

    def __init__(self, writer: Commits) -> None:
        self._writer = writer
        self._batches = 0
        self._appends = 0
        self._lasted_s = 0.0
        self._latency_s = 0.0

    def room(self, now_s: float) -> float:
        """Return how many more appends the next commit can take."""
        writer = self._writer
        if writer.batches != self._batches:
            self._note_commit()
        added_s = self._lasted_s - min(self._latency_s, _LATENCY_MAX_S)
        if added_s < max(_TARGET_S / 4, (1 - _FASTER) * self._lasted_s):
            return inf
        if not 0 <= now_s - writer.committing_since_s <= _OUTAGE_S:
            return inf
        growth = _TARGET_S / added_s
        if growth < _FASTER:
            # Only a much smaller commit shows whether the size is the cause.
            growth = min(growth, 0.5)
        return max(max(self._appends * growth, _SMALL) - writer.queued, 0)

    def applies_to(self, within_s: float) -> bool:
        """Return whether a call with this deadline must wait for room."""
        return not _LATENCY_MAX_S < self._latency_s < within_s / _PATIENT

    def _note_commit(self) -> None:
        writer = self._writer
        appends = writer.commit_last_appends
        lasted_s = writer.commit_last_s
        is_no_faster = appends <= self._appends / 2 + 1 and lasted_s > _FASTER * self._lasted_s
        if lasted_s < self._latency_s or (writer.commit_last_was_alone and (appends <= _SMALL or is_no_faster)):
            self._latency_s = lasted_s
        self._batches = writer.batches
        self._appends = appends
        self._lasted_s = lasted_s
