"""An entity with ``keep``, in several releases, for the tests of that option."""

from contextlib import asynccontextmanager
from datetime import timedelta

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published, query

DAY = timedelta(days=1)
STATE = "actorkit.State"


class Rented(Event, name="keep.rented"):
    bikes: int


class Rentals(State):
    total: int = 0

    @applies(Rented)
    def rented(self, event: Rented) -> None:
        self.total += event.bikes


class Tenfold(State):
    total: int = 0

    @applies(Rented)
    def rented(self, event: Rented) -> None:
        self.total += 10 * event.bikes


def dock_class(state=Rentals, **options):
    class Dock(PersistentActor[state, Rented], name="keep.dock", **options):
        @command
        def rent(self, bikes: int, times: int = 1) -> int:
            self.emit(*[Rented(bikes)] * times)
            return self.state.total

        @command
        def rent_in(self, days: int) -> None:
            self.remind("rent", self.rent(100), after=timedelta(days=days))

        @command
        def close(self, then: int = 0) -> None:
            self.delete()
            if then:
                self.emit(Rented(then))

        @query
        def read(self) -> int:
            return self.state.total

        @published
        def total(self) -> int:
            return self.state.total

    return Dock


Dock = dock_class(keep=DAY)


class Station:
    """A node with one release of the dock."""

    def __init__(self, system, clock, cls):
        self.system = system
        self.clock = clock
        self.cls = cls
        self.dock = system.get(cls, "a")

    async def later(self, *hours):
        for each in hours:
            self.clock.skip(hours=each)
            await self.system.retention.sweep()

    async def expire(self):
        """Let all events become older than ``keep``."""
        await self.later(4, 27)

    async def records(self, id="a"):
        found = await self.system.store.read_stream(f"keep.dock/{id}", after=0, limit=10_000)
        return [(each.sequence, each.type) for each in found]


@asynccontextmanager
async def station(journal, clock, cls=Dock, **more):
    async with ActorSystem(journal, shards=1, entities=[cls], clock=clock, **more) as system:
        await system.served()
        yield Station(system, clock, cls)
