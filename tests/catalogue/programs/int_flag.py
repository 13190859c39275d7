"""Flags that are combined in a table and tested with ``in``."""

from enum import IntFlag, auto

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Care(IntFlag):
    DRY = auto()
    FRAGILE = auto()
    HEAVY = auto()


CARE = {"tea": Care.DRY, "rice": Care.DRY | Care.HEAVY, "wine": Care.FRAGILE | Care.HEAVY}


class Recorded(Event):
    item: str
    amount: int


class Shipment(State):
    needs: Care = Care.DRY
    padded: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        care = CARE.get(event.item, Care(0))
        self.needs |= care
        if Care.FRAGILE in care:
            self.padded += event.amount


class IntFlag(PersistentActor[Shipment, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return f"{self.state.needs.name}: {self.state.padded}"

    @published
    def summary(self) -> str:
        return f"{self.state.needs.name}: {self.state.padded}"


# /// catalogue
# old = '"tea": Care.DRY'
# new = '"tea": Care.DRY | Care.FRAGILE'
# before = "DRY|FRAGILE|HEAVY: 100"
# after = "DRY|FRAGILE|HEAVY: 206"
# ///
