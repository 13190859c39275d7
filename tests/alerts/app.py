"""An application that fails on demand."""

from datetime import timedelta

from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Run,
    State,
    applies,
    command,
    published,
    query,
    step,
    workflow,
)

DEFECTS: set[str] = set()
"""The parts of the application that are broken."""


def scenario(*alerts):
    """Marks a test as the one that makes these alerts fire. The fixture ``prometheus`` checks the claim."""

    def mark(test):
        test.alerts = alerts
        return test

    return mark


def _works(part):
    if part in DEFECTS:
        raise ValueError(f"a defect in {part}")


class AlertSold(Event):
    cents: int


class AlertTakings(State):
    cents: int = 0

    @applies(AlertSold)
    def sold(self, event: AlertSold) -> None:
        _works("applies")
        self.cents += event.cents


class AlertTill(PersistentActor[AlertTakings, AlertSold]):
    @command
    def sell(self, cents: int = 1) -> None:
        _works("sell")
        if "closed" in DEFECTS:
            raise Rejected("The till is closed.")
        self.emit(AlertSold(cents))

    @command
    def tell(self, other: str) -> None:
        self.send(self.get(AlertTill, other).sell())

    @command
    def plan(self, count: int) -> None:
        for number in range(count):
            self.remind(f"sale-{number}", self.sell(), after=timedelta(seconds=1))

    @query
    def cents(self) -> int:
        return self.state.cents


class AlertShelf(PersistentActor[AlertTakings, AlertSold]):
    @command
    def sell(self, cents: int = 1) -> None:
        self.emit(AlertSold(cents))

    @published
    def cents(self) -> int:
        return self.state.cents


@step
async def alert_charge() -> None:
    _works("charge")


@step
async def alert_refund() -> None:
    raise Rejected("The card has expired.")


@workflow(keep=timedelta(minutes=10))
async def alert_order(run: Run, cancelled: bool = False) -> None:
    await run.do(alert_charge(), undo=alert_refund())
    _works("workflow")
    if cancelled:
        raise Rejected("The order was cancelled.")
