"""How soon after a new primary accepts writes does the service resume?

Two nodes with default settings have both servers in their URL. One caller for each of 64 entities sends commands and
repeats those that fail. The primary is killed or frozen, and its synchronous standby is promoted after an outage that
outlasts the nodes' leases, as it does with Patroni. The clock starts when ``pg_promote()`` returns, and stops when
every entity has acknowledged a command.
"""

import asyncio
import time
from contextlib import suppress
from typing import Any

import psutil

import actorkit
from actorkit import ActorSystem, CallError
from bench.measure import result
from bench.pools import Counter
from tests.replication.pair import Pair, running_pair, sql
from tests.support.waiting import until

TARGET_S = 2.0
ENTITIES = 64
OUTAGES_S = (10.0, 11.3, 12.6)
"""Uneven, so that the promotion meets the nodes at different points of their retries."""


async def _measure(pair: Pair, failure: str, outage_s: float) -> float:
    await pair.synchronous()
    url = f"postgresql:///postgres?host={pair.primary.directory},{pair.standby.directory}&user=postgres"
    acknowledged_s: dict[int, float] = {}

    async def caller(system: ActorSystem, number: int) -> None:
        while True:
            with suppress(CallError):
                await system.get(Counter, f"pool-{number}").reserve(1)
                acknowledged_s.setdefault(number, time.monotonic())
            await asyncio.sleep(0.05)

    async with ActorSystem(url, entities=[Counter]) as one, ActorSystem(url, entities=[Counter]) as other:
        await asyncio.gather(one.served(), other.served())
        callers = [asyncio.create_task(caller((one, other)[number % 2], number)) for number in range(ENTITIES)]
        await until(lambda: len(acknowledged_s) == ENTITIES)
        postmaster = psutil.Process(int((pair.primary.data / "postmaster.pid").read_text().split()[0]))
        try:
            if failure == "killed":
                await asyncio.to_thread(pair.primary.kill)
            else:
                postmaster.suspend()
                for child in postmaster.children():
                    child.suspend()
            await asyncio.sleep(outage_s)
            acknowledged_s.clear()
            await sql(pair.standby, "SELECT pg_promote()")
            promoted_s = time.monotonic()
            await until(lambda: len(acknowledged_s) == ENTITIES)
            return max(acknowledged_s.values()) - promoted_s
        finally:
            for task in callers:
                task.cancel()
            if failure == "frozen":
                await asyncio.to_thread(pair.primary.kill)


def run(outages_s: tuple[float, ...] = OUTAGES_S) -> list[dict[str, Any]]:
    lines = []
    for failure in ("killed", "frozen"):
        values = []
        for outage_s in outages_s:
            with running_pair() as pair:
                values.append(actorkit.run(_measure(pair, failure, outage_s)))
        question = f"service resumes after a promotion, primary {failure}, against the bound"
        lines.append(result(question, "s", values, [TARGET_S] * len(values), target=1.0, at_most=True))
    return lines
