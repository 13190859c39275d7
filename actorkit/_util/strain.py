"""How close the cluster is to overload, so that work for which no call waits can give way before calls fail.

A deploy brings much work of that kind: shards move, and changed code replays views and large snapshots. Load shedding
alone would let all of it go first, and refuse calls instead.

The measure is the time that calls take. It shows a busy loop, busy peers and a busy database alike. Work that gives way
takes at most four times as long, so it also ends if calls are slow for another reason.

It almost stops while new work waits in a long backlog, because calls will fail unless that backlog shrinks. Once a node
refuses calls, its own replays and snapshots still wait. It keeps sending views and shards to a joining node, and
other nodes go on with their work, because the cluster may need the joining node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from typing import Final

_CALM_S: Final = 0.05
_STRAINED_S: Final = 0.5
"""Load shedding begins to limit calls when half of them take a little longer than this."""
_FADES_IN_S: Final = 3.0
_BACKLOG_LEVEL: Final = 2.0
_BACKLOG_S: Final = 1.0
"""How long a report of a backlog, or of refusals, counts."""
_PAUSE_PER_WORK: Final = 3.0
_PAUSE_MAX_S: Final = 5.0


def pause_at(level: float, worked_s: float) -> float:
    """Return the pause after a piece of work. A low level hardly slows the work."""
    return min(level**2 * _PAUSE_PER_WORK * worked_s, _PAUSE_MAX_S)


class Strain:
    """A level from 0 to 1, which rises with each report of slow calls and fades by itself. A backlog makes it 2."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._own_until_s = -inf
        self._peers_until_s = -inf
        self._own_backlog_until_s = -inf
        self._peers_backlog_until_s = -inf
        self._refuses_until_s = -inf

    def note_calls(self, median_s: float) -> None:
        """Record how long this node's recent calls have taken."""
        level = (median_s - _CALM_S) / (_STRAINED_S - _CALM_S)
        self._own_until_s = max(self._own_until_s, self._fades_at_s(level))

    def note_backlog(self, wait_s: float) -> None:
        """Record how long new work waits on this node. Pass ``inf`` while the node refuses work instead."""
        self.note_calls(wait_s)
        now_s = self._now_s()
        if wait_s == inf:
            self._refuses_until_s = now_s + _BACKLOG_S
            self._own_backlog_until_s = -inf
        elif wait_s >= _STRAINED_S and not self.is_refusing:
            self._own_backlog_until_s = now_s + _BACKLOG_S

    def note_peer(self, own_level: float) -> None:
        """Record the ``own_level`` of another node."""
        if own_level >= _BACKLOG_LEVEL:
            self._peers_backlog_until_s = self._now_s() + _BACKLOG_S
        self._peers_until_s = max(self._peers_until_s, self._fades_at_s(own_level))

    def _fades_at_s(self, level: float) -> float:
        return self._now_s() + min(level, 1.0) * _FADES_IN_S

    @property
    def is_refusing(self) -> bool:
        """Whether this node has just refused work."""
        return self._now_s() < self._refuses_until_s

    @property
    def own_level(self) -> float:
        now_s = self._now_s()
        if now_s < self._own_backlog_until_s:
            return _BACKLOG_LEVEL
        return max(self._own_until_s - now_s, 0.0) / _FADES_IN_S

    @property
    def level(self) -> float:
        """The level of the most strained node."""
        now_s = self._now_s()
        if now_s < self._peers_backlog_until_s or self.is_refusing:
            return _BACKLOG_LEVEL
        return max(self.own_level, (self._peers_until_s - now_s) / _FADES_IN_S)

    def pause_s(self, worked_s: float) -> float:
        """Return the pause after a piece of work that has lasted ``worked_s``."""
        return pause_at(self.level, worked_s)

    @contextmanager
    def giving_way(self) -> Generator[None]:
        """Make ``end_slice`` pause within the block."""
        before = _work.get()
        _work.set(_Work(self, asyncio.get_running_loop().time()))
        try:
            yield
        finally:
            _work.set(before)


@dataclass
class _Work:
    strain: Strain
    slice_began_s: float


_work: Final[ContextVar[_Work | None]] = ContextVar("actorkit.giving_way", default=None)


async def end_slice() -> None:
    """Let other work run between two slices of a long job: for one turn, or for longer within ``giving_way``."""
    work = _work.get()
    if work is None:
        await asyncio.sleep(0)
        return
    loop = asyncio.get_running_loop()
    await asyncio.sleep(work.strain.pause_s(loop.time() - work.slice_began_s))
    work.slice_began_s = loop.time()
