"""Dates, a ``timedelta`` constant and a set of holidays."""

from datetime import date, timedelta

from actorkit import Event, PersistentActor, State, applies, command, published, query

HOLIDAYS = {date(2024, 1, 1), date(2024, 1, 15)}
DAY = timedelta(days=1)


class Recorded(Event):
    item: str
    amount: int


class Plan(State):
    due: date = date(2023, 12, 29)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.due += DAY
        while self.due.weekday() > 4 or self.due in HOLIDAYS:
            self.due += DAY


class BusinessDays(PersistentActor[Plan, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.state.due.isoformat()

    @published
    def summary(self) -> str:
        return self.state.due.isoformat()


# /// catalogue
# old = "date(2024, 1, 15)}"
# new = "date(2024, 1, 8), date(2024, 1, 15)}"
# before = "2024-01-31"
# after = "2024-02-01"
# ///
