"""``transact`` refuses calls that bypass it, and reports ambiguous keys and the cause of its starvation."""

import asyncio
import linecache
from contextlib import suppress
from functools import partial, wraps

import pytest
from structlog.testing import capture_logs

from actorkit import (
    IdempotencyKeyReused,
    OutcomeUnknown,
    Run,
    ShardedActor,
    Transaction,
    Unavailable,
    command,
    workflow,
    writes,
)
from tests.transactions.bank import TooLittle, Wallet


@pytest.fixture
def logs():
    with capture_logs() as captured:
        yield captured


def warned(logs, event):
    """Returns the source text of the line that each warning names."""
    places = [each["line"].rpartition(":") for each in logs if each["event"] == f"transaction.{event}"]
    return [linecache.getline(file, int(number)).strip() for file, _, number in places]


async def fee(tx: Transaction) -> None:
    tx.add(tx.get(Wallet, "bank").deposit(1))


async def peek(tx: Transaction) -> int:
    return await tx.get(Wallet, "bank").balance()


@workflow(name="transactions.tip")
async def tip(run: Run) -> None:
    await run.get(Wallet, "a").deposit(1)


class Teller(ShardedActor, name="transactions.Teller"):
    @command
    async def pay(self) -> None:
        await self.system.get(Wallet, "a").deposit(1)


OUTSIDE = {
    "query": lambda system: system.get(Wallet, "a").balance(),
    "command": lambda system: system.get(Wallet, "a").deposit(1),
    "atomically": lambda system: system.atomically(system.get(Wallet, "a").deposit(1)),
    "transact": lambda system: system.transact(fee),
    "workflow": lambda system: system.get(tip, "t").start(),
    "sharded actor": lambda system: system.get(Teller, "t").pay(),
}


@pytest.mark.parametrize("kind", OUTSIDE)
async def test_an_outside_call_is_refused_and_nothing_commits(actor_system, kind):
    system = await actor_system(Wallet, Teller)

    async def function(tx):
        await fee(tx)
        with suppress(TypeError):
            await OUTSIDE[kind](system)

    with pytest.raises(TypeError, match="without tx"):
        await system.transact(function)
    await asyncio.sleep(1)
    assert await system.get(Wallet, "a").balance() == 0
    assert await system.get(Wallet, "bank").balance() == 0


async def test_outside_calls_are_refused_in_tasks_blocks_and_nested_functions(actor_system):
    system = await actor_system(Wallet)
    wallet = system.get(Wallet, "a")

    async def in_tasks(tx):
        await asyncio.gather(wallet.balance(), wallet.deposit(1), return_exceptions=True)

    async def in_a_block(tx):
        with writes():
            await wallet.deposit.begin(1)

    async def nested(tx):
        await system.transact(peek)

    for function in in_tasks, in_a_block, nested:
        with pytest.raises(TypeError, match="without tx"):
            await system.transact(function)
    assert await wallet.balance() == 0


async def test_a_task_cannot_keep_a_command_of_a_rejected_transaction(actor_system):
    system = await actor_system(Wallet)
    tasks = []

    async def pay(tx):
        tasks.append(asyncio.create_task(system.get(Wallet, "shop").deposit(5)))
        tx.add(tx.get(Wallet, "buyer").withdraw(5))

    with pytest.raises((TooLittle, TypeError)):
        await system.transact(pay)
    with pytest.raises(TypeError, match="without tx"):
        await tasks[0]
    assert await system.get(Wallet, "shop").balance() == 0


async def test_a_transaction_does_not_commit_without_the_refused_command_of_its_task(actor_system):
    system = await actor_system(Wallet)
    buyer = system.get(Wallet, "buyer")
    await buyer.deposit(5)
    tasks = []

    async def pay(tx):
        tx.add(tx.get(Wallet, "buyer").withdraw(5))
        tasks.append(asyncio.create_task(system.get(Wallet, "shop").deposit(5)))

    with pytest.raises(TypeError, match="without tx"):
        await system.transact(pay)
    with pytest.raises(TypeError, match="without tx"):
        await tasks[0]
    assert await buyer.balance() == 5


