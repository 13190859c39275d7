"""Counts the calls, lines, commits, reads and stored bytes of an operation, on virtual time and a journal in memory."""

import asyncio
import gc
import inspect
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from actorkit.journal.memory import MemoryJournal
from actorkit.testing import ActorSystems
from actorkit.testing.simulation.store import WRITES
from tests.costs.scenarios import Scenario
from tests.support.watching import no_time_to_watch

_NOT_COUNTED = ("asyncio.", "_weakrefset.", "actorkit.testing.", "actorkit.journal.memory.", "tests.costs.counting.")
"""asyncio and its set of tasks move from Python to C between versions. The rest replaces the loop and the disk."""
_SCHEDULING = {"call_soon", "call_at"}
"""Each callback that is given to the loop counts as a call, so that extra tasks and timers show."""
_SETTLE_S = 2.0


def counting_journal(operations: Counter[str]) -> MemoryJournal:
    """Returns a journal that counts its operations."""

    def counted(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def operation(*args: Any, **options: Any) -> Any:
            if sys._getframe(1).f_globals["__name__"] != MemoryJournal.__module__:
                operations[name] += 1
            return method(*args, **options)

        return operation

    journal = MemoryJournal()
    for name, _ in inspect.getmembers(MemoryJournal, inspect.iscoroutinefunction):
        setattr(journal, name, counted(name, getattr(journal, name)))
    return journal


async def stored_bytes(journal: MemoryJournal) -> Counter[str]:
    """The size of all records' payloads, metadata, keys and outcomes, by the name of the event."""
    sizes: Counter[str] = Counter()
    for shard in range(journal.shards):
        for each in await journal.read_log(shard, after=0, limit=1_000_000):
            sizes[each.type] += sum(len(part or "") for part in (each.payload, each.metadata, each.key, each.outcome))
    return sizes


@contextmanager
def counted_calls() -> Iterator[Counter[str]]:
    """Counts calls by function. As in cProfile, resuming a coroutine or a generator is a call."""
    calls: Counter[str] = Counter()

    def note(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            module = f"{frame.f_globals.get('__name__')}."
            if frame.f_code.co_name in _SCHEDULING or not module.startswith(_NOT_COUNTED):
                calls[module + frame.f_code.co_qualname] += 1

    # Finalizers would run at points that depend on the Python version.
    gc.collect()
    gc.disable()
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(None)
        gc.enable()


@contextmanager
def counted_lines() -> Iterator[Counter[str]]:
    """Counts executed lines by function. They show what calls do not: a further field, branch or built-in function."""
    lines: Counter[str] = Counter()

    def enter(frame: FrameType, event: str, _: object) -> Callable[..., Any] | None:
        module = f"{frame.f_globals.get('__name__')}."
        if module.startswith(_NOT_COUNTED):
            return None
        name = module + frame.f_code.co_qualname
        previous = 0

        def note(frame: FrameType, event: str, _: object) -> Callable[..., Any]:
            nonlocal previous
            # A comprehension repeats its line for each element.
            if event == "line" and frame.f_lineno != previous:
                previous = frame.f_lineno
                lines[name] += 1
            return note

        return note

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        yield lines
    finally:
        sys.settrace(before)


def measure(scenario: Scenario) -> dict[str, dict[str, float]]:
    """The costs of one operation on average, each by the name of the function or of the event."""
    systems = ActorSystems()
    operations: Counter[str] = Counter()

    async def perform() -> dict[str, dict[str, int]]:
        journal = counting_journal(operations)
        system = await systems(*scenario.entities, journal=journal)
        for number in range(scenario.warm_ups):
            await scenario.operation(system, number)
        await asyncio.sleep(_SETTLE_S)
        bytes_before = await stored_bytes(journal)
        operations.clear()
        with counted_calls() as calls, counted_lines() as lines:
            for number in range(scenario.warm_ups, scenario.warm_ups + scenario.counted):
                await scenario.operation(system, number)
            await asyncio.sleep(_SETTLE_S)  # Work that was put off counts too.
        return {
            "calls": calls,
            "lines": lines,
            "commits": {name: count for name, count in operations.items() if name in WRITES},
            "reads": {name: count for name, count in operations.items() if name not in WRITES},
            "bytes": await stored_bytes(journal) - bytes_before,
        }

    # The costs matter on a busy node, which has no time to watch calls for direct changes. On virtual time it has.
    with no_time_to_watch():
        costs = systems.run(perform())
    return {kind: {name: count / scenario.counted for name, count in each.items()} for kind, each in costs.items()}
