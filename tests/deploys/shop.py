"""A small shop, and its customers. No call has an idempotency key, and none is retried."""

import asyncio
from contextlib import aclosing
from datetime import datetime, timedelta

import sqlalchemy as sa

from actorkit import (
    ActorSystem,
    Cron,
    Event,
    Limit,
    PersistentActor,
    Retry,
    Rule,
    Run,
    Schedule,
    ShardedActor,
    State,
    applies,
    command,
    field,
    published,
    query,
    step,
    workflow,
)
from actorkit.projection import AtLeastOnce, Cause, Table, key, on
from tests.deploys.outside import PACKERS, RATE, outside

GRACE_S = 3
"""All work ends well within this time, except for `drill_export`."""
ROUND_S = 0.5
CUSTOMERS = ["ann", "bob", "cyd"]
TICK_S = 2

LOADS = []
READINGS = []


def load(function):
    """Runs for each customer during the deploys. It takes a client, the customer and the `rounds`."""
    LOADS.append(function)
    return function


def reading(function):
    """Runs on a node after the deploys. It takes the system, its projections and its release, and returns an effect."""
    READINGS.append(function)
    return function


async def paced(rounds):
    for number in range(rounds):
        yield number
        await asyncio.sleep(ROUND_S)


# -------------------------------------------------------- entities, messages, transactions, a view, a table and a sink


class Booked(Event):
    cents: int
    note: str


class Noted(Event):
    note: str


class Funds(State):
    cents: int = 0

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += event.cents

    @applies(Noted)
    def noted(self, event: Noted) -> None: ...


class Wallet(PersistentActor[Funds, Booked | Noted], name="drill-wallet"):
    @command
    def book(self, cents: int, note: str) -> int:
        self.emit(Booked(cents, note))
        return self.state.cents

    @command
    def top_up(self, cents: int, note: str) -> int:
        self.emit(Noted(note), Booked(cents, note))
        self.send(self.get(Wallet, f"{self.entity_id}-points").book(1, note))
        self.remind(note, self.grant_bonus(note), after=timedelta(seconds=2))
        return self.state.cents

    @command
    def grant_bonus(self, note: str) -> None:
        self.send(self.get(Wallet, f"{self.entity_id}-bonus").book(1, note))

    @published
    def balance(self) -> int:
        return self.state.cents


