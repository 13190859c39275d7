"""Plain use of ``transact``: reads, conflicts, errors, keys, returned replies and mistakes."""

import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import count

import pytest

from actorkit import (
    ActorSystem,
    Client,
    HandlerFailed,
    IdempotencyKeyReused,
    Rejected,
    Reply,
    Run,
    State,
    StateActor,
    Transaction,
    Unavailable,
    atomically,
    command,
    inject,
    published,
    query,
    step,
    step_key,
    step_system,
    workflow,
    writes,
)
from actorkit._base.write_tokens import _decode
from actorkit.errors import DeclarationError
from actorkit.persistence.handling.entity import Entity
from actorkit.testing import ActorSystems
from actorkit.transactions.verifying import verify_journal
from tests.support.tiers import slow
from tests.support.waiting import until
from tests.transactions.bank import NotYet, TooLittle, Wallet, meanwhile
from tests.transactions.consumer import stored

TICKS = count()


class Prices(State):
    cents: dict[str, int] = {}  # noqa: RUF012 - msgspec copies it


class NoPrice(Rejected, code="transactions.no-price"): ...


class PriceList(StateActor[Prices], name="transactions.PriceList"):
    @command
    def set(self, item: str, cents: int) -> None:
        self.state.cents[item] = cents

    @query
    def price(self, item: str) -> int:
        if item not in self.state.cents:
            raise NoPrice(item=item)
        return self.state.cents[item]

    @query
    def unguarded(self, item: str) -> int:
        return self.state.cents[item]

    @query
    def tick(self) -> int:
        return next(TICKS)


class Seats(State):
    taken: set[int] = set()  # noqa: RUF012 - msgspec copies it


class Hall(StateActor[Seats], name="transactions.Hall"):
    @command
    def take(self, seat: int) -> None:
        if seat in self.state.taken:
            raise NotYet
        self.state.taken.add(seat)

    @command
    def do_nothing(self) -> int:
        return self.version

    @query
    def taken(self) -> list[int]:
        return list(self.state.taken)


class Sales(State):
    count: int = 1


class Average(StateActor[Sales], name="transactions.Average"):
    @command
    def set(self, count: int) -> None:
        self.state.count = count

    @published
    def mean(self) -> float:
        return 10 / self.state.count


@pytest.fixture
async def system():
    async with ActorSystem(
        "memory://", entities=[Wallet, PriceList, Hall, Average], shards=8, operations=""
    ) as started:
        yield started


async def balances(system, *ids):
    return list(await atomically(*(system.get(Wallet, id).balance() for id in ids)))


async def sweep(tx: Transaction, id: str) -> int:
    """Moves all of a wallet to a till whose name depends on the amount."""
    cents = await tx.get(Wallet, id).balance()
    if not cents:
        raise TooLittle("There is nothing to sweep.", has=0)
    tx.add(tx.get(Wallet, id).withdraw(cents), tx.get(Wallet, f"till-{cents}").deposit(cents))
    return cents


async def buy(tx: Transaction, id: str, item: str) -> Reply[int]:
    cents = await tx.get(PriceList, "a").price(item)
    tx.add(tx.get(Wallet, "shop").deposit(cents))
    return tx.reply_of(tx.get(Wallet, id).withdraw(cents))


def keyed(system, function, *args, key="k", anchor="ann"):
    return system.transact(function, *args, idempotency_key=key, anchor=system.get(Wallet, anchor))


@pytest.mark.verifies("P24")
@pytest.mark.parametrize("engine", ["sqlite", slow("postgres")])
async def test_a_purchase_reads_its_price_and_takes_effect_once_across_nodes_and_a_restart(engine, tmp_path, request):
    url = f"sqlite:///{tmp_path}/bank.db"
    if engine == "postgres":
        server = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    node = partial(ActorSystem, url, shards=8, operations="")
    async with node() as one, node() as two:
        await until(lambda: one.region.served_shards and two.region.served_shards)
        await one.get(PriceList, "a").set("tea", 3)
        await one.get(Wallet, "ann").deposit(100)
        left = await asyncio.gather(*(keyed(each, buy, "ann", "tea") for each in (one, two, one)))
        assert left == [97, 97, 97]
        assert await two.transact(buy, "ann", "tea") == 94
    async with node() as later:
        await later.get(PriceList, "a").set("tea", 500)
        assert await keyed(later, buy, "ann", "tea") == 97
        assert await balances(later, "ann", "shop") == [94, 6]
        verified = await verify_journal(later.store, lambda *_: None)
        assert verified.survey.faults == []
        assert verified.pending == 0


