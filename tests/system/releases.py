"""The parts of the shop that change. `deployment` loads this file once for each release, with `RELEASE` set.

Release 2 adds a step to `buy` and to `shop_repair`, and a column to `Balances`. Release 3 drops the workflow `flyer`.
Only release 2 runs `charge` on the pool. Each release edits a handler of `Picks` and `Points`, and keeps their version.
Each also edits an `@applies` method of `ShopScale`, and the handlers of its three tables.
"""

import asyncio
from datetime import timedelta
from typing import Any

from actorkit import (
    Deleted,
    PersistentActor,
    Rejected,
    Run,
    Sealed,
    State,
    applies,
    command,
    field,
    inject,
    query,
    step,
    step_key,
    workflow,
)
from actorkit.projection import Table, child_key, key, on
from tests.system.application import (
    BOOKING,
    ENGRAVING,
    KEEP_H,
    PAYOUT,
    REPAIR,
    RETURNS_H,
    SCALE_KEEP_H,
    SPONSOR,
    AddWork,
    Approval,
    Deposited,
    Picked,
    Registered,
    Shopper,
    Weighed,
    Withdrawn,
    counter,
    daily_summary,
    dispatch,
    inspect_goods,
    order_spare,
    print_out,
    refund,
    services,
    shop_booking,
    shop_engrave,
    shop_payout,
    thank,
    workshop,
    write_bill,
)

RELEASE: int = globals().get("RELEASE", 1)


@step(on=workshop if RELEASE == 2 else None)
async def charge(order: str, outside: Any = inject(services)) -> None:
    outside.act(f"charge {order}", step_key())


@workflow(version=min(RELEASE, 2), keep=timedelta(hours=KEEP_H["buy"]))
async def buy(run: Run, shopper: str, address: Sealed[str] | None) -> str:
    buyer, sponsor = run.get(Shopper, shopper), run.get(Shopper, SPONSOR)
    async with counter(run):
        await run.do(charge(run.id), undo=refund(run.id))
        await run.do(
            run.atomically(buyer.deposit(3, f"discount {run.id}"), sponsor.deposit(-3, f"sponsors {run.id}")),
            undo=run.atomically(buyer.deposit(-3, f"no discount {run.id}"), sponsor.deposit(3, f"back {run.id}")),
        )
        run.publish("charged")
        if not (await run.wait(Approval)).granted:
            raise Rejected("The order was declined.")
        is_readable = await inspect_goods(run.id)
        await run.atomically(buyer.account(), sponsor.account())
        if not is_readable:
            raise ValueError("The inspection report is garbled.")  # holds the run until it is rewound
    has_address = await run.get(dispatch, run.id)(address)
    await buyer.deposit(1, f"cashback {run.id}")
    if run.version >= 2:
        await thank(run.id)
    run.publish("shipped")
    await asyncio.sleep(RETURNS_H * 3600)
    return "delivered" if has_address else "collected"


@workflow(version=min(RELEASE, 2), keep=timedelta(hours=KEEP_H[REPAIR]))
async def shop_repair(run: Run) -> int:
    price, cents = 0, None
    while cents != 0:
        async with run.receive(AddWork) as request:
            if (cents := request.value.cents) < 0:
                raise Rejected("A price cannot be negative.")
            request.reply(price := price + cents)
    run.set_attributes(price=price, draft=None)
    await write_bill(run.id)
    await order_spare(run.id)
    await run.get(dispatch, run.id)(None)
    if run.version >= 2:
        await thank(run.id)
    return price


WORKFLOWS = {
    "buy": buy,
    REPAIR: shop_repair,
    BOOKING: shop_booking,
    PAYOUT: shop_payout,
    "dispatch": dispatch,
    "daily_summary": daily_summary,
    ENGRAVING: shop_engrave.job,
}

if RELEASE < 3:

    @workflow(keep=timedelta(hours=KEEP_H["flyer"]))
    async def flyer(run: Run, shopper: str) -> None:
        await print_out(run.id)
        if shopper:
            await run.get(Shopper, shopper).deposit(2, f"voucher {run.id}")

    WORKFLOWS["flyer"] = flyer


class Weights(State):
    grams: int = 0
    fees: int = 0
    last_two: list[int] = field(default_factory=list)

    @applies(Weighed)
    def weighed(self, event: Weighed) -> None:
        self.grams += event.grams
        self.fees += RELEASE * event.grams
        self.last_two = [*self.last_two[-1:], event.grams]


class ShopScale(PersistentActor[Weights, Weighed], keep=timedelta(hours=SCALE_KEEP_H)):
    @command
    def weigh(self, grams: int) -> int:
        self.emit(Weighed(grams))
        return self.state.grams

    @command
    def clear(self) -> None:
        self.delete()

    @query
    def totals(self) -> tuple[int, int]:
        return self.state.grams, self.state.fees


class Loads(Table, entity=ShopScale):
    scale: str = key()
    grams: int = 0
    fees: int = 0
    release: int = 0

    @on(Weights)
    def changed(self, state: Weights) -> None:
        self.grams = state.grams
        self.fees = state.fees
        self.release = RELEASE


class LastLoads(Table, name="last_loads", entity=ShopScale):
    """A row for each weight among the last two."""

    scale: str = key()
    grams: int = child_key()
    release: int = 0

    @on(Weights, each=lambda state: set(state.last_two), child=lambda grams: grams, replace=True)
    def changed(self, state: Weights, grams: int) -> None:
        self.release = RELEASE


class Weighings(Table, entity=ShopScale):
    """Needs the events that `keep` removes."""

    scale: str = key()
    grams: int = 0
    release: int = 0

    @on(Weighed)
    def weighed(self, event: Weighed) -> None:
        self.grams += event.grams
        self.release = RELEASE


class Balances(Table, version=min(RELEASE, 2)):
    shopper: str = key()
    cents: int = 0
    address: Sealed[str] | None = None
    if RELEASE >= 2:
        deposits: int = 0

    @on(Deposited)
    def deposited(self, event: Deposited) -> None:
        self.cents += event.cents
        if RELEASE >= 2:
            self.deposits += 1

    @on(Withdrawn)
    def withdrawn(self, event: Withdrawn) -> None:
        self.cents -= event.cents

    @on(Registered)
    def registered(self, event: Registered) -> None:
        self.address = event.address


class Deposits(Table, version=min(RELEASE, 2)):
    """A row for each note, with the number of withdrawals since its first deposit."""

    shopper: str = key()
    note: str = child_key()
    cents: int = 0
    withdrawals: int = 0

    @on(Deposited, child=lambda event: event.note)
    def deposited(self, event: Deposited) -> None:
        self.cents += event.cents

    @on(Withdrawn, all_children=True)
    def withdrawn(self, event: Withdrawn) -> None:
        self.withdrawals += 1


class Points(Table):
    shopper: str = key()
    points: int = 0

    @on(Deposited)
    def deposited(self, event: Deposited) -> None:
        self.points += RELEASE * event.cents


class Picks(Table):
    """Keeps the rows of deleted baskets, whose events retention removes."""

    basket: str = key()
    picks: int = 0
    release: int = 0

    @on(Picked)
    def picked(self, event: Picked) -> None:
        self.picks += 1
        self.release = RELEASE

    @on(Deleted)
    def deleted(self, event: Deleted) -> None: ...
