"""Queries availability during a replay, and checks each node's view against its guarantees.

After each command, the nodes take turns to answer queries about the pools that were written last. Each answer must
meet three conditions, even while nodes fail:

- It shows every write that was acknowledged more than ``as_of.oldest_source_ms`` before the query.
- A pool's version never decreases at a running node.
- A pool's remaining units are those of its history at that version. ``history`` checks that after the replay.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from examples.capacity_service.replay.client import AvailabilityAnswer, ServiceClient
from examples.capacity_service.replay.history import Entry, Histories, Kind

POOLS_PER_READ = 8
POOLS_REMEMBERED = 1_000


class AvailabilityBody(msgspec.Struct, frozen=True):
    """The body of ``POST /rpc/availability``."""

    pool_ids: list[str]
    slots: tuple[str, ...] | None = None


class Unanswered(NamedTuple):
    """A query that failed, because its node was unreachable or not ready."""

    url: str
    began_s: float
    ended_s: float


class _Written(NamedTuple):
    """The newest write of a pool that has been acknowledged."""

    version: int
    answered_s: float


class Reads:
    """Sends ``per_command`` availability queries after each command, and checks their answers."""

    def __init__(
        self,
        client: ServiceClient,
        urls: Sequence[str],
        histories: Histories,
        *,
        per_command: int,
        differs: Callable[[str], None],
    ) -> None:
        self.asked = 0
        self.unanswered: list[Unanswered] = []
        self.latencies_s: list[float] = []
        self.oldest_ms: list[float] = []
        """The age that each answer reported."""
        self._client = client
        self._urls = list(urls)
        self._histories = histories
        self._per_command = per_command
        self._differs = differs
        self._turn = 0
        self._written: OrderedDict[str, _Written] = OrderedDict()
        self._shown: dict[str, dict[str, int]] = {url: {} for url in self._urls}

    def note(self, pool_id: str, version: int) -> None:
        """Record a write that has just been acknowledged."""
        if pool_id not in self._written or version > self._written[pool_id].version:
            self._written[pool_id] = _Written(version, time.perf_counter())
        self._written.move_to_end(pool_id)
        if len(self._written) > POOLS_REMEMBERED:
            self._written.popitem(last=False)

    async def ask(self) -> None:
        """Send the queries that follow one command."""
        for _ in range(self._per_command):
            self._turn = (self._turn + 1) % len(self._urls)
            await self._ask_one(self._urls[self._turn])

    async def _ask_one(self, url: str) -> None:
        newest = [pool_id for pool_id, _ in zip(reversed(self._written), range(POOLS_PER_READ), strict=False)]
        known = {pool_id: self._written[pool_id] for pool_id in newest}
        before = {pool_id: self._shown[url].get(pool_id, 0) for pool_id in newest}
        began_s = time.perf_counter()
        answer = await self._client.ask_once(url, "/rpc/availability", AvailabilityBody(newest))
        self.asked += 1
        if answer is None or not answer.ok:
            self.unanswered.append(Unanswered(url, began_s, time.perf_counter()))
            # The node may restart, and its new view may begin at older versions.
            self._shown[url] = {}
            return
        self.latencies_s.append(time.perf_counter() - began_s)
        read = msgspec.json.decode(answer.body, type=AvailabilityAnswer)
        age_ms = read.as_of.oldest_source_ms
        self.oldest_ms.append(age_ms)
        shown = {pool.pool_id: pool for pool in read.pools}
        for pool_id, (version, answered_s) in known.items():
            here = 0
            if pool_id in shown:
                here = shown[pool_id].version
                self._histories.add(pool_id, Entry(here, Kind.SHOWN, shown[pool_id].remaining))
            if here < version and answered_s <= began_s - age_ms / 1000:
                late_ms = (began_s - answered_s) * 1000
                self._differs(
                    f"{url} shows {pool_id} at {here}, {late_ms:.0f} ms after {version} was acknowledged, but reports "
                    f"a staleness of at most {age_ms} ms"
                )
            if here < before[pool_id]:
                self._differs(f"{url} shows {pool_id} at {here} after {before[pool_id]}")
            self._shown[url][pool_id] = max(here, self._shown[url].get(pool_id, 0))
