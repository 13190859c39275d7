"""How soon is a restarted node at full speed, when every command has an idempotency key?

A node takes a million commands on 1,000 entities, each with one caller, and stops. A new node then gets the same load.
Its rates in the first 5 s and from 5 to 20 s are compared with the last 15 s of the first node. The time until every
entity has answered counts from the moment at which the node has started.

Another case wakes 10,000 entities that have snapshots, and reports the node's CPU time.

``python -m bench.commands.restart`` uses PostgreSQL. Its optional arguments are the engine and the number of commands,
such as ``sqlite 100000``.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable
from statistics import mean
from typing import Any

import actorkit
from actorkit import ActorSystem, CallError, SystemSettings
from actorkit.persistence.settings import PersistenceSettings
from bench.commands.keys import new_journal, new_key
from bench.measure import result
from bench.pools import Counter

COMMANDS = 1_000_000
ENTITIES = 1_000
FROM_S = 5
UNTIL_S = 20
WATCHED_S = 40
RETRY_S = 0.1
TARGET_FIRST = 0.5
TARGET = 0.9
TARGET_ANSWERED_S = 1.5
TARGET_WOKEN_S = 3.0
WOKEN = 10_000
WOKEN_COMMANDS = 120


async def serve(url: str, is_done: Callable[[list[int]], bool]) -> tuple[list[int], int, float]:
    """Runs a node under load. Returns the replies in each second, the failed calls, and the latest first reply."""
    first_replies_s: dict[int, float] = {}
    rates: list[int] = []
    replies = 0
    failures = 0
    is_running = True

    async def caller(number: int, pool: Counter) -> None:
        nonlocal replies, failures
        while is_running:
            try:
                await pool.reserve.options(idempotency_key=new_key())(1)
                replies += 1
                if number not in first_replies_s:
                    first_replies_s[number] = time.monotonic() - begun_s
            except CallError:
                failures += 1
                await asyncio.sleep(RETRY_S)

    async with ActorSystem(url) as system:
        begun_s = time.monotonic()
        callers = asyncio.gather(*(caller(number, system.get(Counter, f"pool-{number}")) for number in range(ENTITIES)))
        while not is_done(rates):
            await asyncio.sleep(begun_s + len(rates) + 1 - time.monotonic())
            rates.append(replies - sum(rates))
        is_running = False
        await callers
    return rates, failures, max(first_replies_s.values())


async def call_all(url: str, commands: int, settings: SystemSettings) -> float:
    """Starts a node, and sends each of many entities some commands. Returns the CPU time of these calls."""
    numbers = iter(range(WOKEN))

    async def caller(system: ActorSystem) -> None:
        for number in numbers:
            pool = system.get(Counter, f"woken-{number}")
            for _ in range(commands):
                await pool.reserve.options(deadline_s=120)(1)

    async with ActorSystem(url, settings=settings) as system:
        await system.served()
        begun_s = time.process_time()
        await asyncio.gather(*(caller(system) for _ in range(ENTITIES)))
        return time.process_time() - begun_s


def wake(engine: str) -> float:
    """Returns the CPU time for waking the entities. The explicit interval lets earlier releases run the same case."""
    with new_journal(engine) as url:
        persistence = PersistenceSettings(snapshot_every_events=100, snapshots_max_waiting=WOKEN)
        actorkit.run(call_all(url, WOKEN_COMMANDS, SystemSettings(persistence=persistence)))
        return actorkit.run(call_all(url, 1, SystemSettings()))


def run(engine: str = "postgresql", commands: int = COMMANDS) -> list[dict[str, Any]]:
    with new_journal(engine) as url:
        before, _, _ = actorkit.run(serve(url, lambda rates: sum(rates) >= commands))
        after, failures, answered_s = actorkit.run(serve(url, lambda rates: len(rates) >= WATCHED_S))
    earlier = mean(before[FROM_S - UNTIL_S :])
    first = f"keyed commands on {engine}, in the first {FROM_S} s after a restart, against before it"
    later = f"keyed commands on {engine}, {FROM_S} to {UNTIL_S} s after a restart, against before it"
    answered = f"every one of {ENTITIES:,} entities has answered after a restart on {engine}, against the goal"
    woken = f"node CPU to wake {WOKEN:,} entities that have snapshots on {engine}, against the goal"
    details = {"each_second": after, "failures": failures}
    return [
        result(answered, "s", [answered_s], [TARGET_ANSWERED_S], target=1, at_most=True),
        result(first, "1/s", [mean(after[:FROM_S])], [earlier], target=TARGET_FIRST),
        result(later, "1/s", [mean(after[FROM_S:UNTIL_S])], [earlier], target=TARGET, **details),
        result(woken, "s", [wake(engine)], [TARGET_WOKEN_S], target=1, at_most=True),
    ]


if __name__ == "__main__":
    if len(sys.argv) > 2:
        lines = run(sys.argv[1], int(sys.argv[2]))
    elif len(sys.argv) > 1:
        lines = run(sys.argv[1])
    else:
        lines = run()
    print(json.dumps(lines))
