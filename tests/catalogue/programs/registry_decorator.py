"""Functions that a decorator registers, and that no code names."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

FEES = {}


def fee_for(item: str):
    def register(function):
        FEES[item] = function
        return function

    return register


@fee_for("wine")
def bottle_deposit(units: int) -> int:
    return 8 * units


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        if fee := FEES.get(event.item):
            self.total += fee(event.amount)


class RegistryDecorator(PersistentActor[Ledger, Recorded]):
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
# old = '@fee_for("wine")'
# new = "@fee_for(\"wine\")\n@fee_for(\"soap\")"
# before = 800
# after = 1880
# ///
