"""An attrs class with a converter and a validator."""

import attrs

from actorkit import Event, PersistentActor, State, applies, command, published, query


def to_even(units: int) -> int:
    return units + units % 2


@attrs.frozen
class Pairs:
    units: int = attrs.field(converter=to_even, validator=attrs.validators.ge(0))


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += Pairs(event.amount).units


class AttrsConverter(PersistentActor[Ledger, Recorded]):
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
# old = "units + units"
# new = "units - units"
# before = 442
# after = 420
# ///