# ----------------------------------------------------------------------------------------------------------- conflicts


async def test_the_function_runs_again_only_if_a_reply_has_changed(system):
    prices = system.get(PriceList, "a")
    await prices.set("tea", 3)
    changes = [prices.set("tea", 4), prices.set("milk", 1)]
    seen = []

    async def charge(tx):
        seen.append(await tx.get(PriceList, "a").price("tea"))
        await meanwhile(changes.pop(0))
        assert await tx.get(PriceList, "a").price("tea") == seen[-1]
        tx.add(tx.get(Wallet, "shop").deposit(seen[-1]))

    await system.transact(charge)
    assert seen == [3, 4]
    assert await balances(system, "shop") == [4]


async def test_two_functions_that_read_each_others_entity_do_not_both_write(system):
    both_have_read = asyncio.Barrier(2)
    runs = []

    async def claim(tx, mine, other):
        is_taken = await tx.get(Wallet, other).balance()
        runs.append(mine)
        if len(runs) <= 2:
            await both_have_read.wait()
        if not is_taken:
            tx.add(tx.get(Wallet, mine).deposit(1))

    await asyncio.gather(system.transact(claim, "a", "b"), system.transact(claim, "b", "a"))
    assert sum(await balances(system, "a", "b")) == 1


async def test_a_rejection_that_the_function_has_caught_is_checked_too(system):
    async def charge(tx):
        try:
            cents = await tx.get(PriceList, "a").price("tea")
        except NoPrice as missing:
            await meanwhile(system.get(PriceList, "a").set(missing.details["item"], 3))
            cents = 99
        tx.add(tx.get(Wallet, "shop").deposit(cents))

    await system.transact(charge)
    assert await balances(system, "shop") == [3]


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("harm", ["raises", "rejects", "returns", "asks wrongly", "is rejected", "adds too much"])
async def test_nothing_that_comes_from_a_torn_read_reaches_the_caller(system, harm, key):
    a, b = system.get(Wallet, "a"), system.get(Wallet, "b")
    await a.deposit(5)
    transfers = [atomically(a.withdraw(5), b.deposit(5))]

    async def total(tx: Transaction) -> int:
        cents = await tx.get(Wallet, "a").balance()
        if transfers:
            await meanwhile(transfers.pop())
        cents += await tx.get(Wallet, "b").balance()
        if cents == 5 or harm == "returns":
            return cents
        if harm == "raises":
            raise ZeroDivisionError
        if harm == "rejects":
            raise TooLittle
        if harm == "asks wrongly":
            await tx.get(PriceList, "a").unguarded("nothing")
        for _ in range(1 + 70 * (harm == "adds too much")):
            tx.add(tx.get(Wallet, "0").withdraw(cents))
        return cents

    assert await keyed(system, total, key=key) == 5


async def test_a_view_that_fails_after_a_torn_read_does_not_reach_the_caller(system):
    a, b = system.get(Wallet, "a"), system.get(Wallet, "b")
    await a.deposit(5)
    transfers = [atomically(a.withdraw(5), b.deposit(5))]

    async def total(tx):
        cents = await tx.get(Wallet, "b").balance()
        if transfers:
            await meanwhile(transfers.pop())
        cents += await tx.get(Wallet, "a").balance()
        tx.add(tx.get(Average, "x").set(cents))
        return cents

    async def empty(tx: Transaction) -> int:
        cents = await tx.get(Wallet, "b").balance()
        tx.add(tx.get(Average, f"for-{cents}").set(cents), tx.get(Wallet, "b").withdraw(cents))
        return cents

    assert await system.transact(total) == 5
    for _ in range(2):
        assert await keyed(system, empty, anchor="b") == 5
    with pytest.raises(HandlerFailed, match="ZeroDivisionError"):
        await keyed(system, empty, anchor="b", key="another")


