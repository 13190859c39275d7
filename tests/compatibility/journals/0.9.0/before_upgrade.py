"""The classes that use deprecated names of 0.9.0. Only write.py imports them; read.py has ``after_upgrade.py``."""

from app import Euros, Label, Rings, Shelves, Taken, World

from actorkit import PersistentActor, StateActor, command, query

MINUTE_S = 60


class Bell(StateActor[Rings], name="bell"):
    @command
    def set(self) -> None:
        self.context.every("repeating", 70 * MINUTE_S, Bell.ring, 1, " Repeating ")
        self.context.once("early", 60 * MINUTE_S, Bell.ring, 2, " Early ")
        self.context.once("late", 1200 * MINUTE_S, Bell.ring, 4, " Late ")
        self.context.once("of a query", 80 * MINUTE_S, Bell.glance)
        self.context.every("cancelled", 50 * MINUTE_S, Bell.ring, 8, " Cancelled ")
        self.context.cancel("cancelled")

    @command
    def fetch(self, item: str) -> None:
        self.send(self.get(Locker, "l").get(item))

    @command
    def ring(self, amount: Euros, label: Label) -> None:
        raise AssertionError("no timer is due in write.py")

    @query
    def glance(self) -> None:
        raise AssertionError("no timer is due in write.py")


class Locker(PersistentActor[Shelves, Taken], name="locker"):
    @command
    def get(self, item: str) -> int:
        if item == "sent" and not World.mended:
            raise RuntimeError("not mended yet")
        self.emit(Taken(item))
        return len(self.state.taken)
