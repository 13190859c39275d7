"""Business hours in a time zone."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from actorkit import Event, PersistentActor, State, applies, command, published, query

OFFICE = ZoneInfo("Europe/Berlin")
OPENED = datetime(2024, 3, 30, tzinfo=UTC)


class Recorded(Event):
    at: datetime


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        if 9 <= event.at.astimezone(OFFICE).hour < 17:
            self.total += 1


class TimeZone(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(OPENED + timedelta(hours=amount)))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = "Europe/Berlin"
# new = "Asia/Tokyo"
# before = 6
# after = 7
# ///
