"""Pydantic settings in another module, with a port. The edit changes the environment."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .config import settings


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        if event.amount < settings.free_shipping_from:
            self.total += 495


class SettingsPydantic(PersistentActor[Ledger, Recorded]):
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
# environment = { SHOP_FREE_SHIPPING_FROM = "30" }
# before = 4950
# after = 7920
# ///
