"""What customers and operators do. Each operation acts on the deployment and on the model, and compares the replies."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from itertools import count, cycle
from typing import Any

import httpx
import pytest
import sqlalchemy as sa

import actorkit
from actorkit import Rejected, Reply, Schedule, Transaction, atomically
from actorkit._base.ids import shard_of
from actorkit.errors import ConfigurationError, DeclarationError, JournalError, OutcomeUnknown, Unavailable
from actorkit.http import Allow, Api, ApiSettings
from actorkit.journal.archive import archive_journal
from actorkit.projection import Projections
from actorkit.sharded.stored_state import StoredState
from tests.http.servers import client_of, next_page, stream, with_aiohttp
from tests.projection.kit import projectors_of
from tests.support.tuning import tuned
from tests.support.waiting import until
from tests.system import application as app
from tests.system import checks
from tests.system.crashes import crash_tasks
from tests.system.databases import Database, Partitioned, Sqlite, cli
from tests.system.deployment import POLL_S, SHARDS, Deployment
from tests.system.machine import PATIENCE_S, Operation, Step, agree, operation, perform
from tests.system.model import ARCHIVE_AFTER_H, SCHEDULE, STEPS, Model, Payment, Question, Run

SHOPPERS = ["ann", "bob", "cyd"]
CARDS = ["card-1", "card-2"]
KIOSKS = ["kiosk-1", "kiosk-2", "kiosk-3"]
LOCKERS = ["locker-1", "locker-2", "locker-3"]
ORDERS = ["order-1", "order-2", "order-3", "order-4"]
OPEN = "permit", "approval", "held", "child", "timer"
FLYERS = ["flyer-1", "flyer-2"]
REPAIRS = ["repair-1", "repair-2", "repair-3", "repair-4", "repair-5"]
GIFTS = ["gift-1", "gift-2", "gift-3"]
PAYOUTS = ["payout-1", "payout-2", "payout-3"]
TROUBLES = ["", "collect declines", "collect fails", "notify declines", "notify fails"]
TARIFFS = [10, 20, 30]


def orders_at(*stages: str) -> Callable[[Model], list[str]]:
    return lambda model: [run.id for run in model.runs("buy", *stages)]


def unused(workflow: str, ids: list[str]) -> Callable[[Model], list[str]]:
    """The ids that have no run, or whose run was removed by retention or lost by a restore."""
    return lambda model: [id for id in ids if f"{workflow}/{id}" not in model.journal.runs]


def is_askable(model: Model, repair: str) -> bool:
    """A new repair must not meet the child of a removed one."""
    return f"{app.REPAIR}/{repair}" in model.journal.runs or f"dispatch/{repair}" not in model.journal.runs


def steerable(condition: Callable[[Run], object]) -> Callable[[Model], list[str]]:
    """The ids of the orders and repairs that meet the condition."""
    return lambda model: [run.id for run in model.runs("buy") + model.runs(app.REPAIR) if condition(run)]


def workflow_of(id: str) -> str:
    return "buy" if id in ORDERS else app.REPAIR


async def is_accepted(call: Awaitable[object]) -> bool:
    try:
        await call
    except Rejected:
        return False
    return True


# Customers


@operation(shopper=SHOPPERS, cents=[10, 300], weight=2)
async def deposit(model: Model, real: Deployment, shopper: str, cents: int) -> None:
    model.last_keyed = shopper, cents, model.request, model.now_h
    await retry_deposit.function(model, real)


@operation(when=lambda model: model.may_retry_deposit())
async def retry_deposit(model: Model, real: Deployment) -> None:
    assert model.last_keyed is not None
    shopper, cents, key, _ = model.last_keyed
    reply = await real.node.shopper(shopper).deposit.options(idempotency_key=key)(cents, key)
    assert reply == model.deposit(shopper, cents, key)


@operation(when=lambda model: model.may_retry_deposit())
async def deposit_often(model: Model, real: Deployment) -> None:
    """Enough keys for an entity to load its key filter, which overflows the third time. Then every key is repeated."""
    assert model.last_keyed is not None
    shopper = model.last_keyed[0]
    keys = [f"{model.request}-{number}" for number in range(10)] * 2
    calls = (real.node.shopper(shopper).deposit.options(idempotency_key=key)(1, key) for key in keys)
    replies = [outcome.reply async for outcome in actorkit.call_many(calls)]
    assert replies == [model.deposit(shopper, 1, key) for key in keys]
    await retry_deposit.function(model, real)


@operation()
async def rush(model: Model, real: Deployment) -> None:
    """The first wave of deposits makes a node busy, so that it handles the second one in stages."""
    node = real.node
    for wave, shoppers in enumerate([SHOPPERS + SHOPPERS[:1] * 16, SHOPPERS + SHOPPERS[:1]]):
        notes = {f"{model.request}-{wave}-{number}": shopper for number, shopper in enumerate(shoppers)}
        replies = await asyncio.gather(*(node.shopper(shopper).deposit(1, note) for note, shopper in notes.items()))
        assert replies == [model.deposit(shopper, 1, note) for note, shopper in notes.items()]


@operation(payer=SHOPPERS, payee=SHOPPERS)
async def read_own_writes(model: Model, real: Deployment, payer: str, payee: str) -> None:
    """Every node shows a command and a transaction at once, without the patience of an ``eventually``."""
    with actorkit.writes(real.token) as written:
        await deposit.function(model, real, payer, 10)
        payment = Payment(payer, payee, 1, "", f"{model.request}-payment", None)
        assert await _paid(real, payment) == model.pay(payment)
    real.token = written.token
    expected = {id: model.living()[id].cents for id in (payer, payee)}
    for node in real.nodes:
        view = node.system.view(app.Shopper.balance)
        await view.caught_up(real.token, deadline_s=PATIENCE_S)
        assert {id: view.items()[id].value for id in expected} == expected
    if (projections := real.nodes[-1].projections) is not None:
        balances = real.nodes[-1].release.Balances
        await projections.caught_up(balances, real.token, deadline_s=PATIENCE_S)
        async with projections.engine.connect() as db:
            rows = await db.execute(sa.select(projections.table(balances)))
        assert {row.shopper: row.cents for row in rows if row.shopper in expected} == expected


@operation(shopper=SHOPPERS)
async def deposit_over_http(model: Model, real: Deployment, shopper: str) -> None:
    """The request is repeated on every node, and the next node's view shows it."""
    headers = {"Idempotency-Key": model.request}
    body = {"cents": 10, "note": model.request}
    cents = model.deposit(shopper, 10, model.request)
    for number, node in enumerate(real.nodes):
        await until(lambda node=node: not node.system.read_model.not_ready)
        listed = {app.Shopper: [app.Shopper.deposit, app.Shopper.balance]}
        settings = tuned(ApiSettings, catch_up_s=PATIENCE_S)
        api = Api(node.system, entities=listed, authorize=lambda call: Allow(shopper), settings=settings)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop") as http:
            if number:
                page = (await http.get("/shopper/balance", headers=headers)).json()
                assert {entry["id"]: entry["value"] for entry in page["entries"]}[shopper] == cents
            response = await http.post(f"/shopper/{shopper}/deposit", json=body, headers=headers)
        assert response.json() == cents
        headers["X-Consistency-Token"] = response.headers["X-Consistency-Token"]


