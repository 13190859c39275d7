"""A record from another module, whose inherited property the view reads."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

from .model import Line


class Recorded(Event):
    line: Line


class Cart(State):
    lines: dict[str, Line] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.lines[event.line.item] = event.line


class SharedRecord(PersistentActor[Cart, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(Line(item, amount)))

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return sum(line.gross for line in self.state.lines.values())


# /// catalogue
# file = "model.py"
# old = "* 119"
# new = "* 121"
# before = 7378
# after = 7502
# ///
