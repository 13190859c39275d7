"""A table of the purses."""

from actorkit.projection import Table, key, on
from tests.node.purses import Purse
from tests.persistence.actors import Put


class Totals(Table, entity=Purse):
    purse: str = key()
    total: int = 0

    @on(Put)
    def put(self, event: Put) -> None:
        self.total += event.amount
