"""The synchronous client, followed events and sealed values keep their types."""

from contextlib import aclosing
from typing import assert_type

from actorkit import (
    ActorSystem,
    Client,
    Deleted,
    Event,
    PersistentActor,
    Sealed,
    State,
    Vault,
    View,
    applies,
    command,
    writes,
)


class Added(Event):
    count: int


class Total(State):
    count: int = 0

    @applies(Added)
    def added(self, event: Added) -> None:
        self.count += event.count


class Adder(PersistentActor[Total, Added]):
    @command
    def add(self, count: int) -> int:
        self.emit(Added(count))
        return self.state.count


def synchronous(client: Client) -> None:
    assert_type(client(client.get(Adder, "a").add(1)), int)
    # mypy infers Any here, because a coroutine's type contains Any and so matches both overloads.
    total: Total = client.run(lambda system: system.state_at(Adder, "a", version=1)).state
    print(total)
    assert_type(client.run(lambda system: system.ready), str | None)
    client(client.get(Adder, "a").add("one"))  # error


async def asynchronous(system: ActorSystem, vault: Vault, name: str) -> None:
    async for each in system.events(Adder, "a"):
        print(each.event.missing)  # error
    async with aclosing(system.events(Adder, "a")) as events:
        assert_type((await anext(events)).event, Added | Deleted)
    assert_type(await vault.open(await vault.seal("s", name)), str | None)
    number: Sealed[int] = await vault.seal("s", name)  # error
    print(number)


async def own_writes(system: ActorSystem, view: View[int]) -> None:
    with writes("") as written:
        await system.get(Adder, "a").add(1)
    assert_type(written.token, str)
    await view.caught_up(written.token, deadline_s=2)
    await view.caught_up(written)  # error
