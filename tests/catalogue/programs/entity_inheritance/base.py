from actorkit import Event, PersistentActor, State, applies, command, published, query


class Recorded(Event):
    item: str
    amount: int


class Tickets(State):
    sold: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.sold += event.amount


class Venue(PersistentActor[Tickets, Recorded]):
    def capacity(self) -> int:
        return 500

    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return self.capacity() - self.state.sold
