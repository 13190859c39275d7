"""What do reminders cost that are not due yet, and how late are they when many are due at once?"""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem
from bench.measure import interleaved, result, scratch
from bench.pools import Counter

PENDING = 1_000_000
ENTITIES = 1_000
COMMANDS_EACH = 30
ROUNDS = 5
DUE_AT_ONCE = 10_000
TARGET_APPENDS = 0.5
LATE_MAX_S = 5.0


async def _commands(system: ActorSystem) -> float:
    async def caller(number: int) -> None:
        counter = system.get(Counter, f"counter-{number}")
        for _ in range(COMMANDS_EACH):
            await counter.reserve(1)

    begin_s = time.perf_counter()
    await asyncio.gather(*map(caller, range(ENTITIES)))
    return ENTITIES * COMMANDS_EACH / (time.perf_counter() - begin_s)


async def _set(system: ActorSystem, count: int, after_s: float) -> None:
    """Reminders of 1,000 entities, each with as many as it takes."""

    async def caller(number: int) -> None:
        counter = system.get(Counter, f"reminded-{number}")
        for turn in range(count // ENTITIES):
            await counter.remind_later(f"reminder {turn}", after_s)

    await asyncio.gather(*map(caller, range(ENTITIES)))


async def _pending(directory: Path) -> dict[str, Any]:
    with_them = f"sqlite:///{directory / 'pending.db'}"
    without = f"sqlite:///{directory / 'none.db'}"
    async with ActorSystem(with_them) as loaded, ActorSystem(without) as empty:
        await _set(loaded, PENDING, 30 * 24 * 3600)
        values, floors = await interleaved(lambda: _commands(loaded), lambda: _commands(empty), rounds=ROUNDS)
    question = f"durable commands while {PENDING:,} reminders are pending, against none"
    return result(question, "1/s", values, floors, target=TARGET_APPENDS)


async def _due_at_once(directory: Path) -> dict[str, Any]:
    """The time from when the last of them was due until all are handled."""
    async with ActorSystem(f"sqlite:///{directory / 'due.db'}") as system:
        began_s, after_s = time.perf_counter(), 10.0
        await _set(system, DUE_AT_ONCE, after_s)
        due_s = time.perf_counter() + after_s
        assert time.perf_counter() - began_s < after_s, "they are due while they are still being set"
        while system.relay.delivered < DUE_AT_ONCE:
            await asyncio.sleep(0.01)
        late_s = time.perf_counter() - due_s
    question = f"{DUE_AT_ONCE:,} reminders due within as long as setting them takes: how late the last one is"
    return result(question, "s", [max(late_s, 0.0)], [LATE_MAX_S], target=1.0, at_most=True)


def run() -> list[dict[str, Any]]:
    """Both questions."""
    with scratch() as directory:
        return [actorkit.run(_pending(directory)), actorkit.run(_due_at_once(directory))]


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
