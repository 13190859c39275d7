"""A transition table keyed by enum members."""

from enum import Enum, auto

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Phase(Enum):
    IDLE = auto()
    FILLING = auto()
    SEALED = auto()


NEXT = {Phase.IDLE: Phase.FILLING, Phase.FILLING: Phase.SEALED, Phase.SEALED: Phase.IDLE}


class Recorded(Event):
    item: str
    amount: int


class Packer(State):
    phase: Phase = Phase.IDLE
    boxes: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.phase = NEXT[self.phase]
        if self.phase is Phase.SEALED:
            self.boxes += 1


class StateMachine(PersistentActor[Packer, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.boxes

    @published
    def summary(self) -> int:
        return self.state.boxes


# /// catalogue
# old = "Phase.SEALED: Phase.IDLE"
# new = "Phase.SEALED: Phase.FILLING"
# before = 7
# after = 10
# ///
