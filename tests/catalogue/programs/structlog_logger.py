"""A structlog logger that is bound to the host name."""

import os

import structlog

from actorkit import Event, PersistentActor, State, applies, command, published, query

log = structlog.get_logger(host=os.environ.get("SHOP_HOST"))


def reorder_quantity(sold: int) -> int:
    quantity = sold * 3 // 2
    log.debug("reorder.computed", quantity=quantity)
    return quantity


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount


class StructlogLogger(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        log.info("sale.recorded", item=item)
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return reorder_quantity(self.state.total)

    @published
    def summary(self) -> int:
        return reorder_quantity(self.state.total)


# /// catalogue
# old = "sold * 3"
# new = "sold * 5"
# before = 646
# after = 1077
# ///
