"""Decides when the writer starts a commit, and which of its queued appends the commit takes. It does no I/O.

Each commit costs CPU on the node and in the database, whatever its size. So batches should be large. But a command that
waits for a running commit and then for its own takes twice the time, and a node whose callers are all in one batch
idles while the database works. So batches should overlap. The rule is to divide the callers into a few even groups, of
which each has at most one commit in flight::

    one group    node     ####          ####          ####
                 commits      ==========    ==========    ==========

    two groups   node     aabb      aabb      aabb      aabb
                 commits    ========  ========  ========  ========
                              ========  ========  ========  ========

The *callers* are the appends that were queued or in flight when the last commits landed: whoever gets a result will
probably submit again. A commit beside others waits for its group, which is an even share of the callers that are not in
flight. With 16 callers, 12 of them in flight and room for one more commit, it waits for all 4. If it left with the
first, the other 3 would wait for a whole commit. A wrong guess costs little, because the queue goes at once when
nothing is in flight.

Many callers get two groups, because the node then needs longer to answer one than the store needs to commit the other.
Few get up to ``Store.commits_max`` groups, if waiting is what takes the time: the node was idle during most of its last
commits, and they took little more than the database's latency. Otherwise they get one, because more commits would only
take more CPU from a busy node or a busy machine.

A very slow commit suspends the overlapping. If the node is overloaded, each group would only wait for the other's work.
If the database is, load control needs commits that run alone, to tell that from distance.

Why overlapping is correct. Two commits in flight never share a shard, and the appends of a shard leave in the order of
their submission. So each shard's log is written as by one commit at a time, and a failed commit changes nothing that
another has planned on. Nothing relies on the order of different shards, because these may be on different nodes:

- A promise is sent only after its entity's earlier appends are stored, and is fulfilled only after its own commit.
- A message is acknowledged only after it is stored. The acknowledgements of one channel share the receiver's shard.
- Joined appends have one stream. They stay in one commit, by ``_must_commit_together``.
- Ordered projections merge the logs by stamp, and an effect is decided only after its cause is stored.
- A write token names shards, and its reader asks how far each of them is.
"""

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Sequence
from itertools import accumulate
from math import ceil
from typing import Final

from actorkit.journal.records import Append
from actorkit.journal.settings import WriterSettings

NEVER: Final = 1 << 60
"""A number of appends that no queue reaches."""

_GROUP_MIN: Final = 8
"""A batch of this size is never split: it is quicker to commit than two smaller ones."""
LARGE: Final = 128
"""The work for this many appends outweighs the latency of a commit. More are split even if they cannot overlap."""
_CROWD: Final = 48
_IDLE_MIN_S: Final = 0.000_7
"""The idle time in a commit that pays for the CPU time of another commit."""
_IDLE_SHARE_MIN: Final = 0.2
"""A node that is idle for less of a commit is near its limit, and needs its CPU time for commands."""
_LATENCY_SHARE_MIN: Final = 0.4
"""The quickest recent commit shows the latency. One that takes far longer has queued for a processor or a disk."""
_SLOW_S: Final = 0.125
_SLOW_IF_BUSY_S: Final = 0.025
"""A commit counts as very slow from this time on, if the node was busy. Load shedding aims at turns of this length."""
_REMEMBERED: Final = 16
"""The number of recent commits by which the policy judges."""