@operation(shopper=SHOPPERS)
async def follow_over_http(model: Model, real: Deployment, shopper: str) -> None:
    """A client reconnects to the next node after each stored deposit, and then sees a new one arrive."""
    model.deposit(shopper, 10, model.request)
    known = model.journal.shoppers[shopper]
    life = list(enumerate(known.events, 1))[-len(known.life) :]
    expected = [(version, event.note) for version, event in life if event.name == "Deposited"]
    headers: dict[str, str] = {}
    for node, (version, note) in zip(cycle(real.nodes), expected):
        api = Api(node.system, events={app.Shopper: [app.Deposited]}, authorize=lambda call: Allow(shopper))
        async with (
            with_aiohttp(api) as base,
            client_of(base) as http,
            stream(http, f"/shopper/{shopper}/events?cursor=0", **headers) as (_, lines),
        ):
            if version == len(known.events):
                await real.node.shopper(shopper).deposit(10, note)
            id_line = await anext(line async for line in lines if line.startswith("id: "))
            message = await next_page(lines)
        assert message["version"] == version
        assert message["event"]["note"] == note
        headers["Last-Event-ID"] = id_line.removeprefix("id: ")


@operation(shopper=SHOPPERS, to=SHOPPERS, cents=[1, 50])
async def transfer(model: Model, real: Deployment, shopper: str, to: str, cents: int) -> None:
    call = real.node.shopper(shopper).transfer(to, cents, model.request)
    assert await is_accepted(call) == model.transfer(shopper, to, cents, model.request)


@operation(
    payer=SHOPPERS,
    payee=SHOPPERS,
    cents=[0, 1, 50],
    extra=["", "message", "reminder", "deletion"],
    how=["keyed", "unkeyed"],
    weight=4,
)
async def pay(model: Model, real: Deployment, payer: str, payee: str, cents: int, extra: str, how: str) -> None:
    payment = Payment(payer, payee, cents, extra, model.request, model.request if how == "keyed" else None)
    if payment.key is not None:
        model.last_payment = payment, model.now_h
    assert await _paid(real, payment) == model.pay(payment)


@operation(when=lambda model: model.last_payment and model.now_h < model.last_payment[1] + 24)
async def retry_payment(model: Model, real: Deployment) -> None:
    assert model.last_payment is not None
    assert await _paid(real, model.last_payment[0]) == model.pay(model.last_payment[0])


@operation(payer=SHOPPERS, card=CARDS, weight=2)
async def pay_in_a_crowd(model: Model, real: Deployment, payer: str, card: str) -> None:
    """Purchases at one node form a convoy. Some are rejected at once, and the shopper cannot pay for all the others."""
    await deposit.function(model, real, payer, 10)
    node = real.node
    before = node.system.counters.convoy_members
    cents = model.shopper(payer).cents // 6 + 1
    prices = [cents, cents, cents, cents, 1_000_000, cents, cents, cents]

    async def purchase(number: int) -> tuple[int, int] | None:
        calls = node.card(card).stamp(1), node.shopper(payer).withdraw(prices[number])
        with suppress(Rejected):
            return await atomically(*calls, idempotency_key=f"{model.request}-{number}")
        return None

    replies = await asyncio.gather(*map(purchase, range(len(prices))))
    model.used_cards.add(card)
    for number, reply in enumerate(sorted(filter(None, replies))):
        model.withdraw(payer, cents)
        assert reply == (model.stamp(card, 1, f"{model.request}-{number}"), model.shopper(payer).cents)
    assert model.shopper(payer).cents < cents
    assert await asyncio.gather(*map(purchase, range(len(prices)))) == replies
    if model.partitions == 1:
        assert node.system.counters.convoy_members > before


async def _paid(real: Deployment, payment: Payment) -> tuple[int, int] | int | None:
    payer, payee, note = real.node.shopper(payment.payer), real.node.shopper(payment.payee), payment.note
    calls = [payee.deposit(payment.cents, note), payer.withdraw(payment.cents)]
    if payment.extra == "message":
        calls.append(payer.transfer(app.SPONSOR, 1, f"fee of {note}"))
    elif payment.extra == "reminder":
        calls.append(payee.promise_bonus(5, f"bonus of {note}"))
    elif payment.extra == "deletion":
        calls.append(payer.close())
    try:
        received, left, *_ = await atomically(*calls, idempotency_key=payment.key)
    except Rejected as error:
        return error.call_index
    return received, left


async def _reward(tx: Transaction, card: str, shopper: str, note: str) -> Reply[int]:
    stamps = await tx.get(app.StampCard, card).stamps()
    cents, _ = await tx.get(app.Shopper, shopper).account()
    return tx.reply_of(tx.get(app.Shopper, shopper).deposit(stamps + cents % 2, note))


@operation(card=lambda model: list(model.journal.cards), shopper=SHOPPERS, weight=2)
async def reward(model: Model, real: Deployment, card: str, shopper: str) -> None:
    """The deposit depends on two reads. The second request reads another balance, and gets the first reply."""
    cents = model.journal.cards[card] + model.shopper(shopper).cents % 2
    expected = model.deposit(shopper, cents, model.request)
    for _ in range(2):
        node = real.node
        arguments = card, shopper, model.request
        options = {"idempotency_key": model.request, "anchor": node.shopper(shopper)}
        assert await node.system.transact(_reward, *arguments, **options) == expected


@operation(when=lambda model: model.is_on_postgres and any(each.cents > 0 for each in model.living().values()))
async def post_fees(model: Model, real: Deployment) -> None:
    """One SQL transaction posts a command to the inbox for each shopper who can pay."""
    assert not isinstance(real.journal, Sqlite)
    shoppers = [id for id, shopper in model.living().items() if shopper.cents > 0]
    await real.journal.post([("Shopper", id, "withdraw", '{"cents": 1}') for id in shoppers])
    for id in shoppers:
        model.withdraw(id, 1)


@operation(shopper=SHOPPERS)
async def promise_bonus(model: Model, real: Deployment, shopper: str) -> None:
    await real.node.shopper(shopper).promise_bonus(5, model.request)
    model.promise_bonus(shopper, 5, model.request)


