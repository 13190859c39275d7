"""The classes of ``before_upgrade.py`` without the deprecated names. Only read.py imports them."""

from app import Euros, Label, Rings, Shelves, Taken, World

from actorkit import PersistentActor, StateActor, command, query


class Bell(StateActor[Rings], name="bell"):
    @command
    def ring(self, amount: Euros, label: Label) -> None:
        self.state.cents += amount
        World.rings.append(label)

    @query
    def glance(self) -> None:
        World.rings.append("glance")

    @query
    def cents(self) -> int:
        return self.state.cents


class Locker(PersistentActor[Shelves, Taken], name="locker"):
    @command(name="get")
    def take(self, item: str) -> int:
        self.emit(Taken(item))
        return len(self.state.taken)

    @query
    def taken(self) -> list[str]:
        return self.state.taken
