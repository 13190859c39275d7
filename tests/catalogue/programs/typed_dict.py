"""``TypedDict`` rows in the state, which a helper changes in place."""

from typing import TypedDict

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


class Row(TypedDict):
    orders: int
    units: int


def tally(row: Row, units: int) -> None:
    row["orders"] += 1
    row["units"] += units


class Recorded(Event):
    item: str
    amount: int


class Report(State):
    rows: dict[str, Row] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        tally(self.rows.setdefault(event.item, Row(orders=0, units=0)), event.amount)


class TypedDict(PersistentActor[Report, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return sum(row["units"] - row["orders"] for row in self.state.rows.values())


# /// catalogue
# old = "+= units"
# new = "+= max(units, 5)"
# before = 410
# after = 415
# ///