@pytest.mark.parametrize("key", [None, "k"])
async def test_each_run_gets_the_arguments_as_they_were_passed(system, key):
    changes = [system.get(Wallet, "rate").deposit(6)]

    async def pay_all(tx: Transaction, payees: list[str], bill: Bill) -> None:
        bill.cents += await tx.get(Wallet, "rate").balance()
        if changes:
            await meanwhile(changes.pop())
        while payees:
            tx.add(tx.get(Wallet, payees.pop()).deposit(bill.cents))
        bill.cents = 0

    await keyed(system, pay_all, ["a", "b"], Bill(1), key=key)
    assert await balances(system, "a", "b") == [7, 7]
    with pytest.raises(TypeError, match="takes no iterator"):
        await keyed(system, pay_all, iter("ab"), Bill(1), key=key)


async def test_an_argument_that_is_not_data_is_passed_as_it_is(system):
    async def give_back(tx, things):
        return things

    lock = asyncio.Lock()
    found = await system.transact(give_back, [lock, system])
    assert found == [lock, system]


async def test_the_order_of_a_set_stays_until_its_state_changes(system):
    hall = system.get(Hall, "a")
    # These share a slot of the set's table, so each copy of a copy has another order.
    for seat in (7, 15, 23):
        await hall.take(seat)
    runs = []

    async def count_seats(tx):
        runs.append(await tx.get(Hall, "a").taken())
        with pytest.raises(NotYet):
            await meanwhile(hall.take(7))
        with pytest.raises(TooLittle):
            await meanwhile(atomically(hall.take(1), system.get(Wallet, "poor").withdraw(1)))
        assert await meanwhile(hall.do_nothing()) == 3
        tx.add(tx.get(Wallet, "a").deposit(len(runs[-1])))

    for _ in range(3):
        await system.transact(count_seats)
    assert runs == [runs[0]] * 3
    assert await balances(system, "a") == [9]


@pytest.mark.parametrize("key", [None, "k"])
async def test_a_failed_query_ends_the_transaction_even_if_it_is_caught(system, key):
    async def guess(tx: Transaction) -> int:
        try:
            return await tx.get(PriceList, "a").unguarded("tea")
        except HandlerFailed:
            return 0

    with pytest.raises(HandlerFailed, match="KeyError"):
        await keyed(system, guess, key=key)


async def test_a_failed_query_does_not_make_a_state_actor_recover(system, monkeypatch):
    prices = system.get(PriceList, "a")
    await prices.set("tea", 1)
    await system.get(Wallet, "a").deposit(1)
    monkeypatch.setattr(Entity, "restore", lambda *_, **__: pytest.fail("The entity was recovered."))
    with pytest.raises(HandlerFailed, match="KeyError"):
        await atomically(prices.unguarded("milk"), system.get(Wallet, "a").balance())
    assert await prices.price("tea") == 1


async def test_an_error_with_current_reads_reaches_the_caller_and_nothing_takes_effect(system):
    async def broken(tx: Transaction, item: str) -> int:
        cents = await tx.get(Wallet, "a").balance() + await tx.get(Wallet, "b").balance()
        tx.add(tx.get(Wallet, "c").deposit(1))
        if item:
            await tx.get(PriceList, "a").unguarded(item)
        return 1 // cents

    for key in (None, "k"):
        with pytest.raises(ZeroDivisionError):
            await keyed(system, broken, "", key=key)
        with pytest.raises(HandlerFailed, match="KeyError"):
            await keyed(system, broken, "tea", key=key)
    assert await balances(system, "c") == [0]
    await system.get(Wallet, "a").deposit(1)
    assert await keyed(system, broken, "") == 1


