"""A logger of the standard library in a command and in a helper."""

import logging

from actorkit import Event, PersistentActor, State, applies, command, published, query

logger = logging.getLogger(__name__)


def capped(amount: int) -> int:
    if amount > 30:
        logger.debug("Capping %d", amount)
        return 30
    return amount


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += capped(event.amount)


class StandardLogger(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        logger.info("Recording %d of %s", amount, item)
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = "return 30"
# new = "return 29"
# before = 400
# after = 395
# ///