class Batching:
    """The batching policy of one writer.

    Args:
        commits_max: The store's ``commits_max``.
        is_pipelined: The store's ``pipelined``. Such a store gets two groups, which may share shards.
        settings: The limits of a batch.
    """

    def __init__(self, commits_max: int, is_pipelined: bool, settings: WriterSettings) -> None:
        self._commits_max = commits_max
        self._is_pipelined = is_pipelined
        self._settings = settings
        self._callers = 0
        self._slow_for = 0
        """The number of commits that must still run alone, after a very slow one."""
        self._lasted_s: deque[float] = deque(maxlen=4 * _REMEMBERED)
        self._has_waited = deque([True] * _REMEMBERED, maxlen=_REMEMBERED)
        """For each recent commit, whether its time went to waiting for the database's latency."""

    def note_landing(self, appends: int, others: int, lasted_s: float, cpu_s: float) -> None:
        """Take note of a commit of so many ``appends``, during which the node has worked for ``cpu_s``.

        ``others`` counts the appends that are still queued or in flight.
        """
        callers = appends + others
        if others:
            # The estimate falls gradually, because the callers of the previous commit may not be back yet.
            callers = max(callers, (3 * self._callers + callers) // 4)
        self._callers = callers
        was_idle = lasted_s - cpu_s >= max(_IDLE_MIN_S, _IDLE_SHARE_MIN * lasted_s)
        if lasted_s > (_SLOW_S if was_idle else _SLOW_IF_BUSY_S):
            self._slow_for = _REMEMBERED
        elif self._slow_for:
            self._slow_for -= 1
        self._lasted_s.append(lasted_s)
        self._has_waited.append(was_idle and min(self._lasted_s) >= _LATENCY_SHARE_MIN * lasted_s)

    def is_one_batch(self, queued: int, size_bytes: int) -> bool:
        """Return whether a queue is so small that one commit takes it all, if none is in flight."""
        settings = self._settings
        return queued <= min(_GROUP_MIN, settings.batch_max_appends) and size_bytes <= settings.batch_max_bytes

    def awaited(self, in_flight: Sequence[int], queued: int) -> int:
        """Return how many queued appends the next commit waits for, beside commits of these sizes, or ``NEVER``."""
        sent = sum(in_flight)
        self._callers = max(self._callers, sent + queued)
        if not in_flight:
            return 1
        free = self._groups() - len(in_flight)
        if free <= 0:
            return NEVER
        # While the load rises, a commit waits until it is half as large as the others.
        least = ceil(sent / len(in_flight) / 2)
        if self._is_pipelined:
            return least
        return max(least, ceil((self._callers - sent) / free))

    def fewest(self, awaited: int) -> int:
        """Return how many of the awaited appends such a commit must take. Those of busy shards wait for the next."""
        return ceil(0.75 * min(awaited, self._settings.batch_max_appends))

    def _groups(self) -> int:
        if self._is_pipelined:
            return 2
        if self._slow_for:
            return 1
        if self._callers >= _CROWD:
            return min(self._commits_max, 2)
        if self._has_waited.count(True) >= self._has_waited.count(False):
            return self._commits_max
        return 1

    def wants_to_split(self, queued: int) -> bool:
        """Return whether two commits of different shards would take this queue better than one."""
        if self._commits_max == 1 or self._slow_for:
            return False
        return self._half() < min(queued, LARGE)

    def _half(self) -> int:
        return max(_GROUP_MIN, (self._callers + 1) // 2)

    def choose(self, queue: Sequence[Append], sizes_bytes: Sequence[int], busy: set[int], splits: bool) -> list[int]:
        """Return the indexes of the queued appends that the next commit takes, ascending.

        The commit takes no append of the ``busy`` shards. If it ``splits`` the queue, it leaves whole shards behind.
        """
        settings = self._settings
        half = self._half()
        most = min(settings.batch_max_appends, max(half, LARGE))
        if busy or splits:
            indexes = _of_oldest_shards(queue[: 2 * most], busy, half if splits else most)[:most]
            if splits and 2 * (self._callers - len(indexes)) < len(indexes):
                # The shards are uneven. So few other callers would not be sent beside this commit.
                return self.choose(queue, sizes_bytes, busy, False)
        else:
            indexes = list(range(min(len(queue), most)))
        if not indexes:
            return indexes
        sums = list(accumulate([sizes_bytes[n] for n in indexes]))
        del indexes[max(bisect_right(sums, settings.batch_max_bytes), 1) :]
        end = indexes[-1] + 1
        while end < len(queue) and _must_commit_together(queue[end - 1], queue[end]):
            indexes.append(end)
            end += 1
        return indexes


def _of_oldest_shards(queue: Sequence[Append], busy: set[int], wanted: int) -> list[int]:
    """Return the indexes of all appends of the shards that have waited longest, until there are ``wanted`` or more."""
    shards = [append.shard for append in queue]
    chosen: set[int] = set()
    for shard, count in Counter(shards).items():
        if wanted <= 0:
            break
        if shard not in busy:
            chosen.add(shard)
            wanted -= count
    return [n for n, shard in enumerate(shards) if shard in chosen]


def _must_commit_together(first: Append, second: Append) -> bool:
    """Return whether the appends are joined, or acknowledge two messages of one channel and the first has no event.

    The first append then does not advance the stream's sequence, so the second does not depend on it. In separate
    commits the second could be stored although the first is lost. The first message would be redelivered, out of order.
    """
    if second.is_joined:
        return True
    one, other = first.settles, second.settles
    if first.events or one is None or other is None or one.name is not None:
        return False
    return (first.stream, one.sender) == (second.stream, other.sender) and one.number < other.number