@operation(shopper=SHOPPERS)
async def register(model: Model, real: Deployment, shopper: str) -> None:
    subject = model.register(shopper)
    await real.node.shopper(shopper).register(await real.vault.seal(subject, model.address(subject)))


@operation(shopper=lambda model: list(model.living()))
async def close_account(model: Model, real: Deployment, shopper: str) -> None:
    await real.node.shopper(shopper).close()
    model.close(shopper)


@operation(basket=["basket-1", "basket-2"], shopper=SHOPPERS)
async def check_out(model: Model, real: Deployment, basket: str, shopper: str) -> None:
    """Retention removes the basket's part of this transaction, and the shopper's part stays."""
    reference, deposit = real.node.system.get(app.ShopBasket, basket), real.node.shopper(shopper).deposit
    picked, cents, _ = await atomically(reference.pick(), deposit(1, model.request), reference.discard())
    assert (picked, cents) == (model.use_basket(basket), model.deposit(shopper, 1, model.request))


@operation(basket=["basket-1", "basket-2"])
async def use_basket(model: Model, real: Deployment, basket: str) -> None:
    reference = real.node.system.get(app.ShopBasket, basket)
    assert await reference.pick.options(idempotency_key=model.request)() == model.use_basket(basket)
    await reference.discard()


@operation(grams=[1, 20], weight=3)
async def weigh(model: Model, real: Deployment, grams: int) -> None:
    assert await checks.scale(real).weigh.options(idempotency_key=model.request)(grams) == model.weigh(grams)


@operation(when=lambda model: model.journal.weighings)
async def clear_scale(model: Model, real: Deployment) -> None:
    await checks.scale(real).clear()
    model.journal.weighings.clear()


@operation(when=lambda model: model.journal.weighings)
async def outlast_keep(model: Model, real: Deployment) -> None:
    """One sweep stores a state, the next may find it outdated by a release, and the third removes all events."""
    for _ in range(3):
        await perform(pass_time(28), model, real)
        await perform(retention(), model, real)
    assert len(await real.node.system.store.read_stream("ShopScale/scale", after=0, limit=9)) == 1


@operation(card=CARDS, stamps=[1, 3], weight=2)
async def stamp(model: Model, real: Deployment, card: str, stamps: int) -> None:
    """A rejection after a change and a call without a key follow, so the key's record is not the card's newest."""
    model.last_stamp = card, stamps, model.request, model.now_h
    await retry_stamp.function(model, real)
    assert not await is_accepted(real.node.card(card).stamp(-1_000_000))
    assert await real.node.card(card).stamp(1) == model.stamp(card, 1, f"{model.request}-unkeyed")


@operation(when=lambda model: model.last_stamp and model.now_h < model.last_stamp[3] + 24)
async def retry_stamp(model: Model, real: Deployment) -> None:
    assert model.last_stamp is not None
    card, stamps, key, _ = model.last_stamp
    assert await real.node.card(card).stamp.options(idempotency_key=key)(stamps) == model.stamp(card, stamps, key)


@operation(card=CARDS, shopper=SHOPPERS, cents=[0, 5, 1_000_000], weight=2)
async def buy_stamp(model: Model, real: Deployment, card: str, shopper: str, cents: int) -> None:
    """A transaction over both kinds of entity, which the shopper may abort after the card has changed."""
    transaction = atomically(real.node.card(card).stamp(1), real.node.shopper(shopper).withdraw(cents))
    can_pay = cents <= model.shopper(shopper).cents
    assert await is_accepted(transaction) == can_pay
    model.used_cards.add(card)
    if can_pay:
        model.stamp(card, 1, model.request)
        model.withdraw(shopper, cents)


@operation(card=lambda model: list(model.journal.cards), shopper=SHOPPERS)
async def redeem(model: Model, real: Deployment, card: str, shopper: str) -> None:
    await real.node.card(card).redeem(shopper, model.request)
    model.redeem(card, shopper)


@operation(kiosk=KIOSKS, card=CARDS, weight=3)
async def visit_kiosk(model: Model, real: Deployment, kiosk: str, card: str) -> None:
    """A visit runs at most once. Only a crash may fail it. The client then comes again, with the same key."""
    known = {each.fence: list(each.visits) for each in app.OPEN_KIOSKS if each.entity_id == kiosk}
    in_doubt: list[str] = []
    for attempt in count():
        visit = f"{model.request}-{attempt}"
        try:
            fence, visits, stamps = await real.node.system.get(app.Kiosk, kiosk).visit(visit, card, model.request)
            break
        except (OutcomeUnknown, Unavailable) as error:
            if not real.is_crashing or attempt > 10:
                raise
            if isinstance(error, OutcomeUnknown):
                in_doubt.append(visit)
    assert stamps == model.stamp(card, 1, model.request)
    assert [each for each in visits if each not in in_doubt] == [*known.get(fence, []), visit]
    assert len(visits) == len(set(visits))
    if fence not in known:
        assert real.is_crashing or not known, "The kiosk has lost its memory without a cause."
        assert fence > real.kiosk_fences.get(kiosk, 0)
    real.kiosk_fences[kiosk] = fence


async def _until_answered(real: Deployment, call: Callable[[], Awaitable[Any]]) -> Any:
    """Repeats a call to a sharded actor. Only a crash may fail it."""
    for _ in range(10 * real.is_crashing):
        with suppress(OutcomeUnknown, Unavailable):
            return await call()
    return await call()


@operation(locker=LOCKERS, weight=3)
async def put_parcel(model: Model, real: Deployment, locker: str) -> None:
    parcels = await _until_answered(real, lambda: real.node.locker(locker).put(model.request))
    assert parcels == model.put_parcel(locker, model.request)


@operation(locker=lambda model: list(model.journal.lockers))
async def empty_locker(model: Model, real: Deployment, locker: str) -> None:
    await _until_answered(real, real.node.locker(locker).empty)
    del model.journal.lockers[locker]
    model.journal.arrivals.pop(locker, None)


@operation(locker=LOCKERS, hours=[5, 30, 60, 0], weight=4)
async def expect_parcel(model: Model, real: Deployment, locker: str, hours: int) -> None:
    """Sets or replaces the locker's reminder. 0 hours cancels it."""
    await _until_answered(real, lambda: real.node.locker(locker).expect(model.request, hours))
    model.expect_parcel(locker, hours)


@operation(locker=LOCKERS, event=["move", "outage"], weight=2)
async def leave_parcel_unsaved(model: Model, real: Deployment, locker: str, event: str) -> None:
    """A change that is only in memory outlasts both events."""
    parcel = f"{model.request}-unsaved"
    assert await real.node.locker(locker).put(parcel, saves=False) == model.put_parcel(locker, parcel)
    if event == "move":
        await toggle_second_node.function(model, real)
    else:
        async with real.without_leases():
            with pytest.raises((Unavailable, OutcomeUnknown)):
                await real.node.locker(locker).parcels.options(deadline_s=0.3)()
    await put_parcel.function(model, real, locker)