async def test_a_rejected_command_has_its_index_among_the_added_calls(system):
    await system.get(PriceList, "a").set("tea", 3)
    for key in (None, "k", "k"):
        with pytest.raises(TooLittle) as raised:
            await keyed(system, buy, "ann", "tea", key=key)
        assert raised.value.call_index == 1
        assert raised.value.__notes__ == ["From call 1 of the transaction: transactions.Wallet/ann.withdraw"]
    assert await balances(system, "shop") == [0]


async def test_a_query_that_never_matches_is_named(system):
    async def stamp(tx):
        tx.add(tx.get(Wallet, "a").deposit(await tx.get(PriceList, "a").tick()))

    with pytest.raises(DeclarationError, match=r"stamp can never commit: its query transactions.PriceList/a.tick"):
        await system.transact(stamp)
    assert await balances(system, "a") == [0]


def test_the_deadline_ends_endless_conflicts_and_a_function_that_hangs():
    systems = ActorSystems()

    async def play():
        system = await systems(Wallet)

        async def unlucky(tx):
            await tx.get(Wallet, "a").balance()
            await meanwhile(system.get(Wallet, "a").deposit(1))
            tx.add(tx.get(Wallet, "b").deposit(1))

        async def hangs(tx):
            tx.add(tx.get(Wallet, "b").deposit(1))
            await asyncio.Event().wait()

        with pytest.raises(Unavailable, match=r"transactions.Wallet/a.balance.*commands decide"):
            await system.transact(unlucky, deadline_s=1)
        with pytest.raises(Unavailable, match="deadline has passed before its function returned"):
            await system.transact(hangs, deadline_s=1)
        assert await balances(system, "b") == [0]

    systems.run(play())


async def test_a_cancelled_function_has_no_effect_and_holds_nothing(system):
    has_read = asyncio.Event()

    async def hangs(tx):
        await tx.get(Wallet, "a").balance()
        tx.add(tx.get(Wallet, "a").deposit(1))
        has_read.set()
        await asyncio.Event().wait()

    task = asyncio.create_task(system.transact(hangs))
    await has_read.wait()
    assert await system.get(Wallet, "a").deposit(2) == 2
    task.cancel()
    await asyncio.wait([task])
    assert await balances(system, "a") == [2]


# ---------------------------------------------------------------------------------------------------------------- keys


async def test_a_retry_gets_the_first_result_whatever_the_function_would_do_now(system):
    ann = system.get(Wallet, "ann")
    await ann.deposit(5)
    assert await keyed(system, sweep, "ann") == 5
    assert await keyed(system, sweep, "ann") == 5
    await ann.deposit(7)
    assert await keyed(system, sweep, "ann") == 5
    assert await balances(system, "ann", "till-5", "till-7") == [7, 5, 0]


async def test_the_rejection_of_the_function_is_stored_unless_it_says_otherwise(system):
    async def needs(tx: Transaction) -> int:
        if not await tx.get(Wallet, "ann").balance():
            raise NotYet
        return 1

    with pytest.raises(TooLittle):
        await keyed(system, sweep, "ann")
    with pytest.raises(NotYet):
        await keyed(system, needs, key="later")
    await system.get(Wallet, "ann").deposit(5)
    with pytest.raises(TooLittle) as raised:
        await keyed(system, sweep, "ann")
    assert raised.value.details == {"has": 0}
    assert raised.value.call_index is None
    assert await keyed(system, needs, key="later") == 1


async def test_a_key_belongs_to_one_function_with_its_arguments_at_one_anchor(system):
    await system.get(PriceList, "a").set("tea", 1)
    for id in ("ann", "bob"):
        await system.get(Wallet, id).deposit(5)
        assert await keyed(system, buy, id, "tea", anchor=id) == 4
    with pytest.raises(IdempotencyKeyReused):
        await keyed(system, buy, "bob", "tea")
    with pytest.raises(IdempotencyKeyReused):
        await keyed(system, sweep, "ann")
    for _ in range(2):
        assert await keyed(system, buy, "ann", "tea", key="k" * 256, anchor="a" * 256) == 3


@dataclass
class Bill:
    cents: int