class DrillBalances(Table):
    wallet: str = key()
    cents: int = 0

    @on(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += event.cents


class DrillMails(AtLeastOnce, name="drillmails", everything=True):
    @on(Booked)
    async def booked(self, event: Booked, cause: Cause) -> None:
        await outside.serve(f"mail to {cause.entity}", event.note, 0.3)


@load
async def top_ups(client, customer, rounds):
    async for number in paced(rounds):
        outside.record(f"balance of {customer}", await client.get(Wallet, customer).top_up(10, f"top-up {number}"))
    for wallet in (customer, f"{customer}-points", f"{customer}-bonus"):
        await outside.arrival(f"mail to {wallet}", f"top-up {rounds - 1}")


@load
async def transfers(client, customer, rounds):
    giver = client.get(Wallet, f"{customer}-giver")
    taker = client.get(Wallet, f"{customer}-taker")
    async for number in paced(rounds):
        balances = await client.atomically(giver.book(-5, f"gift {number}"), taker.book(5, f"gift {number}"))
        outside.record(f"gifts of {customer}", tuple(balances))


@reading
async def view(system, projections, release):
    balances = system.view(Wallet.balance)
    await balances.caught_up(deadline_s=60)
    return tuple(sorted(balances.items()))


@reading
async def table(system, projections, release):
    await projections.caught_up(release.table, deadline_s=60)
    async with projections.engine.connect() as db:
        rows = await db.execute(sa.select(*projections.table(release.table).c["wallet", "cents"]))
        return tuple(sorted(map(tuple, rows)))


# ------------------------------------------------------------------------------- stored sharded actors with reminders


class Items(State):
    numbers: list[int] = field(default_factory=list)


class Cart(ShardedActor[Items], name="drill-cart"):
    @command
    async def add(self, number: int) -> None:
        await outside.serve(f"stock for {self.entity_id}", number, 0.1)
        self.state.numbers.append(number)
        self.remind(f"nudge {number}", self.nudge(number), after=timedelta(seconds=1))
        await self.save()

    @command
    async def nudge(self, number: int) -> None:
        await outside.serve(f"nudge to {self.entity_id}", number, 0.2)

    @query
    def numbers(self) -> list[int]:
        return self.state.numbers


@load
async def carts(client, customer, rounds):
    cart = client.get(Cart, customer)
    async for number in paced(rounds):
        await cart.add(number)
    await outside.arrival(f"nudge to {customer}", rounds - 1)
    outside.record(f"cart of {customer}", tuple(await cart.numbers()))


# ----------------------------------------------------------------------------------------------------------- followers


class Ticks(State):
    passed: int = 0


class Countdown(ShardedActor[Ticks], name="drill-countdown"):
    """Nobody calls it, so only its follower can start it after a move."""

    def started(self) -> None:
        self.timers.every("tick", ROUND_S / 5, self.tick)

    def tick(self) -> None:
        self.state.passed += 1
        self.watch.publish(self.state.passed)

    @query
    def watch(self) -> int:
        return self.state.passed


@load
async def followers(client, customer, rounds):
    seen = 0
    async with asyncio.timeout(10 * rounds), aclosing(client.get(Countdown, customer).watch.follow()) as updates:
        async for update in updates:
            if update.is_first:
                assert update.value >= seen, "a move has lost a change that a follower had seen"
            else:
                assert update.value == seen + 1, "a follower has missed a value, or has got one twice"
            seen = update.value
            if seen >= 5 * rounds:
                outside.record(f"countdown of {customer}", "ended")
                return


# ------------------------------------------------------------------------------------------------ workflows and limits

texts = Limit("drill-texts", total=Rule(per_second=RATE))
packers = Limit("drill-packers", total=Rule(at_once=PACKERS))


@step
async def drill_charge(order: str) -> None:
    await outside.serve(order, "charge", 0.8)


@step(attempts=2, retry=Retry(first_s=1))
async def drill_print_label(order: str) -> None:
    """Needs both of its attempts."""
    is_first = "jam" not in outside.effects[order]
    if is_first:
        await outside.serve(order, "jam", 0.2)
        raise OSError("The printer is jammed.")
    await outside.serve(order, "label", 0.2)


@step
async def drill_pack(order: str) -> None:
    with outside.packer():
        await outside.serve(order, "pack", 0.4)


@step
async def drill_text(subject: str) -> None:
    outside.texts_s.append(outside.now_s())
    await outside.serve(subject, "text", 0.1)


@workflow
async def drill_order(run: Run, seconds: int) -> None:
    await drill_charge(run.id)
    await run.get(Wallet, run.id).book(1, "paid")
    await asyncio.sleep(seconds)
    await asyncio.gather(drill_print_label(run.id), drill_charge(f"postage of {run.id}"))
    async with packers(run):
        await drill_pack(run.id)


@workflow
async def drill_offer(run: Run) -> None:
    async with texts(run):
        await drill_text(run.id)


@load
async def orders(client, customer, rounds):
    runs = []
    async for number in paced(rounds):
        if number % 2:
            runs.append(client.get(drill_order, f"order {number} of {customer}"))
            # A run that sleeps for 7 s is passivated.
            await runs[-1].start(number % 8)
    for run in runs:
        await run.result()


@load
async def offers(client, customer, rounds):
    """Together the customers ask for more than the rate."""
    runs = []
    async for number in paced(rounds):
        runs.append(client.get(drill_offer, f"offer {number} to {customer}"))
        await runs[-1].start()
    for run in runs:
        await run.result()


# ------------------------------------------------------------------------------------------------- jobs and a schedule


@step(attempts=1)
async def drill_invoice(name: str) -> None:
    await outside.serve(name, "invoice", 1)


@step(attempts=1)
async def drill_export() -> None:
    """Outlasts the grace period, so deploys may repeat it. It has no effect, and must not fail."""
    await asyncio.sleep(3 * GRACE_S)


@load
async def jobs(client, customer, rounds):
    started = []
    async for number in paced(rounds):
        name = f"job {number} of {customer}"
        started.append(client.get(drill_invoice, name))
        await started[-1].start(name)
    for job in started:
        await job.result()


@load
async def exports(client, customer, rounds):
    """These make a move take its whole grace period, which hides the races of a quick one."""
    names = [f"export {number} of {customer}" for number in range(4)]
    for name in names:
        await client.get(drill_export, name).start()
    for name in names:
        await client.get(drill_export, name).result()


@step
async def drill_count_stock(tick: datetime) -> None:
    outside.first_tick = outside.first_tick or tick
    await outside.serve(f"tick {(tick - outside.first_tick).total_seconds():g}", "count", 0.5)


@workflow
async def drill_stocktaking(run: Run, tick: datetime) -> None:
    await drill_count_stock(tick)


# ------------------------------------------------------------------------------------------------------ a cluster task


async def finish(work):
    task = asyncio.create_task(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await task
        raise


async def send_and_acknowledge(customer, number):
    await outside.serve(f"parcel for {customer}", number, 0.15)
    outside.queue.popleft()


async def drill_forward(system: ActorSystem, fence: int) -> None:
    while True:
        if outside.queue:
            await finish(send_and_acknowledge(*outside.queue[0]))
        else:
            await asyncio.sleep(0.1)


@load
async def parcels(client, customer, rounds):
    async for number in paced(rounds):
        outside.queue.append((customer, number))
    await outside.arrival(f"parcel for {customer}", rounds - 1)


SCHEDULES = {"stocktaking": Cron(f"@every {TICK_S}s", overlap="allow").runs(drill_stocktaking)}
CLASSES = [
    Wallet,
    Cart,
    Countdown,
    Schedule,
    *(each.runs for each in (drill_order, drill_offer, drill_stocktaking, drill_invoice.job, drill_export.job)),
]
TASKS = [drill_forward]
