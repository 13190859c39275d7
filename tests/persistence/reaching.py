"""An entity that reaches out in every way there is, and what another one has heard of it."""

import asyncio
from datetime import timedelta
from typing import Any

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, field, published, query
from tests.persistence.actors import Account, Broke

__all__ = ["EAR", "Caller", "Step", "Steps", "heard"]

EAR = "ear"
"""The account whose notes are what callers have told it."""


class Step(Event, name="tests.step"):
    name: str


class Steps(State):
    names: list[str] = field(default_factory=list[str])

    @applies(Step)
    def step(self, event: Step) -> None:
        self.names.append(event.name)


class Caller(PersistentActor[Steps, Step], name="caller"):
    """Reaches out in every way there is."""

    def _tell(self, text: str) -> None:
        self.send(self.get(Account, EAR).note(text))

    @command
    def emit_and_tell(self, name: str) -> str:
        self._tell(f"before {name}")
        self.emit(Step(name))
        self._tell(f"after {name}")
        return name

    @command
    def tell_only(self, name: str) -> str:
        self._tell(name)
        return name

    @command
    def tell_then_reject(self, name: str) -> str:
        self._tell(name)
        self.remind("never", self.tell_only(name), after=timedelta(0))
        raise Broke("no")

    @command
    def tell_then_fail(self, name: str) -> str:
        self._tell(name)
        self.remind("never", self.tell_only(name), after=timedelta(0))
        raise ZeroDivisionError

    @command
    def remind_once(self, name: str, after_s: float) -> None:
        self.remind("reminder", self.emit_and_tell(name), after=timedelta(seconds=after_s))
        self.emit(Step(f"wait for {name}"))

    @command
    def remind_every(self, name: str, every_s: float) -> None:
        self._tell(name)
        self.remind("reminder", self.remind_every(name, every_s), after=timedelta(seconds=every_s))

    @command
    def stop_reminding(self) -> None:
        self.forget("reminder")

    @query
    def names(self) -> list[str]:
        return self.state.names

    @published
    def count(self) -> int | None:
        return len(self.state.names)


async def heard(system: ActorSystem, count: int) -> Any:
    """What the ear has been told, once it is so much."""
    for _ in range(10_000):
        notes = await system.get(Account, EAR).notes()
        if len(notes) >= count:
            return notes
        await asyncio.sleep(0.01)
    raise AssertionError(f"only {notes} was heard")