@operation(locker=LOCKERS, successor=["reads", "saves"], hours=[None, 5, 0], weight=2)
async def freeze_amid_save(
    model: Model, real: Deployment, locker: str, successor: str, hours: int | None = None
) -> None:
    """A node freezes as it sends a save, which arrives after a successor has started. One process cannot freeze a node.

    So the save is held back, the node is replaced, and another node delivers the save. With `hours`, the save
    changes the reminder.
    """
    frozen: asyncio.Future[tuple[Any, str, tuple[Any, ...]]] = asyncio.get_running_loop().create_future()

    def hold_back(stored: Any, command: str, *args: Any) -> Awaitable[Any]:
        assert command.startswith("save")
        frozen.set_result((stored._instance.actor.system, command, args))
        return asyncio.Event().wait()

    await put_parcel.function(model, real, locker)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StoredState, "_call", hold_back)
        if hours is None:
            late = real.node.locker(locker).put.begin(f"{model.request}-late")
        else:
            late = real.node.locker(locker).expect.begin(f"{model.request}-late", hours)
        system, command, args = await frozen
    await real.replace(system)
    with pytest.raises(OutcomeUnknown):
        await late
    if successor == "saves":
        model.requests += 1
        await put_parcel.function(model, real, locker)
    await checks.lockers_have_every_saved_parcel(model, real)
    assert await getattr(real.node.system.get(app.Locker.__state_actor__, locker), command)(*args) is None


@operation(order=unused("buy", ORDERS), shopper=SHOPPERS, weight=3)
async def buy(model: Model, real: Deployment, order: str, shopper: str) -> None:
    _, address = await real.node.shopper(shopper).account()
    await real.node.run("buy", order).start(shopper, address)
    await real.start_workers()
    model.buy(order, shopper)


@operation(order=orders_at("permit", "approval"), verdict=["yes", "yes", "garbled", "no"], weight=8)
async def approve(model: Model, real: Deployment, order: str, verdict: str) -> None:
    for garbled in (model.garbled, real.outside.garbled):
        (garbled.add if verdict == "garbled" else garbled.discard)(order)
    signal = real.node.run("buy", order).signal.options(idempotency_key=model.request)
    accepted = await is_accepted(signal(app.Approval(verdict != "no")))
    assert accepted == model.approve(order, granted=verdict != "no")


@operation(order=lambda model: unused("buy", ORDERS)(model) + orders_at("done", "refused", "stuck")(model))
async def approve_too_late(model: Model, real: Deployment, order: str) -> None:
    await approve.function(model, real, order, "yes")


@operation(order=steerable(lambda run: run.workflow == "buy" and run.phase == "waiting"))
async def cancel(model: Model, real: Deployment, order: str) -> None:
    await real.node.run("buy", order).cancel()
    model.cancel(order)


@operation(when=lambda model: model.release < 3, flyer=unused("flyer", FLYERS), shopper=["", *SHOPPERS], weight=2)
async def print_flyer(model: Model, real: Deployment, flyer: str, shopper: str) -> None:
    await real.node.run("flyer", flyer)(shopper)
    model.print_flyer(flyer, shopper)


@operation(gift=GIFTS, weight=3)
async def engrave(model: Model, real: Deployment, gift: str) -> None:
    """All these jobs have one key. So one runs and the others queue, while the steps of orders pass them."""
    await real.node.system.get(app.shop_engrave.options(key="engraver"), gift).start(gift)
    await real.start_workers()
    model.engrave(gift)


@operation(gift=lambda model: [job.id for job in model.runs(app.ENGRAVING, "engraver")], how=["cancel", "terminate"])
async def stop_engraving(model: Model, real: Deployment, gift: str, how: str) -> None:
    await getattr(real.node.run(app.ENGRAVING, gift), how)()
    model.stop_engraving(gift)


@operation(when=lambda model: model.runs(app.ENGRAVING))
async def toggle_engraver(model: Model, real: Deployment) -> None:
    model.engraver_is_on, switch = not model.engraver_is_on, real.outside.engraver_is_on
    (switch.set if model.engraver_is_on else switch.clear)()


@operation()
async def toggle_schedule(model: Model, real: Deployment) -> None:
    on = model.journal.next_tick_h is None
    await real.node.system.get(Schedule, SCHEDULE).set(app.DAILY if on else None)
    model.set_schedule(on=on)
    model.journal.summaries_hang = False


@operation(when=lambda model: not model.journal.summaries_hang)
async def schedule_hanging_runs(model: Model, real: Deployment) -> None:
    """Only the schedule's time limit ends these runs."""
    await real.node.system.get(Schedule, SCHEDULE).set(app.HANGING)
    model.set_schedule(on=True)
    model.journal.summaries_hang = True


@operation(
    repair=lambda model: [id for id in REPAIRS if is_askable(model, id)],
    shopper=SHOPPERS,
    cents=[0, 0, 5, -1],
    weight=7,
)
async def ask(model: Model, real: Deployment, repair: str, shopper: str, cents: int) -> None:
    model.last_question = Question(repair, shopper, cents, model.request, model.now_h)
    await real.start_workers()
    await ask_again.function(model, real)


@operation(
    when=lambda model: (
        (last := model.last_question) and model.now_h < last.at_h + 24 and is_askable(model, last.repair)
    ),
    weight=3,
)
async def ask_again(model: Model, real: Deployment) -> None:
    """The caller gives up on a request that stays open."""
    assert model.last_question is not None
    repair, shopper, cents, key, _ = model.last_question
    run = real.node.run(app.REPAIR, repair).with_attributes(shopper=shopper, draft="yes")
    asking = asyncio.ensure_future(run.ask(app.AddWork(cents), start=run.start(), idempotency_key=key))
    if (expected := model.ask(model.last_question)) is None:
        await checks.open_requests_are_stored(model, real)
        assert asking.cancel(), asking
        return
    try:
        answer = await asking
    except Rejected as rejection:
        answer = type(rejection).__name__
    assert answer == expected


@operation(weight=2)
async def toggle_supplier(model: Model, real: Deployment) -> None:
    model.supplier_is_down = real.outside.supplier_is_down = not model.supplier_is_down


# Operators


@operation(hours=[31, 7, 61, 2400], weight=5)
async def pass_time(model: Model, real: Deployment, hours: int) -> None:
    model.now_h = real.clock.skipped_h = model.now_h + hours


@operation(downtime_h=[0, 31])
async def restart(model: Model, real: Deployment, downtime_h: int) -> None:
    async with real.stopped():
        await pass_time.function(model, real, downtime_h)


