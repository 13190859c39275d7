"""A mixin of the entity formats the view, with a class attribute that the entity overrides."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .formatting import Formatting


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount


class EntityMixin(Formatting, PersistentActor[Ledger, Recorded]):
    unit = "kg"

    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.with_unit(self.state.total)

    @published
    def summary(self) -> str:
        return self.with_unit(self.state.total)


# /// catalogue
# old = 'unit = "kg"'
# new = 'unit = "lb"'
# before = "431 kg"
# after = "431 lb"
# ///
