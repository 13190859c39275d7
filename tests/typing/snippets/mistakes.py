"""Mistakes that type checkers must report: on exactly the lines that are marked."""

# pyright: strict

from datetime import timedelta

from actorkit import ActorSystem, Event, PersistentActor, Presence, State, added, applies, command, published, query
from tests.typing.snippets.pool import Noted, Pool, PoolState, Released, Reserved


async def calls(system: ActorSystem) -> None:
    pool = system.get(Pool, "p")
    await pool.reserve("three")  # error
    await pool.reserve()  # error
    await pool.reserve(3, 4)  # error
    await pool.reserve(unit=3)  # error
    await pool.release("r", True)  # error
    await pool.release.options(idempotency_key="k")(5)  # error
    await pool.reserve.options(idempotency_key=5)(3)  # error
    await pool.reserve.begin("three")  # error
    pool.reserve.begin()  # error
    await pool.free(1)  # error
    await pool.unheard_of()  # error
    number: int = await pool.reserve(3)  # error
    print(number)
    text: str = await pool.free()  # error
    print(text)


class Counted(Event):
    total: int = added(default="none")  # error


async def a_missing_await(system: ActorSystem) -> None:
    pool = system.get(Pool, "p")
    pool.reserve(3)  # error
    pool.free()  # error
    pool.release.options(idempotency_key="k")("r")  # error
    free = pool.free()
    print(await free + 1)
    print(pool.free() + 1)  # error


def events(event: Reserved) -> None:
    event.units = 4  # error
    Reserved("r")  # error
    Noted()  # error
    Noted("a note", 3)  # error
    Counted(total="none")  # error
    Reserved("r", "four")  # error
    Reserved(reservation="r", unit=4)  # error


class Undeclared(Event):
    text: str


class Emitting(PersistentActor[PoolState, Reserved | Released]):
    @command
    def wrong_event(self) -> None:
        self.emit(Undeclared("x"))  # error

    @command
    def no_event(self) -> None:
        self.emit("reserved")  # error

    @command
    def wrong_reply(self) -> int:
        return "text"  # error

    @command
    def unknown_member(self) -> int:
        return self.state.unheard_of  # error

    @query
    def unknown_member_of_the_context(self) -> int:
        return self.context.system  # error


class Sending(PersistentActor[PoolState, Reserved | Released]):
    @command
    def sends(self, other: str) -> None:
        self.send(self.get(Pool, other).reserve("three"))  # error
        self.send(self.get(Pool, other).reserve())  # error
        self.send(self.get(Pool, other).release("r", True))  # error
        self.send(self.get(Pool, other).unheard_of())  # error
        self.send(self.get(Pool, other).reserve)  # error
        self.send(self.get(Pool, other).availability())  # error
        self.send(self.get(Pool, 5).reserve(3))  # error
        self.send(self.get(Reserved, other))  # error
        self.send(self.state.free)  # error
        self.send()  # error

    @command
    def makes_and_forgets(self, other: str) -> None:
        self.get(Pool, other).reserve(3)  # error
        self.sends(other)  # error

    @command
    def reminds(self, number: int) -> None:
        hour = timedelta(hours=1)
        self.remind("x", self.reminds("one"), after=hour)  # error
        self.remind("x", self.reminds(), after=hour)  # error
        self.remind("x", self.unheard_of(), after=hour)  # error
        self.remind("x", self.reminds, after=hour)  # error
        self.remind("x", self.reminds(1), after=3600)  # error
        self.remind("x", self.reminds(1), at=hour)  # error
        self.remind("x", self.reminds(1), hour)  # error
        self.remind(5, self.reminds(1), after=hour)  # error
        self.remind(self.reminds(1), after=hour)  # error
        self.forget(5)  # error

    @command
    def uses_a_reply(self, other: str) -> int:
        return self.get(Pool, other).free()  # error


class Waiting(PersistentActor[PoolState, Reserved | Released]):
    """An async command is deprecated. Its callers get the type that it returns."""

    @command
    async def reserve(self, units: int) -> str:
        return f"{units}"


async def an_async_command(system: ActorSystem) -> None:
    reservation: str = await system.get(Waiting, "w").reserve(3)
    number: int = await system.get(Waiting, "w").reserve(3)  # error
    print(reservation, number)


class Publishing(PersistentActor[PoolState, Reserved | Released]):
    @published
    def wrong_value(self) -> int:
        return "text"  # error

    @published(version="2")
    def wrong_version(self) -> int:  # error
        return 1

    @published
    def wrong_parameters(self, number: int) -> int:  # error
        return number

    @published(version=2)
    def wrong_parameters_too(self, number: int) -> int:  # error
        return number


def encoding() -> None:
    Pool.described.decode(3)  # error


class WrongApply(State):
    free: int = 0

    @applies(Reserved)
    def reserved(self, event: Released) -> None: ...  # error


class NoState(PersistentActor[int, Reserved]):  # error
    pass


class NoEvent(PersistentActor[PoolState, str]):  # error
    pass


async def the_past(system: ActorSystem) -> None:
    await system.state_at(Pool, "p", version="one")  # error
    past = await system.state_at(Pool, "p", version=1)
    print(past.state.unheard_of)  # error
    system.get(Pool, 5)  # error
    system.get(Reserved, "r")  # error


async def presence(system: ActorSystem) -> None:
    online = Presence("online", str)
    online.set(system, "ann", 7, ttl_s=30)  # error
    online.set(system, "ann", "lobby")  # error
    async with online.hold(system, "ann", "lobby") as held:
        held.update(7)  # error