@operation(when=lambda model: model.runs("buy", *OPEN))
async def restart_while_busy(model: Model, real: Deployment) -> None:
    """The nodes stop while they work on what has just become due."""
    await pass_time.function(model, real, 37)
    await asyncio.sleep(POLL_S)  # any point of the work is a right one to stop at
    await restart.function(model, real, 0)


@operation(shopper=SHOPPERS)
async def toggle_socket(model: Model, real: Deployment, shopper: str) -> None:
    node = real.node
    if shopper in node.sockets:
        await node.sockets.pop(shopper).__aexit__()
        del model.online[node.system, shopper]
    else:
        node.sockets[shopper] = await app.whereabouts.hold(node.system, shopper, model.requests).__aenter__()
        model.online[node.system, shopper] = model.requests


@operation(how=["set", "remove"])
async def report_van(model: Model, real: Deployment, how: str) -> None:
    if how == "set":
        app.whereabouts.set(real.node.system, "van", model.requests, ttl_s=1e9)
        model.van = real.node.system, model.requests
    else:
        app.whereabouts.remove(real.node.system, "van")
        model.van = None


@operation()
async def toggle_second_node(model: Model, real: Deployment) -> None:
    await (real.add_node() if len(real.nodes) == 1 else real.stop_oldest_node())


@operation()
async def toggle_projections(model: Model, real: Deployment) -> None:
    await real.set_projections(running=not real.has_projections)


@operation(mistake=["renamed", "lost"])
async def misdeploy_sink(model: Model, real: Deployment, mistake: str) -> None:
    """A release renames the sink, or loses its database, while an event is pending. No receipt may be skipped."""
    if not real.has_projections:
        return
    await real.set_projections(running=False)
    await deposit.function(model, real, "ann", 10)
    if mistake == "renamed":
        with pytest.raises(DeclarationError, match="name="):
            Projections(real.node.system, real.reports.url, [app.RenamedReceipts(real.outside)])
    else:
        refused = Projections(real.node.system, f"sqlite:///{real.new_path('lost')}", [app.Receipts(real.outside)])
        with pytest.raises(ConfigurationError, match="receipts"):
            await refused.__aenter__()
    await real.set_projections(running=True)


def _may_release(model: Model) -> bool:
    return model.release == 1 or (model.release == 2 and not model.runs("flyer"))


@operation(when=_may_release, how=["after diff", "at once", "with a crash"])
async def release(model: Model, real: Deployment, how: str) -> None:
    """Replaces one node after the other. `actorkit diff` starts two processes, so not every release runs it."""
    if how == "after diff":
        await checks.diff_finds_nothing(model, real, model.release + 1)
    model.release = real.release = model.release + 1
    if model.release == 3:
        model.backup = None  # it may have runs of the workflow that is gone
    async with checks.reading_whole_tables(model, real):
        for _ in list(real.nodes):
            await real.add_node()
            if how == "with a crash":
                # The first new node dies while it builds its tables.
                how = "at once"
                await real.replace(real.nodes[-1].system)
            await real.stop_oldest_node()


@operation()
async def roll_back_tables(model: Model, real: Deployment) -> None:
    """The tables of another release are deployed, take a deposit, and are rolled back."""
    if not real.has_projections:
        return
    async with checks.reading_whole_tables(model, real):
        await real.deploy_tables(model.release % 2 + 1)
    await deposit.function(model, real, "ann", 10)
    async with checks.reading_whole_tables(model, real):
        await real.deploy_tables(model.release)


@operation(when=lambda model: not model.has_scale_tables, weight=4)
async def add_scale_tables(model: Model, real: Deployment) -> None:
    model.has_scale_tables = True
    real.has_scale_tables = True
    if real.has_projections:
        async with checks.reading_whole_tables(model, real):
            await real.deploy_tables(model.release)


@operation(order=orders_at("held"), weight=5)
async def rewind(model: Model, real: Deployment, order: str) -> None:
    for garbled in (model.garbled, real.outside.garbled):
        garbled.discard(order)
    await real.node.run("buy", order).rewind("inspect_goods")
    model.rewind(order)


@operation(order=orders_at(*OPEN))
async def terminate(model: Model, real: Deployment, order: str) -> None:
    assert len(await real.node.run("buy", order).terminate("by the operator")) == model.terminate(order)


@operation(name=lambda model: [name for name, run in model.journal.runs.items() if run.stage == "stuck"], weight=2)
async def close_run(model: Model, real: Deployment, name: str) -> None:
    run = model.journal.runs[name]
    await real.node.run(run.workflow, run.id).close("settled by hand")
    model.close_run(name)


@operation(id=steerable(lambda _: True), weight=2)
async def terminate_tree(model: Model, real: Deployment, id: str) -> None:
    await real.node.run(workflow_of(id), id).terminate("by the operator", descendants=True)
    model.terminate_tree(f"{workflow_of(id)}/{id}")


def _waits_for_supplier(run: Run) -> bool:
    return run.workflow == app.REPAIR and run.stage in ("retry", "held")


def _may_pause(run: Run) -> bool:
    """A rewound order queues inside the limit's block, so it would keep its place. The model lacks that case."""
    return (run.phase == "waiting" and not (run.stage == "permit" and run.is_charged)) or _waits_for_supplier(run)


@operation(id=steerable(_may_pause), weight=3)
async def pause(model: Model, real: Deployment, id: str) -> None:
    await real.node.run(workflow_of(id), id).pause("by the operator", idempotency_key=model.request)
    model.pause(f"{workflow_of(id)}/{id}")


@operation(id=steerable(lambda run: run.is_paused or _waits_for_supplier(run)), weight=4)
async def resume(model: Model, real: Deployment, id: str) -> None:
    for _ in range(2):
        await real.node.run(workflow_of(id), id).resume(idempotency_key=model.request)
    model.resume(f"{workflow_of(id)}/{id}")


@operation(when=lambda model: model.runs(app.REPAIR), weight=2)
async def toggle_repairs(model: Model, real: Deployment) -> None:
    system, journal = real.node.system, model.journal
    await (system.resume if journal.repairs_are_paused else system.pause)(real.node.release.shop_repair)
    journal.repairs_are_paused = not journal.repairs_are_paused


@operation(
    repair=steerable(lambda run: run.workflow == app.REPAIR and not run.is_open),
    id=lambda model: [id for id in unused(app.REPAIR, REPAIRS)(model) if is_askable(model, id)],
    step=[None, "write_bill", "order_spare"],
    weight=6,
)
async def fork(model: Model, real: Deployment, repair: str, id: str, step: str | None) -> None:
    """Forks from the start if the original has not reached the step.

    A fork from a step needs force: it repeats the bill's SQL step, or copies a bill with the original's `run.id`.
    """
    original = model.journal.runs[f"{app.REPAIR}/{repair}"]
    step = step if step in original.fork_points else None
    for _ in range(2):
        await real.node.run(app.REPAIR, repair).fork(id, step=step, force=step is not None)
    model.fork(original.name, id, step)