async def test_the_result_is_a_value_a_reply_or_several_replies(system):
    async def settle(tx: Transaction, way: int) -> Reply[tuple[int, int]] | Bill | None:
        if way == 0:
            return None
        if way == 1:
            return Bill(await tx.get(Wallet, "a").balance())
        deposit = tx.get(Wallet, "a").deposit(2)
        tx.add(deposit, tx.get(Wallet, "a").deposit(3))
        return tx.replies_of(deposit, tx.get(Wallet, "a").balance())

    for _ in range(2):
        results = [await keyed(system, settle, way, key=str(way)) for way in range(3)]
        assert results == [None, Bill(0), (2, 5)]
    assert await system.transact(settle, 2) == (7, 10)


async def test_no_reply_is_stored_at_another_entity(system):
    await system.get(Wallet, "a").note("the secret of a")

    async def copy(tx: Transaction) -> Reply[list[str]]:
        await tx.get(Wallet, "a").notes()
        tx.add(tx.get(Wallet, "b").note("the secret of b"))
        return tx.reply_of(tx.get(Wallet, "b").notes())

    for _ in range(2):
        assert await keyed(system, copy, anchor="c") == ["the secret of b"]
    records = await stored(system.store)
    for id in "ab":
        secret = f"the secret of {id}".encode()
        streams = {each.stream for each in records if secret in each.payload + (each.outcome or b"")}
        assert streams == {f"transactions.Wallet/{id}"}
    assert [each.stream[-1] for each in records].count("a") == 1


async def test_an_entity_that_is_only_read_stores_nothing_whatever_its_name(system):
    async def copy(tx: Transaction, source: str) -> None:
        tx.add(tx.get(Wallet, "m").deposit(await tx.get(Wallet, source).balance()))

    for number in range(80):
        await keyed(system, copy, "az"[number % 2], key=str(number), anchor="m")
    assert {each.stream for each in await stored(system.store)} == {"transactions.Wallet/m"}


async def test_the_write_token_of_a_retry_covers_the_entities_of_the_first_attempt(system):
    await system.get(Wallet, "ann").deposit(5)
    await keyed(system, sweep, "ann")
    with writes() as retried:
        await keyed(system, sweep, "ann")
    with writes() as only_the_till:
        await system.get(Wallet, "till-5").deposit(0)
    [till] = _decode(only_the_till.token)
    assert till.stream in [each.stream for each in _decode(retried.token)]


# ------------------------------------------------------------------------------------------------ steps and the client

STEP_RESULTS = []


@step
async def pay(id: str, system: ActorSystem = inject(step_system)) -> int:
    STEP_RESULTS.append(await system.transact(sweep, id, idempotency_key=step_key(), anchor=system.get(Wallet, id)))
    if len(STEP_RESULTS) == 1:
        raise ConnectionError("after the commit")
    return STEP_RESULTS[-1]


@workflow
async def pay_up(run: Run, id: str) -> int:
    return await pay(id)


def test_a_step_that_is_retried_gets_the_first_result():
    systems = ActorSystems()
    STEP_RESULTS.clear()

    async def play():
        system = await systems(Wallet)
        await system.get(Wallet, "ann").deposit(4)
        assert await system.get(pay_up, "1")("ann") == 4
        assert STEP_RESULTS == [4, 4]
        assert await balances(system, "ann", "till-4") == [0, 4]

    systems.run(play())


async def test_a_client_runs_the_function(tmp_path):
    url = f"sqlite:///{tmp_path}/bank.db"

    def twice():
        with Client(url) as client:
            anchor = client.get(Wallet, "ann")
            return [client.transact(sweep, "ann", idempotency_key="k", anchor=anchor) for _ in range(2)]

    async with ActorSystem(url, shards=8, operations="") as node:
        await node.get(Wallet, "ann").deposit(6)
        assert await asyncio.to_thread(twice) == [6, 6]


# ------------------------------------------------------------------------------------------------------------ mistakes


async def awaits_a_command(tx):
    await tx.get(Wallet, "b").deposit(1)


async def drops_a_command(tx):
    tx.get(Wallet, "b").deposit(1)


