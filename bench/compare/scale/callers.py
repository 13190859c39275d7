"""Plays one round against nodes on virtual cores. The callers run in real time, so they are never the limit."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from typing import NamedTuple

from bench.compare.processes import ANSWER_MAX_S, PeerFailed
from bench.compare.scale.clusters import PacedNodes
from bench.compare.service.client import Answer, Connection
from bench.compare.service.loads import reservation


class Load(NamedTuple):
    is_separate: bool = False
    """Whether each node is a cluster of its own."""
    follows_pool: bool = False
    """Whether a request goes to its pool's owner. Otherwise each caller keeps to one node, and that cluster's pools."""
    is_hot: bool = False
    """Whether all requests go to one pool."""


LOADS = {
    "any": Load(),
    "one": Load(is_separate=True),
    "owner": Load(follows_pool=True),
    "separate": Load(is_separate=True, follows_pool=True),
    "hot-any": Load(is_hot=True),
    "hot-owner": Load(follows_pool=True, is_hot=True),
}
"""In the order of a round. ``one`` is the unit, so it stands between the loads that it divides."""


class Callers:
    """Each caller sends its next reservation as soon as it has an answer. They share connections, as in a balancer."""

    def __init__(self, clusters: Sequence[PacedNodes], load: Load) -> None:
        self._clusters = clusters
        self._load = load
        self._clock = clusters[0].clock
        self._transports = ExitStack()
        self._idle: defaultdict[int, list[Connection]] = defaultdict(list)
        self._is_running = True
        self._at_owner = 0
        self.granted = 0

    async def play(self, callers_each: int, lead_in_s: float, round_s: float) -> dict[str, float]:
        """The figures of the round after its lead-in, in virtual time. The first failed request fails it."""
        homes = [(cluster, port) for cluster in self._clusters for port in cluster.ports]
        real_max_s = (lead_in_s + round_s) * self._clock.slowdown + ANSWER_MAX_S
        with self._transports:
            try:
                async with asyncio.timeout(real_max_s), asyncio.TaskGroup() as tasks:
                    for cluster, port in homes * callers_each:
                        tasks.create_task(self._call(cluster, port))
                    await self._clock.sleep(lead_in_s)
                    figures = await self._count(round_s)
                    self._is_running = False
            except TimeoutError:
                raise PeerFailed(f"a round did not end within {real_max_s:.0f} s of real time") from None
            except ExceptionGroup as failures:
                raise PeerFailed(f"a request failed: {failures.exceptions[0]}") from failures
        return figures | {"at_owner": round(self._at_owner / self.granted, 3)}

    async def _count(self, round_s: float) -> dict[str, float]:
        begin_s = self._clock.now_s()
        begin_cpu_s = self._clock.cpu_s()
        granted_before = self.granted
        await self._clock.sleep(round_s)
        granted = self.granted - granted_before
        if not granted:
            raise PeerFailed(f"no reservation was granted within {round_s:g} s of virtual time")
        return {
            "per_second": round(granted / (self._clock.now_s() - begin_s), 1),
            "service_cpu_us": round((self._clock.cpu_s() - begin_cpu_s) / granted * 1e6, 1),
        }

    async def _call(self, cluster: PacedNodes, port: int) -> None:
        while self._is_running:
            pool = 0
            if not self._load.is_hot:
                pool = random.randrange(cluster.pools)
            if self._load.follows_pool:
                cluster = random.choice(self._clusters)
                port = cluster.owners.port_of(pool, random.choice(cluster.ports))
            answer = await self._ask(port, reservation(pool).data)
            if answer.status != 200:
                raise PeerFailed(f"status {answer.status}: {answer.body[:300].decode()}")
            cluster.ledger.record([answer.body])
            self._at_owner += cluster.owners.learn(pool, port, answer.head)
            self.granted += 1

    async def _ask(self, port: int, request: bytes) -> Answer:
        idle = self._idle[port]
        if idle:
            connection = idle.pop()
        else:
            transport, connection = await asyncio.get_running_loop().create_connection(Connection, "127.0.0.1", port)
            self._transports.callback(transport.close)
        answer = await connection.ask(request)
        idle.append(connection)
        return answer
