"""How soon is a restarted node at full speed, when every command has an idempotency key?

A node takes a million commands on 1,000 entities, each with one caller, and stops. A new node then gets the same load.
Its rate from 5 to 20 s after its start is compared with the last 15 s of the first node.

``python -m bench.commands.restart`` uses PostgreSQL. Its optional arguments are the engine and the number of commands,
such as ``sqlite 100000``.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable
from statistics import mean
from typing import Any

import actorkit
from actorkit import ActorSystem, CallError
from bench.commands.keys import new_journal, new_key
from bench.measure import result
from bench.pools import Counter

COMMANDS = 1_000_000
ENTITIES = 1_000
FROM_S = 5
UNTIL_S = 20
WATCHED_S = 40
RETRY_S = 0.1
TARGET = 0.85


async def serve(url: str, is_done: Callable[[list[int]], bool]) -> tuple[list[int], int]:
    """Runs a node under load. Returns the number of replies in each second, and the number of calls that failed."""
    rates: list[int] = []
    replies = 0
    failures = 0
    is_running = True

    async def caller(pool: Counter) -> None:
        nonlocal replies, failures
        while is_running:
            try:
                await pool.reserve.options(idempotency_key=new_key())(1)
                replies += 1
            except CallError:
                failures += 1
                await asyncio.sleep(RETRY_S)

    async with ActorSystem(url) as system:
        begun_s = time.monotonic()
        callers = asyncio.gather(*(caller(system.get(Counter, f"pool-{number}")) for number in range(ENTITIES)))
        while not is_done(rates):
            await asyncio.sleep(begun_s + len(rates) + 1 - time.monotonic())
            rates.append(replies - sum(rates))
        is_running = False
        await callers
    return rates, failures


def run(engine: str = "postgresql", commands: int = COMMANDS) -> list[dict[str, Any]]:
    with new_journal(engine) as url:
        before, _ = actorkit.run(serve(url, lambda rates: sum(rates) >= commands))
        after, failures = actorkit.run(serve(url, lambda rates: len(rates) >= WATCHED_S))
    question = f"keyed commands on {engine}, {FROM_S} to {UNTIL_S} s after a restart, against before it"
    earlier = mean(before[FROM_S - UNTIL_S :])
    later = mean(after[FROM_S:UNTIL_S])
    return [result(question, "1/s", [later], [earlier], target=TARGET, each_second=after, failures=failures)]


if __name__ == "__main__":
    if len(sys.argv) > 2:
        lines = run(sys.argv[1], int(sys.argv[2]))
    elif len(sys.argv) > 1:
        lines = run(sys.argv[1])
    else:
        lines = run()
    print(json.dumps(lines))