async def reads_its_own_write(tx):
    await tx.get(Wallet, "a").balance()


async def returns_a_call(tx):
    return tx.get(Wallet, "b").balance()


async def returns_two_replies(tx):
    return tx.reply_of(tx.get(Wallet, "b").deposit(1)), 1


async def returns_a_reply_in_a_dict(tx):
    return {"left": [tx.reply_of(tx.get(Wallet, "b").deposit(1))]}


async def drops_a_command_with_options(tx):
    tx.get(Wallet, "b").deposit.options(deadline_s=1)(1)


async def branches_on_a_reply(tx):
    return bool(tx.reply_of(tx.get(Wallet, "b").deposit(1)))


async def gives_options(tx):
    tx.add(tx.get(Wallet, "b").deposit.options(idempotency_key="k")(1))


async def adds_a_list(tx):
    tx.add([tx.get(Wallet, "b").deposit(1)])


async def adds_a_call_twice(tx):
    call = tx.get(Wallet, "b").deposit(1)
    tx.add(call, call)


MISTAKES = {
    awaits_a_command: "cannot be awaited. Pass it to tx.add",
    drops_a_command: "Wallet/b.deposit was created but never added",
    reads_its_own_write: "would not see the command",
    returns_a_call: "return tx.reply_of",
    returns_two_replies: "Return tx.replies_of",
    returns_a_reply_in_a_dict: "Return tx.replies_of",
    drops_a_command_with_options: "Wallet/b.deposit was created but never added",
    branches_on_a_reply: "no value before the commit",
    gives_options: "options of its own",
    adds_a_list: r"Unpack it: tx.add\(\*calls\)",
    adds_a_call_twice: "already awaited, sent or used",
}


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda each: each.__name__)
async def test_a_mistake_in_the_function_is_named_and_nothing_takes_effect(system, mistake):
    async def function(tx):
        tx.add(tx.get(Wallet, "a").deposit(1))
        return await mistake(tx)

    with pytest.raises(TypeError, match=MISTAKES[mistake]):
        await system.transact(function)
    assert await balances(system, "a", "b") == [0, 0]


async def test_a_key_needs_an_anchor_and_a_function_with_a_name_and_types(system):
    async def lies(tx: Transaction) -> int:
        tx.add(tx.get(Wallet, "a").deposit(1))
        return "text"

    with pytest.raises(TypeError, match="needs an anchor"):
        await system.transact(sweep, "ann", idempotency_key="k")
    with pytest.raises(DeclarationError, match="not through a lambda or partial"):
        await keyed(system, partial(sweep, id="ann"))
    with pytest.raises(DeclarationError, match="no return annotation"):
        await keyed(system, drops_a_command)
    with pytest.raises(TypeError, match=r"the result of .*lies"):
        await keyed(system, lies)
    assert await balances(system, "a") == [0]


async def test_the_types_of_transact_need_no_import_at_run_time(system):
    module = {"Wallet": Wallet, "__name__": "shop"}
    source = "async def pay(tx: 'Transaction') -> 'Reply[int]': return tx.reply_of(tx.get(Wallet, 'a').deposit(2))"
    exec(source, module)
    assert await keyed(system, module["pay"]) == 2


async def test_a_transaction_is_not_used_after_its_function_has_returned(system):
    async def leaks(tx):
        return tx

    tx = await system.transact(leaks)
    with pytest.raises(TypeError, match="after the transaction's function has returned"):
        tx.add(tx.get(Wallet, "a").deposit(1))


async def test_64_reads_and_calls_fit_beside_the_anchor(system):
    async def wide(tx: Transaction, reads: int) -> int:
        found = await asyncio.gather(*(tx.get(Wallet, f"r{n}").balance() for n in range(reads)))
        tx.add(*(tx.get(Wallet, f"w{n}").deposit(1) for n in range(32)))
        return len(found)

    assert await keyed(system, wide, 32) == 32
    assert await keyed(system, wide, 32) == 32
    with pytest.raises(ValueError, match="at most 64 calls"):
        await system.transact(wide, 33)
