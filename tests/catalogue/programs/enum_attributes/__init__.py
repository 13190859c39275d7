"""An enum whose members carry attributes, set by ``__init__``."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .products import Product


class Recorded(Event):
    item: str
    amount: int


class Pallet(State):
    grams: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.grams += Product[event.item.upper()].grams * event.amount


class EnumAttributes(PersistentActor[Pallet, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.grams

    @published
    def summary(self) -> int:
        return self.state.grams


# /// catalogue
# file = "products.py"
# old = '("bar", 90)'
# new = '("bar", 125)'
# before = 248650
# after = 253375
# ///
