"""A descriptor that converts another attribute."""

from dataclasses import dataclass

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Scaled:
    def __init__(self, source: str, factor: int) -> None:
        self.source = source
        self.factor = factor

    def __get__(self, instance, owner):
        if instance is None:
            return self
        return getattr(instance, self.source) * self.factor


@dataclass
class Delivery:
    cases: int
    bottles = Scaled("cases", 6)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += Delivery(event.amount).bottles


class Descriptor(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = '"cases", 6'
# new = '"cases", 12'
# before = 2586
# after = 5172
# ///
