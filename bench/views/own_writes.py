"""How many reads miss the write before them, with a token and without, and how long does the token make them wait?

Three nodes in processes of their own. Each user writes through one node, and at once reads on another. Every second
read has a token. In a second phase, a random node is killed and restarted again and again.

    python -m bench.views.own_writes [SECONDS [POSTGRESQL_URL]]
"""

import asyncio
import json
import random
import sys
import time
from collections import Counter
from contextlib import suppress
from itertools import count
from typing import Any, Final

import actorkit
from bench.measure import result, scratch
from bench.processes import Process, percentiles

NODE: Final = "bench.views.own_writes_node"
NODES: Final = 3
USERS: Final = 8
POOLS: Final = 100
SECONDS: Final = 30.0
PAUSE_S: Final = 0.01
BETWEEN_KILLS_S: Final = 2.0
P50_S: Final = 0.020


class Trial:
    """The users of one phase, and what they have seen."""

    def __init__(self, nodes: dict[str, Process], seconds: float) -> None:
        self._nodes = nodes
        self._until_s = time.monotonic() + seconds
        self._outcomes: dict[str, Counter[str]] = {"with a token": Counter(), "without": Counter()}
        self._waits_s: dict[str, list[float]] = {kind: [] for kind in self._outcomes}
        self._kills = 0

    async def use(self, user: int) -> None:
        for turn in count():
            if time.monotonic() > self._until_s:
                return
            # A node may be killed meanwhile.
            with suppress(ConnectionResetError):
                await self._write_and_read(user, "with a token" if turn % 2 else "without")
            await asyncio.sleep(PAUSE_S)

    async def _write_and_read(self, user: int, kind: str) -> None:
        writer, reader = random.sample(sorted(self._nodes), 2)
        ids = [f"{user}-{number}" for number in random.sample(range(POOLS), random.choice([1, 1, 1, 2]))]
        written = await self._nodes[writer].tell("write", ids=ids)
        if written is None or reader not in self._nodes:
            return
        token = None if kind == "without" else written["token"]
        outcome, waited_s = await self._nodes[reader].tell("read", versions=written["versions"], token=token)
        self._outcomes[kind][outcome] += 1
        self._waits_s[kind].append(waited_s)

    async def kill(self, journal: str) -> None:
        while time.monotonic() + BETWEEN_KILLS_S < self._until_s:
            await asyncio.sleep(BETWEEN_KILLS_S)
            name = random.choice(sorted(self._nodes))
            await self._nodes.pop(name).kill()
            self._kills += 1
            self._nodes[name] = await _start(name, journal)

    def summary(self) -> dict[str, Any]:
        reads = {
            kind: {
                "reads": each.total(),
                "stale": 0,
                "timed out": 0,
                **each,
                "wait_s": percentiles(self._waits_s[kind]),
            }
            for kind, each in self._outcomes.items()
        }
        return {"kills": self._kills, **reads}


async def _start(name: str, journal: str) -> Process:
    node = await Process.start(NODE, name, journal)
    await node.tell("ready")
    return node


async def _measure(seconds: float, url: str = "") -> dict[str, Any]:
    nodes: dict[str, Process] = {}
    with scratch() as directory:
        journal = url or f"sqlite:///{directory}/own_writes.db"
        try:
            for name in (f"n{number}" for number in range(NODES)):
                nodes[name] = await _start(name, journal)
            await asyncio.sleep(BETWEEN_KILLS_S)
            calm = Trial(nodes, seconds / 2)
            await asyncio.gather(*map(calm.use, range(USERS)))
            killed = Trial(nodes, seconds)
            await asyncio.gather(killed.kill(journal), *map(killed.use, range(USERS)))
        finally:
            await asyncio.gather(*(node.kill() for node in nodes.values()))
    return {"calm": calm.summary(), "under kills": killed.summary()}


def run() -> list[dict[str, Any]]:
    measured = actorkit.run(_measure(SECONDS))
    killed = measured["under kills"]
    stale = [killed["with a token"]["stale"]], [max(killed["without"]["stale"], 1)]
    wait_ms = [measured["calm"]["with a token"]["wait_s"]["p50"] * 1000], [P50_S * 1000]
    return [
        result("stale reads with a token, under kills", "reads", *stale, target=0.0, at_most=True, details=measured),
        result("the wait for a token, p50 (bound as floor)", "ms", *wait_ms, target=1.0, at_most=True),
    ]


if __name__ == "__main__":
    print(json.dumps(actorkit.run(_measure(float(sys.argv[1]) if sys.argv[1:] else SECONDS, *sys.argv[2:])), indent=1))
