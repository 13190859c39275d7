# pyright: strict
from actorkit import Event
from actorkit.projection import Table, child_key, key, on


class Placed(Event):
    skus: list[str]


class Lines(Table):
    order: str = key()
    sku: str = child_key()
    units: int = 0

    @on(Placed, each=lambda event: event.skus, child=lambda sku: sku)
    def placed(self, event: Placed, sku: str) -> None:
        self.units += 1


Lines(order="o-1", sku=7)  # error
on(Placed, each=lambda event: len(event.skus), child=str)  # error