async def test_calls_through_tx_beside_it_and_after_it_are_allowed(actor_system):
    system = await actor_system(Wallet)
    wallet = system.get(Wallet, "a")
    tasks = []

    async def deposit_after(delay_s):
        with writes():
            await asyncio.sleep(delay_s)
            await wallet.deposit(1)
            await system.transact(peek)

    async def function(tx):
        tasks.append(asyncio.create_task(deposit_after(3)))
        await asyncio.gather(peek(tx), tx.get(Wallet, "b").balance(), asyncio.sleep(2))
        await fee(tx)
        tx.add(wallet.deposit(1))

    tasks.append(asyncio.create_task(deposit_after(1)))
    await system.transact(function)
    await asyncio.gather(*tasks)
    assert await wallet.balance() == 3


class Charge:
    @staticmethod
    async def execute(tx: Transaction) -> None:
        tx.add(tx.get(Wallet, "a").withdraw(5))


class Refund:
    @staticmethod
    async def execute(tx: Transaction) -> None:
        tx.add(tx.get(Wallet, "a").deposit(5))

    async def bound(self, tx: Transaction) -> None: ...


def keyed(system, function, anchor="a"):
    return system.transact(function, idempotency_key="k", anchor=system.get(Wallet, anchor))


@pytest.mark.parametrize("anchor", ["a", "order"])
@pytest.mark.parametrize(("cents", "left"), [(8, 3), (1, 1)])
async def test_another_function_of_the_same_name_is_a_reuse_of_the_key(actor_system, logs, anchor, cents, left):
    system = await actor_system(Wallet)
    await system.get(Wallet, "a").deposit(cents)
    for _ in range(2):
        with suppress(TooLittle):
            await keyed(system, Charge.execute, anchor)
        with pytest.raises(IdempotencyKeyReused, match=r"Charge\.execute.*Refund\.execute"):
            await keyed(system, Refund.execute, anchor)
    assert await system.get(Wallet, "a").balance() == left
    assert warned(logs, "key_is_ambiguous") == []


async def test_a_retry_is_answered_after_a_deploy_has_moved_its_function(simulated_cluster, monkeypatch):
    cluster = await simulated_cluster(Wallet)
    await keyed(cluster, fee)
    cluster.crash("node-1")
    await cluster.heal()
    monkeypatch.setattr(fee, "__module__", "moved")
    with capture_logs() as logs:
        await cluster.surely(lambda: keyed(cluster, fee))
    assert await cluster.get(Wallet, "bank").balance() == 1
    assert warned(logs, "key_is_ambiguous") == ["async def fee(tx: Transaction) -> None:"]


async def test_values_that_a_key_cannot_cover_are_logged_once(actor_system, logs):
    system = await actor_system(Wallet)

    def functions(cents, inner):
        async def closure(tx: Transaction) -> int:
            return cents

        async def default(tx: Transaction, cents: int = cents) -> None: ...

        @wraps(inner)
        async def decorated(tx):
            await inner(tx)

        return closure, default, decorated, Refund().bound

    for cents in (1, 2):
        for function in functions(cents, fee):
            await keyed(system, function, anchor=function.__name__)
    named = [each["function"] for each in logs if each["event"] == "transaction.key_is_ambiguous"]
    assert named == ["closure", "default", "bound"]


def traced(function):
    @wraps(function)
    async def wrapper(tx):
        await function(tx)

    return wrapper


async def charge(tx: Transaction, cents: int = 1) -> None: ...


@pytest.mark.parametrize("function", [traced(Refund().bound), wraps(charge)(partial(charge, cents=2))])
async def test_values_behind_a_wrapper_are_logged_too(actor_system, logs, function):
    await keyed(await actor_system(Wallet), function)
    assert len(warned(logs, "key_is_ambiguous")) == 1


@pytest.mark.parametrize("slowness", [0, 0.05, 0.1])
@pytest.mark.parametrize("think_s", [0.05, 0.7])
async def test_a_starved_transaction_names_the_entity_wherever_its_time_ends(simulated_cluster, think_s, slowness):
    cluster = await simulated_cluster(Wallet)
    await cluster.transact(fee)
    cluster.begin("slow_store", intensity=slowness)

    async def write():
        while True:
            await cluster.get(Wallet, "bank").deposit(1)
            await asyncio.sleep(0.02)

    async def starved(tx):
        await peek(tx)
        await asyncio.sleep(think_s)
        await fee(tx)

    writer = asyncio.create_task(write())
    with pytest.raises((Unavailable, OutcomeUnknown), match=r"Wallet/bank\.balance.*commands decide"):
        await cluster.transact(starved, deadline_s=3)
    writer.cancel()
