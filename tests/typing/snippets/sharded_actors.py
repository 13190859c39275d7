"""The calls of a ``ShardedActor`` are typed like those of an entity."""

# pyright: strict

from datetime import timedelta
from typing import Any, Generic, TypeVar, assert_type

from actorkit import ActorSystem, Client, ShardedActor, State, Update, command, query, upcasts
from actorkit.http import Allow, Api

T = TypeVar("T")


class Device(ShardedActor, idle=timedelta(minutes=5)):
    async def started(self) -> None:
        self.timers.every("ping", 1, self.ping, keep_alive=True)
        assert_type(self.fence, int)
        assert_type(await self.system.get(Device, "other").name(), str)

    def stopped(self) -> None: ...

    async def ping(self) -> None: ...

    @command
    async def send(self, frame: bytes) -> int:
        return len(frame)

    @command(name="push")
    async def renamed(self) -> int:
        return 1

    @query
    def name(self) -> str:
        return self.entity_id


class Settings(State):
    name: str = ""


class Room(ShardedActor[Settings], version=2):
    @command
    async def rename(self, name: str) -> str:
        assert_type(self.state, Settings)
        self.state.name = name
        self.state.name = 1  # error
        self.state = Settings()
        await self.save()
        await self.delete()
        return self.state.name


@upcasts(Room, version=1)
def unchanged(fields: dict[str, Any]) -> dict[str, Any]:
    return fields


class Wrong(ShardedActor[int]): ...  # error


class OwnNames(ShardedActor, Generic[T]):
    def started(self) -> None:
        self.state: int = 0

    async def save(self, path: str) -> int:
        return self.state

    @command
    def delete(self, key: str) -> bool:
        return bool(key)


class OwnQuery(ShardedActor):
    @query
    def state(self) -> int:
        return 1


class OwnProperty(ShardedActor):
    @property
    def state(self) -> int:
        return 1


class OwnAttribute(ShardedActor):
    def started(self) -> None:
        self.state = "new"

    @query
    def is_new(self) -> bool:
        return str(self.state) == "new"


async def calls(client: Client) -> None:
    system = ActorSystem(entities=[Device, Room])
    assert_type(await system.get(Room, "r").rename("a"), str)
    assert_type(await system.get(Device, "d17").send(b""), int)
    assert_type(await system.get(Device, "d17").renamed(), int)
    assert_type(client(client.get(Device, "d17").name()), str)
    await system.get(Device, "d17").send("text")  # error


class Game(ShardedActor):
    @query
    async def watch(self, name: str) -> int | str:
        return name

    @watch.left
    def leave(self, name: str) -> None: ...

    @command
    def score(self) -> None:
        self.leave("ann")
        self.leave(1)  # error
        self.watch.publish(1)
        self.watch.publish("yours", name="ann")
        self.watch.publish(b"")  # error


async def follows(system: ActorSystem, client: Client) -> None:
    game = system.get(Game, "g")
    async for update in game.watch.options(deadline_s=1).follow("ann"):
        assert_type(update, Update[int | str])
        assert_type(update.value, int | str)
    for update in client.each(client.get(Game, "g").watch.follow(name="ann")):
        assert_type(update.is_first, bool)
    game.watch.follow(1)  # error
    game.watch.follow()  # error
    Api(system, events={Game: [Game.watch]}, authorize=lambda _: Allow())
