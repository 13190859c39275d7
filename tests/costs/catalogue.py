"""A ``StateActor`` with 200 records. Once it is declared, every node sweeps for its replaced states."""

from actorkit import State, StateActor, command, field, query
from tests.costs.scenarios import LINES, Line


class Articles(State):
    lines: dict[str, Line] = field(default_factory=dict)


class Catalogue(StateActor[Articles], name="budgeted-catalogue"):
    @command
    def fill(self) -> None:
        self.state.lines = {line.article: line for line in LINES}

    @query
    def units(self, article: str) -> int:
        return self.state.lines[article].units
