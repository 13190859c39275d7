"""The application whose journal 0.1.0 wrote, and the calls that must give the same answers in every later release.

``python app.py FILE`` prints the answers as JSON. On a new file it first fills the journal.
"""

from __future__ import annotations

import asyncio
import enum
import json
import sys
import time
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import msgspec

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Rejected,
    State,
    applies,
    command,
    field,
    logs,
    published,
    query,
)

WRITTEN_US = 1_790_000_000_000_000


class FrozenClock:
    """Keeps the stored idempotency keys from expiring."""

    def wall_us(self):
        return WRITTEN_US

    def lease_s(self):
        return time.monotonic()


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


class Item(msgspec.Struct, frozen=True):
    label: str
    size: Size
    price: Decimal
    serial: UUID
    made: datetime
    tags: dict[str, list[int]]


ITEM = Item("Zoë 東京 \x00", Size.LARGE, Decimal("1.10"), UUID(int=5), datetime(2026, 1, 31, 8, tzinfo=UTC), {"é": [7]})


class Stocked(Event):
    item: Item
    note: str = ""


class Sold(Event, name="sold", version=2):
    units: int


class Shelf(State):
    items: list[Item] = field(default_factory=list[Item])
    sold: int = 0

    @applies(Stocked)
    def stocked(self, event: Stocked) -> None:
        self.items.append(event.item)

    @applies(Sold)
    def was_sold(self, event: Sold) -> None:
        self.sold += event.units


class SoldOut(Rejected, code="sold-out"):
    pass


class CornerShop(PersistentActor[Shelf, Stocked | Sold]):
    @command
    def stock(self, item: Item, *, note: str = "") -> tuple[str, Item]:
        self.emit(Stocked(item, note))
        return self.context.new_id(), item

    @command
    def sell(self, units: int, times: int = 1) -> int:
        if not self.state.items:
            raise SoldOut("nothing left: ü", wanted=units, since=ITEM.made, day=date(2026, 1, 1), bins=[1, {"a": b"b"}])
        for _ in range(times):
            self.emit(Sold(units))
        return self.state.sold

    @command
    def dust(self) -> None:
        pass

    @query
    def contents(self) -> tuple[list[Item], int]:
        return self.state.items, self.state.sold

    @published
    def total(self) -> int:
        return self.state.sold


async def outcome(call):
    try:
        return repr(await call)
    except Rejected as rejection:
        details = rejection.details if isinstance(rejection, SoldOut) else None
        return repr((type(rejection).__name__, details and (str(rejection), rejection.args, dict(details))))


async def main(file, is_new):
    async with ActorSystem(f"sqlite:///{file}", entities=[CornerShop], shards=4, clock=FrozenClock()) as system:
        shop, busy = system.get(CornerShop, "Zoë/東京"), system.get(CornerShop, "busy")
        if is_new:
            await busy.stock(ITEM)
            for _ in range(12):  # a snapshot, and events after it
                await busy.sell(1, 100)
        answers = {
            "rejection": await outcome(shop.sell.options(idempotency_key="too early")(2)),
            "record": await outcome(shop.stock.options(idempotency_key="clé")(ITEM, note="first")),
            "number": await outcome(shop.sell.options(idempotency_key="sale")(3)),
            "default given": await outcome(shop.sell.options(idempotency_key="sale")(units=3, times=1)),
            "other arguments": await outcome(shop.sell.options(idempotency_key="sale")(3, 2)),
            "no event": await outcome(shop.dust.options(idempotency_key="dust")()),
            "other command": await outcome(shop.dust.options(idempotency_key="sale")()),
            "state": repr(await shop.contents()),
            "long state": repr(await busy.contents()),
            "past": repr((await system.state_at(CornerShop, "busy", version=1100)).state),
        }
        view = system.view(CornerShop.total)
        while len(view.items()) < 2 or view.items()["Zoë/東京"].value != 3:
            await asyncio.sleep(0.01)
        answers["view"] = repr(sorted((id, entry.value, entry.version) for id, entry in view.items().items()))
    print(json.dumps(answers, indent=1))


if __name__ == "__main__":
    logs.configure(level="WARNING")
    asyncio.run(main(sys.argv[1], is_new=not Path(sys.argv[1]).exists()))