@operation(at_once=[0, 2, 2])
async def override_limit(model: Model, real: Deployment, at_once: int) -> None:
    await app.counter.override(real.node.system, at_once=at_once)
    model.journal.counters = at_once


@operation(hours=[5, 40])
async def close_counters(model: Model, real: Deployment, hours: int) -> None:
    await app.counter.override(real.node.system, at_once=0, for_s=hours * 3600)
    model.journal.counters_closed_until_h = max(model.journal.counters_closed_until_h, model.now_h + hours)


@operation(when=lambda model: model.permits != 1, weight=2)
async def reset_limit(model: Model, real: Deployment) -> None:
    await app.counter.reset(real.node.system)
    model.journal.counters, model.journal.counters_closed_until_h = 1, 0


@operation(subject=lambda model: [each for each in model.subjects if each not in model.erased])
async def erase(model: Model, real: Deployment, subject: str) -> None:
    await cli("erase", subject, "--vault", f"sqlite:///{real.directory}/keys.db", "--reason", "on request", "--yes")
    model.erased.add(subject)


@operation(weight=3)
async def retention(model: Model, real: Deployment) -> None:
    """An hour passes first, because a node looks at a run that was still needed only once an hour."""
    await pass_time.function(model, real, 1)
    await agree(model, real)
    await real.outwait_terminations()
    replayed = await checks.replayed_scale(model, real)
    await real.sweep()
    model.sweep()
    assert await checks.replayed_scale(model, real) == replayed
    if not real.has_projections:
        model.current_tables.clear()
    await checks.cards_keep_no_past(model, real)


@operation(weight=3)
async def archive(model: Model, real: Deployment) -> None:
    age = timedelta(hours=ARCHIVE_AFTER_H)
    store, now = real.node.system.store, real.clock.now()
    result = await archive_journal(
        store, to=real.archive, older_than=age, now=now, delete_unlisted=model.has_lost_segments
    )
    model.archive()
    checks.removed_runs_leave_the_archive(model, real, result.cleanup)


@operation(
    when=lambda model: model.journal.has_archive,
    how=["empty", "unreadable"],
    meanwhile=["reads", "rebuild", "retention", "new run"],
    weight=2,
)
async def archive_outage(model: Model, real: Deployment, how: str, meanwhile: str) -> None:
    """The nodes start while the archive is away, and have to recover by themselves when it is back."""
    away = real.new_path("away")
    await real.outwait_terminations()
    async with real.stopped():
        real.archive.mkdir(exist_ok=True)
        real.archive.rename(away)
        (real.archive.mkdir if how == "empty" else real.archive.touch)()
        if meanwhile == "rebuild":
            await checks.rebuild(model, real, "balances")
    await checks.nothing_is_wrong_without_the_archive(model, real)
    if meanwhile == "new run" and model.release < 3:
        async with asyncio.timeout(PATIENCE_S):
            await print_flyer.function(model, real, f"flyer-of-{model.request}", "")
    if meanwhile == "retention":
        with suppress(JournalError):
            await real.sweep()
    (real.archive.rmdir if how == "empty" else real.archive.unlink)()
    away.rename(real.archive)
    if meanwhile == "retention":
        await restart.function(model, real, 0)  # or the runs that could not be read would wait for an hour
        await real.sweep()
        model.sweep()
        if not real.has_projections:
            model.current_tables.clear()


@operation()
async def compact(model: Model, real: Deployment) -> None:
    async with real.stopped():
        await cli("journal", "compact", real.journal.url)
        assert await real.journal.wasted_bytes() == {}


@operation(weight=2)
async def back_up(model: Model, real: Deployment) -> None:
    real.backup = real.new_path("backup")
    await real.journal.back_up(real.backup)
    model.back_up()


@operation(extra=["", "reminder", "deletion"], weight=2)
async def back_up_amid_payment(model: Model, real: Deployment, extra: str) -> None:
    """The backup has the transaction's commit, but the events of only one entity. A crash leaves the same."""
    async with real.pausing_after_commit() as is_paused:
        paying = asyncio.ensure_future(pay.function(model, real, "ann", "bob", 0, extra, "keyed"))
        await is_paused.wait()
        real.backup = real.new_path("backup")
        await real.journal.back_up(real.backup)
        await checks.verify_finds_no_damage(model, real)
    await paying
    model.back_up()


@operation(when=lambda model: model.backup, weight=2)
async def restore(model: Model, real: Deployment) -> None:
    async with real.stopped(outwait_members=True):
        replaced = await real.journal.restore(real.backup)
        await checks.journal_diff_exports_the_lost_events(model, real, replaced)
    model.restore()
    if real.has_projections and model.has_scale_tables:
        async with checks.reading(model, real, checks.SCALE_TABLES):
            await checks.catch_up(model, real, checks.SCALE_TABLES)


@operation()
async def copy_journal(model: Model, real: Deployment) -> None:
    """Changes the engine of one database. A partitioned journal stays partitioned."""
    model.partitions = {1: 1, 2: 3, 3: 2}[model.partitions]
    target = real.new_journal(on_postgres=isinstance(real.journal, Sqlite), partitions=model.partitions)
    await _move_to(target, model, real)


@operation(when=lambda model: model.has_server, partitions=[1, 2, 3, 3], hours=[0, 37])
async def repartition(model: Model, real: Deployment, partitions: int, hours: int) -> None:
    """The first pass runs beside the nodes. Work, retention and the archive change the source before the last one."""
    target = real.new_journal(on_postgres=True, partitions=partitions)
    assert "not complete" in (await cli("journal", "copy", "--in-use", real.journal.url, target.url)).stdout
    meanwhile = [pass_time(hours), retention(), archive()] if hours else []
    for step in [*meanwhile, pay("ann", "bob", 0, "message", "keyed")]:
        await perform(step, model, real)
    await _move_to(target, model, real)
    model.partitions = partitions


async def _move_to(target: Database, model: Model, real: Deployment) -> None:
    async with real.stopped():
        assert (await cli("journal", "copy", real.journal.url, target.url)).stdout == "The copy is complete.\n"
        if isinstance(target, Sqlite) != isinstance(real.journal, Sqlite):
            real.task_fences.clear()  # PostgreSQL takes them from its own clock, and SQLite from the test's.
            real.kiosk_fences.clear()
        real.journal, real.archive = target, real.new_path("archive")
    model.copy()
    model.is_on_postgres = not isinstance(target, Sqlite)


