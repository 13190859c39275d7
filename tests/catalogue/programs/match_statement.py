"""A ``match`` with class patterns, guards and a dotted constant."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Items:
    RESTRICTED = "wine"


class Recorded(Event):
    item: str
    amount: int


class Customs(State):
    checks: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        match event:
            case Recorded(item=Items.RESTRICTED, amount=amount):
                self.checks += amount
            case Recorded(item="tea" | "rice", amount=amount) if amount > 20:
                self.checks += 1
            case _:
                pass


class MatchStatement(PersistentActor[Customs, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.checks

    @published
    def summary(self) -> int:
        return self.state.checks


# /// catalogue
# old = 'RESTRICTED = "wine"'
# new = 'RESTRICTED = "soap"'
# before = 105
# after = 140
# ///
