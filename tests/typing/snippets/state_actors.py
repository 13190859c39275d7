"""A ``StateActor`` is typed like any entity."""

# pyright: strict

from typing import Any, assert_type

from actorkit import ActorSystem, Event, State, StateActor, added, command, published, upcasts
from actorkit.projection import Table, key, on


class Count(State):
    total: int = 0
    note: str = added(default="")


class Added(Event):
    pass


class Counter(StateActor[Count], name="counter", version=2):
    @command
    def add(self, n: int) -> int:
        self.state.total += n
        return self.state.total

    @command
    def mistakes(self) -> None:
        self.state = Count(total=1)
        self.state = 5  # error
        self.state.total = "5"  # error
        self.emit(Added())  # error

    @published
    def total(self) -> int:
        return self.state.total


@upcasts(Counter, version=1)
def unchanged(fields: dict[str, Any]) -> dict[str, Any]:
    return fields


class Totals(Table):
    id: str = key()
    total: int = 0

    @on(Count)
    def stored(self, state: Count) -> None:
        self.total = state.total


async def calls(system: ActorSystem) -> None:
    counter = system.get(Counter, "a")
    assert_type(await counter.add(1), int)
    assert_type(await system.atomically(counter.add(1), counter.add(2)), tuple[int, int])
    assert_type((await system.state_at(Counter, "a", version=1)).state, Count)
    await counter.add("1")  # error
