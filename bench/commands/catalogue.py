"""The CPU time of each program in ``tests/catalogue``, against a plain twin.

All programs have the same interface, so they share a twin: ``plain``, or ``plain_state_actor`` for a ``StateActor``.
An idiom has a cost of its own, which actorkit cannot avoid. So the baseline is the twin's time in actorkit, plus the
time by which the program exceeds the twin when both are called directly, without actorkit.

The unit is one command, its published value, and one query. The time is that of the node's process, without its append
process. ``python -m bench.commands.catalogue large_table money_object`` measures only the named programs.
"""

import asyncio
import gc
import importlib
import itertools
import json
import sys
import time
import typing
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import actorkit
from actorkit import ActorSystem, StateActor, logs
from bench.measure import interleaved, result, scratch
from tests.catalogue.listing import CALLS, all_programs

ENTITIES = 50
ROUNDS = 3
TARGET = 1.5
TWINS = "plain", "plain_state_actor"

_ids = itertools.count()


def entity_class(name: str) -> Any:
    module = importlib.import_module(f"tests.catalogue.programs.{name}")
    return getattr(module, name.title().replace("_", ""))


@contextmanager
def without_actorkit(cls: Any) -> Iterator[Callable[[], Any]]:
    """Yield a factory of entities whose handlers are plain methods, and whose ``emit`` only applies the event."""
    state_class, *_ = typing.get_args(cls.__orig_bases__[-1])

    def emit(self: Any, event: Any) -> None:
        state_class.appliers[type(event)](self.state, event)

    def new_entity() -> Any:
        entity = object.__new__(cls)
        entity.state = state_class()
        return entity

    handlers = {name: getattr(cls, name).function for name in ("record", "result", "summary")}
    with mock.patch.multiple(cls, state=None, emit=emit, **handlers):
        yield new_entity


def direct_us(cls: Any) -> float:
    with without_actorkit(cls) as new_entity:
        entities = [new_entity() for _ in range(ENTITIES)]
        begin_s = time.process_time()
        for entity in entities:
            for item, amount in CALLS:
                entity.record(item, amount)
                entity.summary()
                entity.result()
        return (time.process_time() - begin_s) / (ENTITIES * len(CALLS)) * 1e6


async def hosted_us(system: ActorSystem, cls: Any) -> float:
    """Time new entities, which start from empty states as the direct calls do."""

    async def caller(entity: Any) -> None:
        for item, amount in CALLS:
            await entity.record(item, amount)
            await entity.result()

    entities = [system.get(cls, str(next(_ids))) for _ in range(ENTITIES)]
    await asyncio.gather(*(entity.result() for entity in entities))  # activates them
    begin_s = time.process_time()
    await asyncio.gather(*map(caller, entities))
    return (time.process_time() - begin_s) / (ENTITIES * len(CALLS)) * 1e6


async def _compare(system: ActorSystem, name: str) -> dict[str, Any]:
    cls = entity_class(name)
    twin = entity_class("plain")
    if issubclass(cls, StateActor):
        twin = entity_class("plain_state_actor")

    async def baseline_us() -> float:
        idiom_us = max(0.0, direct_us(cls) - direct_us(twin))
        return await hosted_us(system, twin) + idiom_us

    # The entities of earlier programs stay active, and would make each collection slower than the last.
    gc.freeze()
    values, floors = await interleaved(lambda: hosted_us(system, cls), baseline_us, rounds=ROUNDS)
    return result(f"{name}, against its plain twin", "µs", values, floors, target=TARGET, at_most=True)


async def _measure(url: str, names: Sequence[str]) -> list[dict[str, Any]]:
    classes = [entity_class(name) for name in (*TWINS, *names)]
    async with ActorSystem(url, entities=classes) as system:
        await system.served()
        return [await _compare(system, name) for name in names]


def run(names: Sequence[str] = ()) -> list[dict[str, Any]]:
    if not names:
        names = [program.name for program in all_programs() if program.name not in TWINS]
    with scratch() as directory:
        return actorkit.run(_measure(f"sqlite:///{directory / 'journal.db'}", names))


if __name__ == "__main__":
    logs.configure(level="WARNING")
    print(json.dumps(run(sys.argv[1:]), indent=2))