@operation(partition=lambda model: range(1, model.partitions), meanwhile=["calls", "time", "restart"], weight=4)
async def partition_outage(model: Model, real: Deployment, partition: int, meanwhile: str) -> None:
    """The other partitions go on. Their messages and timers wait for the missing one."""
    assert isinstance(real.journal, Partitioned)
    held = await _held_booking(model, real, partition)
    async with real.journal.outage(partition):
        if meanwhile == "restart":
            await real.restart_during_outage()
        elif meanwhile == "leases":
            real.outlast_leases()
        async with asyncio.timeout(PATIENCE_S + 30):
            await checks.only_one_partition_is_missing(model, real, partition)
            await _work_without(partition, model, real, held)
        if meanwhile == "time":
            await pass_time.function(model, real, 37)
            await asyncio.sleep(4 * POLL_S)  # any point of the work is a right one for the partition to return
    await real.probe_partitions()


@operation(when=lambda model: model.partitions > 1, meanwhile=["calls", "time", "leases", "leases"], weight=4)
async def home_outage(model: Model, real: Deployment, meanwhile: str) -> None:
    """No node can start. The first use of a feature needs home, so a transaction comes first."""
    await perform(pay("bob", "cyd", 0, "", "keyed"), model, real)
    await partition_outage.function(model, real, 0, meanwhile)


def _id_outside(partition: int, model: Model, workflow: str) -> str:
    ids = (f"outage-{model.requests}-{number}" for number in count())
    return next(id for id in ids if shard_of(f"{workflow}/{id}", SHARDS) % model.partitions != partition)


async def _held_booking(model: Model, real: Deployment, partition: int) -> str:
    """The resume is a first use of steering, which needs home."""
    id = _id_outside(partition, model, app.BOOKING)
    _prepare(model, real, "collect fails")
    await real.node.run(app.BOOKING, id).start("undo")
    model.begin(app.BOOKING, id, "undo")
    await agree(model, real)
    await perform(try_again(id, "collect fails"), model, real)
    return id


async def _work_without(partition: int, model: Model, real: Deployment, held: str) -> None:
    """Makes each kind of call that must succeed: commands, rejections, transactions, messages and workflows."""
    served = [id for id in SHOPPERS if checks.partition_of(model, id) != partition]
    first, last = served[0], served[-1]

    async def do(step: Step) -> None:
        model.requests += 1
        real.next_node()
        with actorkit.context(request=model.request):
            await step.operation.function(model, real, *step.arguments)

    await do(deposit(first, 10))
    await checks.only_the_ordered_projection_waits(model, real, first, model.request)
    await do(retry_deposit())
    await do(transfer(first, last, 1_000_000))
    await do(pay(first, last, 1_000_000 * (first != last), "", "unkeyed"))
    await do(pay(first, last, 1, "", "keyed"))
    await do(retry_payment())
    await do(try_again(held, ""))
    assert await real.node.run(app.BOOKING, held).result() == held
    model.settle()
    if model.release < 3:
        # A new run may need home, which counts the removed ones.
        with suppress(*[Unavailable] * (partition == 0)):
            await do(print_flyer(_id_outside(partition, model, "flyer"), last))
    for to in SHOPPERS:
        await do(transfer(first, to, 1))


def _projections(model: Model) -> list[str]:
    names = ["balances", "deposits", "points", "picks", "receipts", "statement"]
    if model.has_scale_tables:
        names += checks.SCALE_TABLES
    return names


@operation(name=_projections, weight=3)
async def rebuild(model: Model, real: Deployment, name: str) -> None:
    if name == "statement" and real.node.statement is None:
        name = "balances"
    async with checks.reading_whole_tables(model, real):
        await checks.rebuild(model, real, name)


@operation(when=lambda model: model.release < 3 and len(model.journal.basket_versions) < 10, lives=[10])
async def short_lives(model: Model, real: Deployment, lives: int) -> None:
    """Many runs and entities with new ids come and go. They must leave no rows but the documented ones."""

    async def notes_are_swept() -> bool:
        return not (await real.journal.rows()).get("note")

    async def clean_up() -> dict[str, int]:
        for step in (pass_time(2400), retention(), pass_time(61), retention(), archive()):
            await perform(step, model, real)
        await until(notes_are_swept, within_s=PATIENCE_S)
        return {table: len(rows) for table, rows in (await real.journal.rows()).items()}

    async def live(ids: list[str]) -> None:
        for id in ids:
            model.requests += 1
            with actorkit.context(request=model.request):
                await print_flyer.function(model, real, id, "ann")  # its records alternate with ones that stay
                await approve.function(model, real, id, "yes")  # there is no such order
                if model.requests % 2:
                    await use_basket.function(model, real, id)
                else:
                    await check_out.function(model, real, id, "ann")

    for run in model.runs("buy", *OPEN):
        await perform(terminate(run.id), model, real)
    for run in model.runs(app.REPAIR):
        await perform(terminate_tree(run.id), model, real)
    if model.journal.next_tick_h is not None:
        await perform(toggle_schedule(), model, real)
    await live([f"first-{model.requests}"])
    before = await clean_up()
    await live(ids := [f"short-{model.requests}-{number}" for number in range(lives)])
    checks.no_table_grows(before, await clean_up(), deleted_entities=len(ids))
    await checks.no_snapshot_remains(real, ids)


# Bookings and payouts. A trouble or a tariff applies from its operation on.


def _prepare(model: Model, real: Deployment, trouble: str, tariff: int = 0) -> None:
    model.trouble = real.outside.trouble = trouble
    model.tariff = real.outside.tariff = tariff


def _newest(workflow: str, *stages: str) -> Callable[[Model], list[str]]:
    """The search stays with the last few runs, so that their forks meet."""
    return lambda model: [run.id for run in model.runs(workflow, *stages)][-3:]


def _held(model: Model) -> list[str]:
    return _newest(app.BOOKING, "held")(model) + _newest(app.PAYOUT, "held")(model)


def _held_at_step(model: Model) -> list[str]:
    return [id for id in _held(model) if not _run_of(model, id).needs_force]


def _run_of(model: Model, id: str) -> Run:
    return model.journal.runs[f"{app.PAYOUT if id in PAYOUTS else app.BOOKING}/{id}"]


def _next_booking(model: Model) -> str:
    return f"booking-{model.booking_ids + 1}"


@operation(style=["undo", "except"], trouble=[*TROUBLES, "collect fails", "notify fails"], weight=4)
async def book(model: Model, real: Deployment, style: str, trouble: str) -> None:
    _prepare(model, real, trouble)
    await real.node.run(app.BOOKING, _next_booking(model)).start(style)
    model.begin(app.BOOKING, _next_booking(model), style)


@operation(id=unused(app.PAYOUT, PAYOUTS), tariff=TARIFFS, trouble=["", "notify fails", "notify fails"], weight=4)
async def pay_out(model: Model, real: Deployment, id: str, tariff: int, trouble: str) -> None:
    _prepare(model, real, trouble, tariff)
    await real.node.run(app.PAYOUT, id).start()
    model.begin(app.PAYOUT, id)


