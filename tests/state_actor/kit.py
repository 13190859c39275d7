"""The entities that the tests of ``StateActor`` share."""

from datetime import timedelta

import msgspec

from actorkit import Event, PersistentActor, Rejected, State, StateActor, applies, command, field, published, query
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.systems import ALONE

HOUR_OF_KEYS = msgspec.structs.replace(ALONE, persistence=PersistenceSettings(keys_window_s=3600))


class Count(State):
    total: int = 0
    notes: list[str] = field(default_factory=list)


class Counter(StateActor[Count], name="state.counter", keep=timedelta(seconds=1)):
    """Its keys end with the key window."""

    @command
    def add(self, n: int) -> int:
        self.state.total += n
        if self.state.total < 0:
            raise Rejected("below zero")
        return self.state.total

    @command
    def note(self, text: str) -> list[str]:
        self.state.notes.append(text)
        return self.state.notes

    @command
    def replace(self, total: int) -> None:
        self.state = Count(total)

    @command
    def crash(self, *, deletes: bool = False) -> None:
        self.state.notes.append("crashed")
        if deletes:
            self.delete()
        raise RuntimeError("on purpose")

    @command
    def close(self, *, then: int = 0) -> Count:
        last = self.state
        self.delete()
        self.state.total += then
        return last

    @command
    def tell(self, other: str, n: int) -> None:
        self.send(self.get(Counter, other).add(n))

    @command
    def add_later(self, n: int, after_s: float) -> None:
        self.remind("add", self.add(n), after=timedelta(seconds=after_s))

    @command
    def close_later(self, after_s: float) -> None:
        self.remind("close", self.close(), after=timedelta(seconds=after_s))

    @query
    def read(self) -> Count:
        return self.state

    @query
    def current_version(self) -> int:
        return self.version

    @published
    def total(self) -> int:
        return self.state.total


class Booked(Event, name="state.booked"):
    n: int


class Sum(State):
    total: int = 0

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.total += event.n


class Ledger(PersistentActor[Sum, Booked], name="state.ledger"):
    @command
    def add(self, n: int) -> int:
        if self.state.total + n < 0:
            raise Rejected("below zero")
        self.emit(Booked(n))
        return self.state.total


class KeysInStates(MemoryJournal):
    """Keeps a key in the record of its state, as release 0.5.0 does."""

    def _record(self, append):
        super()._record(msgspec.structs.replace(append, outcome_record=None))


async def versions(store, id, type="state.counter"):
    """The versions of an entity that the journal still has."""
    return [each.sequence for each in await store.read_stream(f"{type}/{id}", after=0, limit=100_000)]


async def restarted(actor_system, system, *entities, **options):
    await system.stop()
    return await actor_system(*entities, journal=system.store, **options)


async def trimmed(system, id):
    await system.retention.sweep()
    return len(await versions(system.store, id)) == 1
