"""A journal of two records, for the tests that damage one."""

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published, query


class Paid(Event):
    cents: int


class Takings(State):
    cents: int = 0

    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.cents += event.cents


class Till(PersistentActor[Takings, Paid], name="checked-till"):
    @command
    def pay(self, cents: int) -> int:
        self.emit(Paid(cents))
        return self.state.cents

    @query
    def total(self) -> int:
        return self.state.cents

    @published
    def shown(self) -> int:
        return self.state.cents


async def fill(url):
    async with ActorSystem(url, shards=1) as system:
        await system.get(Till, "b").pay(9000)
        await system.get(Till, "a").pay.options(idempotency_key="sale")(1000)
