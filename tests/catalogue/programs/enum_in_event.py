"""An enum in an event. The state calls a method of the member that it receives."""

from enum import StrEnum, auto

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Shipping(StrEnum):
    LETTER = auto()
    PARCEL = auto()

    def postage(self, units: int) -> int:
        if self is Shipping.LETTER:
            return 95
        return 450 + 10 * units


class Recorded(Event):
    shipping: Shipping
    units: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.shipping.postage(event.units)


class EnumInEvent(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        shipping = Shipping.LETTER if item == "tea" else Shipping.PARCEL
        self.emit(Recorded(shipping, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = "450 + 10"
# new = "490 + 10"
# before = 10570
# after = 11170
# ///
