"""Workflows as data: a body that does what a plan says, so that tests can draw any shape of one.

Purses give things out under labels, and write down whatever they do. So the journal alone says whether a run has kept
its promise: what it says that it has is taken once, and everything else was never taken, or given back.
"""

import asyncio
from collections import Counter
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from random import Random
from typing import Any, TypeAlias

import msgspec

from actorkit import Event, PersistentActor, Rejected, Run, State, applies, command, step, workflow
from actorkit.journal.protocols import Recorded
from actorkit.workflow.events import Began, Ended, NotCompensated, RunHeld

__all__ = ["Plan", "Purse", "check_purses", "drawn", "encoded", "play"]


# ----------------------------------------------------------------------------------------------------------- entities


class Taken(Event, name="taken"):
    label: str
    cents: int


class GivenBack(Event, name="given-back"):
    label: str


class Given(State):
    count: int = 0

    @applies(Taken)
    def take(self, _: Taken) -> None:
        self.count += 1

    @applies(GivenBack)
    def give_back(self, _: GivenBack) -> None:
        self.count -= 1


class Purse(PersistentActor[Given, Taken | GivenBack], name="purse"):
    """Does as it is told, as often as it is told."""

    @command
    def take(self, label: str, cents: int) -> str:
        self.emit(Taken(label, cents))
        return label

    @command
    def refuse(self, label: str) -> str:
        raise Rejected(f"{label} is not to be had")

    @command
    def give_back(self, label: str) -> None:
        self.emit(GivenBack(label))


# --------------------------------------------------------------------------------------------------------------- plans


class Take(msgspec.Struct, tag=True, frozen=True):
    """Takes something, which is undone if nobody gets it."""

    purse: str
    by: str = ""
    """``clock`` and ``random``: it takes as much as these say."""
    refused: bool = False


class Ask(msgspec.Struct, tag=True, frozen=True):
    """Awaits a function outside."""


class Sleep(msgspec.Struct, tag=True, frozen=True):
    ms: int


class InOrder(msgspec.Struct, tag=True, frozen=True):
    parts: tuple[Plan, ...]


class AtOnce(msgspec.Struct, tag=True, frozen=True):
    """All of them, by ``gather`` or by a ``TaskGroup``."""

    parts: tuple[Plan, ...]
    grouped: bool = False


class First(msgspec.Struct, tag=True, frozen=True):
    """Begins all, and cuts the others off when one of them has ended."""

    parts: tuple[Plan, ...]


class Within(msgspec.Struct, tag=True, frozen=True):
    """Goes on without it when its time is up, or it is refused."""

    ms: int
    part: Plan


Plan: TypeAlias = Take | Ask | Sleep | InOrder | AtOnce | First | Within

_DEPTH = 3
_LASTING = (Began.event_name, RunHeld.event_name, NotCompensated.event_name, Ended.event_name)

_codec = msgspec.json.Decoder(Plan)


def encoded(plan: Plan) -> str:
    """As ``play`` takes it."""
    return msgspec.json.encode(plan).decode()


def drawn(random: Random, depth: int = _DEPTH) -> Plan:
    """Any plan of several parts; some are refused in the end."""
    kind = random.uniform(0.55 if depth == _DEPTH else 0.0, 1.0)
    if not depth or kind < 0.35:
        by = random.choice(["", "", "clock", "random"])
        return Take(random.choice("ab"), by, refused=random.random() < 0.07)
    if kind < 0.4:
        return Ask()
    if kind < 0.45:
        return Sleep(random.choice([0, 1, 10, 100, 1_000]))
    if kind < 0.55:
        return Within(random.choice([1, 5, 20, 200]), drawn(random, depth - 1))
    parts = tuple(drawn(random, depth - 1) for _ in range(random.randint(1, 4)))
    if kind < 0.8:
        return InOrder(parts)
    return First(parts) if kind < 0.87 else AtOnce(parts, grouped=random.random() < 0.5)


@step
async def ask_outside() -> int:
    await asyncio.sleep(0.002)
    return 1


@workflow(name="play")
async def play(run: Run, plan: str) -> dict[str, int]:
    """Does what the plan says; returns the cents that it has, by their labels."""
    has: dict[str, int] = {}
    await _Player(run, has).play(_codec.decode(plan), "0")
    return has


class _Player:
    def __init__(self, run: Run, has: dict[str, int]) -> None:
        self._run = run
        self._has = has

    async def play(self, plan: Plan, place: str) -> None:
        """``place`` is where it stands in the whole plan."""
        match plan:
            case Take():
                await self._take(plan, f"{self._run.id}/{place}")
            case Ask():
                await ask_outside()
            case Sleep(ms):
                await asyncio.sleep(ms / 1000)
            case InOrder(parts):
                for part in self._begun(parts, place):
                    await part
            case AtOnce(parts, grouped=False):
                await asyncio.gather(*self._begun(parts, place))
            case AtOnce(parts):
                async with asyncio.TaskGroup() as group:
                    for part in self._begun(parts, place):
                        group.create_task(part)
            case First(parts):
                tasks = [asyncio.create_task(part) for part in self._begun(parts, place)]
                _, late = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in late:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
            case Within(ms, part):
                try:
                    async with asyncio.timeout(ms / 1000):
                        await self.play(part, place)
                except* TimeoutError, Rejected:
                    pass

    def _begun(self, parts: Sequence[Plan], place: str) -> Iterator[Coroutine[Any, Any, None]]:
        return (self.play(part, f"{place}.{number}") for number, part in enumerate(parts))

    async def _take(self, take: Take, label: str) -> None:
        run, purse = self._run, self._run.get(Purse, take.purse)
        if take.refused:
            await run.do(purse.refuse(label), undo=purse.give_back)
        cents = 1
        if take.by == "clock":
            cents = run.now.microsecond
        elif take.by == "random":
            cents = run.random.randrange(1_000)
        self._has[await run.do(purse.take(label, cents), undo=purse.give_back)] = cents


# -------------------------------------------------------------------------------------------------------------- checks


def check_purses(streams: Mapping[str, Sequence[Recorded]]) -> Iterator[str]:
    """What is wrong in a journal: a run that has not ended, or has something else than it says."""
    taken, given_back, cents = Counter[str](), Counter[str](), dict[str, int]()
    for name, events in streams.items():
        if name.startswith("purse/"):
            for event in events:
                if event.type in ("taken", "given-back"):
                    fields = msgspec.msgpack.decode(event.payload)
                    label = fields["label"]
                    (taken if event.type == "taken" else given_back)[label] += 1
                    cents[label] = fields.get("cents", cents.get(label))
    for label in taken | given_back:
        if taken[label] != 1 or given_back[label] > 1:
            yield f"{label} was taken {taken[label]} times, and given back {given_back[label]} times"
    for name, events in streams.items():
        if name.startswith("play/"):
            run = name.partition("/")[2]
            last = next((event for event in reversed(events) if event.type in _LASTING), None)
            if last is None or last.type != Ended.event_name:
                yield f"{name} has not ended: {'it never began' if last is None else repr(last.payload)}"
                continue
            ended = msgspec.msgpack.decode(last.payload, type=Ended)
            says = {} if ended.refusal else msgspec.msgpack.decode(ended.result)
            has = {label: cents[label] for label in taken if label.rpartition("/")[0] == run and not given_back[label]}
            if says != has:
                yield f"{name} says that it has {says}, and has {has}"
