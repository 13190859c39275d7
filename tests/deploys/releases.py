"""The shop's releases. Each edits the sink, the table or the schedule, and any may follow any other."""

from datetime import datetime
from typing import Any, NamedTuple

from actorkit import Cron, Run, step, workflow
from actorkit.projection import AtLeastOnce, Cause, Table, key, on
from tests.deploys import shop
from tests.deploys.outside import OPTIONAL, outside
from tests.deploys.shop import Booked, Noted, Wallet


class Release(NamedTuple):
    sink: AtLeastOnce = shop.DrillMails()
    table: type[Table] = shop.DrillBalances
    more: tuple[Any, ...] = ()
    schedules: dict[str, Any] = shop.SCHEDULES

    @property
    def projections(self):
        return [self.table, self.sink, *self.more]


class MoreMails(shop.DrillMails, name="drillmails", everything=True):
    @on(Noted)
    async def noted(self, event: Noted, cause: Cause) -> None:
        await outside.serve(f"{OPTIONAL} note to {cause.entity}", event.note, 0.01)


class RenamedMails(AtLeastOnce, name="drillmails", entities=[Wallet], everything=True):
    @on(Booked, when=lambda event: bool(event.note))
    async def send(self, event: Booked, cause: Cause) -> None:
        await outside.serve(f"mail to {cause.entity}", event.note, 0.2)


class DrillAudit(AtLeastOnce, name="drillaudit"):
    @on(Noted)
    async def noted(self, event: Noted, cause: Cause) -> None:
        await outside.serve(f"{OPTIONAL} audit of {cause.entity}", event.note, 0.01)


class IndexedBalances(shop.DrillBalances, name=shop.DrillBalances.table_name, indexes=["cents"]):
    pass


class WiderBalances(shop.DrillBalances, name=shop.DrillBalances.table_name, version=2):
    note: str = ""

    @on(Noted)
    def noted(self, event: Noted) -> None:
        self.note = event.note


class DrillNotes(Table):
    wallet: str = key()
    notes: int = 0

    @on(Noted)
    def noted(self, event: Noted) -> None:
        self.notes += 1


@step
async def drill_sweep(tick: datetime) -> None:
    await outside.serve(f"{OPTIONAL} sweeps", tick, 0.1)


@workflow
async def drill_sweeping(run: Run, tick: datetime) -> None:
    await drill_sweep(tick)


_LIMITED = Cron(f"@every {shop.TICK_S}s", overlap="allow", timeout_s=600).runs(shop.drill_stocktaking)
_SWEEPING = Cron("@every 1s").runs(drill_sweeping)

FIRST = Release()
EDITS = {
    "a sink gets a handler": Release(sink=MoreMails()),
    "a sink's class and method are renamed": Release(sink=RenamedMails()),
    "a sink and a table are added": Release(more=(DrillAudit(), DrillNotes)),
    "a table gets an index": Release(table=IndexedBalances),
    "a table gets a version": Release(table=WiderBalances),
    "a schedule gets a time limit": Release(schedules={"stocktaking": _LIMITED}),
    "a schedule is added": Release(schedules=shop.SCHEDULES | {"sweeping": _SWEEPING}),
}
"""The rollback of each edit is the opposite edit: it removes the handler, the sink, the table or the schedule."""
CLASSES = [*shop.CLASSES, drill_sweeping.runs]