@operation(id=_held, how=["terminate", "terminate", "cancel"], weight=8)
async def give_up(model: Model, real: Deployment, id: str, how: str) -> None:
    run = _run_of(model, id)
    how = "terminate" if run.needs_force else how
    not_compensated = await getattr(real.node.run(run.workflow, id), how)()
    model.end_early(run, "stuck" if not_compensated else "refused", is_terminated=how == "terminate")


@operation(id=_held_at_step, trouble=TROUBLES, weight=2)
async def try_again(model: Model, real: Deployment, id: str, trouble: str) -> None:
    _prepare(model, real, trouble)
    run = _run_of(model, id)
    await real.node.run(run.workflow, id).resume()
    run.stage = "ready"


@operation(id=_newest(app.BOOKING), step=[*STEPS[app.BOOKING], "collect", "notify"], trouble=TROUBLES, weight=12)
async def fork_booking(model: Model, real: Deployment, id: str, step: str, trouble: str) -> None:
    _prepare(model, real, trouble)
    await _fork(model, real, _run_of(model, id), _next_booking(model), step)


@operation(id=_newest(app.PAYOUT), new=unused(app.PAYOUT, PAYOUTS), step=STEPS[app.PAYOUT], tariff=TARIFFS, weight=4)
async def fork_payout(model: Model, real: Deployment, id: str, new: str, step: str, tariff: int) -> None:
    _prepare(model, real, "", tariff)
    await _fork(model, real, _run_of(model, id), new, step)


async def _fork(model: Model, real: Deployment, original: Run, id: str, step: str) -> None:
    """actorkit may refuse a fork, except for the plain uses. The checks judge the forks that it accepts."""
    steps = STEPS[original.workflow]
    is_possible = not original.is_open and steps.index(step) <= steps.index(original.step)
    is_first = not original.fork_of and not original.has_forks and not original.is_closed
    goes_on = step == original.step and (original.is_terminated or original.stage == "done")
    try:
        await real.node.run(original.workflow, original.id).fork(id, step=step)
    except Rejected:
        if is_possible and (step == steps[0] or (is_first and goes_on)):
            raise
    else:
        assert is_possible
        assert step == steps[0] or not original.is_closed, "The fork relies on steps that an operator has compensated."
        assert (step, original.step) != ("transfer_out", "notify"), "The fork repeats a committed SQL step."
        model.fork_from(original, id, step)


@operation(
    id=lambda model: [id for id in _held_at_step(model) if id not in PAYOUTS],
    step=STEPS[app.BOOKING][:2],
    trouble=TROUBLES,
    weight=2,
)
async def rewind_booking(model: Model, real: Deployment, id: str, step: str, trouble: str) -> None:
    _prepare(model, real, trouble)
    if await is_accepted(real.node.run(app.BOOKING, id).rewind(step)):
        model.rewind_to(_run_of(model, id), step)


@operation(
    id=lambda model: [run.id for run in model.runs(app.PAYOUT, "held") if run.first_step == "quote"],
    tariff=TARIFFS,
    trouble=["", "notify fails", "notify fails"],
    weight=6,
)
async def rewind_payout(model: Model, real: Deployment, id: str, tariff: int, trouble: str) -> None:
    """A committed SQL step needs force. It then pays again if its argument has changed."""
    _prepare(model, real, trouble, tariff)
    run, reference = _run_of(model, id), real.node.run(app.PAYOUT, id)
    has_paid = run.step == "notify"
    if has_paid:
        assert not await is_accepted(reference.rewind("quote"))
    await reference.rewind("quote", force=has_paid)
    model.rewind_to(run, "quote")


@operation(
    id=lambda model: [run.id for run in model.runs(app.PAYOUT, "held") if run.step == "transfer_out"],
    choice=["pay too", "accept"],
    weight=8,
)
async def resolve_payout(model: Model, real: Deployment, id: str, choice: str) -> None:
    """Follows the advice of a run whose SQL step has found an outcome for another argument."""
    _prepare(model, real, "")
    run, reference = _run_of(model, id), real.node.run(app.PAYOUT, id)
    to_pay, to_accept = re.findall(r"'([0-9a-f]{32}[^']*)'", (await reference.status()).why)[-2:]
    async with real.books.begin() as db:
        delete = sa.text("DELETE FROM actorkit_step_outcomes WHERE step_key = :key")
        await db.execute(delete, {"key": to_pay if choice == "pay too" else to_accept})
    await reference.resume()
    result, _ = model.sql_outcomes.pop(model.sql_key(run))
    if choice == "accept":
        model.sql_outcomes[model.sql_key(run)] = result, None
    run.stage = "ready"


@operation(when=lambda model: model.backup, id=PAYOUTS, tariff=TARIFFS, weight=2)
async def restore_and_pay_out(model: Model, real: Deployment, id: str, tariff: int) -> None:
    """A payout that the restore may have lost is requested again."""
    await perform(restore(), model, real)
    if id in unused(app.PAYOUT, PAYOUTS)(model):
        await pay_out.function(model, real, id, tariff, "")


# Crashes


def _work_to_crash(model: Model) -> list[Operation]:
    work = [deposit, transfer, pay, pay, check_out, buy, buy, approve, approve, cancel, print_flyer, toggle_engraver]
    work += [ask, ask, pass_time, pass_time, rewind, terminate_tree, resume, fork]
    work += [book, pay_out, pay_out, give_up, try_again, fork_booking, fork_booking, fork_payout, rewind_payout]
    work += [stamp, buy_stamp, redeem, visit_kiosk, put_parcel, empty_locker, expect_parcel]
    return [each for each in work if each.is_possible(model)]


@operation(step=_work_to_crash, commit=[1, 1, 2, 2, 3, 3, 4, 5, 6, 8, 11], side=["before", "after"], weight=10)
async def crash_during(model: Model, real: Deployment, step: Step, commit: int, side: str) -> None:
    """A node dies just before or after one of the step's commits. The callers get their usual answers."""
    calls = model.supplier_calls.copy()
    await real.start_workers()
    async with real.crashing(commit, is_stored=side == "after"):
        await step.operation.function(model, real, *step.arguments)
    model.settle()
    model.interrupted = model.supplier_calls - calls


@operation()
async def crash_background_tasks(model: Model, real: Deployment) -> None:
    """The tasks that find runs and fill projections crash. Their restart must take up what has become due."""
    for node in real.nodes:
        projectors = projectors_of(node.projections) if node.projections else ()
        assert sum(map(crash_tasks, [node.system.runner, *projectors]))
    await pass_time.function(model, real, 37)
