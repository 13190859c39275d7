"""A model in an event, with a computed field and a check of the whole model."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .models import Line


class Recorded(Event):
    line: Line


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.line.cents


class PydanticComputedField(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(Line(item=item, units=amount)))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# file = "models.py"
# old = "* 120"
# new = "* 125"
# before = 51720
# after = 53875
# ///
