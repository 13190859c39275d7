"""The start, and the longest turn of the event loop, of a node with 100 entity types of 12 commands each.

Once the node is ready, it runs each command, aborts a transaction, makes a snapshot of each type, and writes its view
checkpoints. A turn's time is the CPU time of the loop's thread.
"""

import asyncio
import importlib
import json
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem, Rejected, logs
from bench.measure import result, scratch

TYPES = 100
HANDLERS = 12
IDLE_S = 45
TURN_MAX_MS = 100.0

_HEAD = """
from actorkit import Event, PersistentActor, Rejected, State, applies, command, field, published

class Booked{number}(Event):
    key: str

class Ledger{number}(State):
    counts: dict[str, int] = field(default_factory=dict)

    @applies(Booked{number})
    def booked(self, event: Booked{number}) -> None:
        self.counts[event.key] = self.counts.get(event.key, 0) + 1

class Book{number}(PersistentActor[Ledger{number}, Booked{number}]):
    @published
    def size(self) -> int:
        return len(self.state.counts)

    def check(self, key: str) -> None:
        if len(self.state.counts) > 1_000 and key not in self.state.counts:
            raise Rejected("full")
"""
_COMMAND = """
    @command
    def book{handler}(self, key: str, times: int) -> int:
        self.check(key)
        if times <= 0 or self.state.counts.get(key, 0) + times > 2_000 + {handler}:
            raise Rejected(f"{{times}} is out of range")
        for _ in range(times):
            self.emit(Booked{number}(key))
        return sum(count for name, count in self.state.counts.items() if name.startswith(key))
"""


def load_types(folder: Path, count: int) -> list[Any]:
    """Write each entity type into a module of its own, and import it. ``folder`` must be on the path."""
    for number in range(count):
        commands = [_COMMAND.format(number=number, handler=handler) for handler in range(HANDLERS)]
        (folder / f"books{number}.py").write_text(_HEAD.format(number=number) + "".join(commands))
    importlib.invalidate_caches()
    return [getattr(importlib.import_module(f"books{number}"), f"Book{number}") for number in range(count)]


async def exercise(system: ActorSystem, cls: Any, events: int) -> int:
    """Run each command, abort a transaction, and emit further events. Return the entity's count."""
    book = system.get(cls, "a")
    for handler in range(HANDLERS):
        await getattr(book, f"book{handler}")("key", 1)
    with suppress(Rejected):
        await system.atomically(book.book1("key", 1), system.get(cls, "b").book0("key", 0))
    count: int = await book.book0("key", events)
    return count


async def _measure(url: str, types: list[Any]) -> list[dict[str, Any]]:
    longest_s = 0.0

    async def watch() -> None:
        nonlocal longest_s
        while True:
            before_s = time.thread_time()
            await asyncio.sleep(0)
            longest_s = max(longest_s, time.thread_time() - before_s)

    begin_s = time.process_time()
    async with ActorSystem(url, entities=types) as system:
        await system.view(types[0].size).caught_up(deadline_s=60)
        start_s = time.process_time() - begin_s
        watcher = asyncio.create_task(watch())
        for cls in types:
            await exercise(system, cls, 1_000)
        await asyncio.sleep(IDLE_S)
        watcher.cancel()
    question = f"longest turn of the loop of a ready node with {TYPES} entity types, against the limit"
    return [result(question, "ms", [longest_s * 1e3], [TURN_MAX_MS], target=1, at_most=True, start_cpu_s=start_s)]


def run() -> list[dict[str, Any]]:
    with scratch() as directory:
        sys.path.insert(0, str(directory))
        return actorkit.run(_measure(f"sqlite:///{directory / 'journal.db'}", load_types(directory, TYPES)))


if __name__ == "__main__":
    logs.configure(level="WARNING")
    print(json.dumps(run(), indent=2))
