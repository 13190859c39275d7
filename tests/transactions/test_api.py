"""Plain use of ``atomically``: results, rejections, keys, snapshots and wrong arguments."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from actorkit import (
    ActorSystem,
    Client,
    Event,
    HandlerFailed,
    IdempotencyKeyReused,
    PersistentActor,
    Run,
    State,
    applies,
    atomically,
    command,
    query,
    workflow,
)
from actorkit.errors import ValueTooLarge
from actorkit.persistence.records import decode_metadata
from tests.support.tiers import slow
from tests.support.waiting import until
from tests.transactions.bank import NotYet, TooLittle, Wallet


@pytest.fixture
async def system():
    async with ActorSystem("memory://", entities=[Wallet], shards=8, operations="") as started:
        yield started


async def wallets(system, **cents):
    for name, amount in cents.items():
        if amount:
            await system.get(Wallet, name).deposit(amount)
    return [system.get(Wallet, name) for name in cents]


async def heads(system):
    return [each.head for each in await system.store.status()]


@pytest.mark.verifies("P24")
@pytest.mark.parametrize("engine", ["sqlite", slow("postgres")])
async def test_a_transfer_between_two_nodes_is_durable_and_takes_effect_once(engine, tmp_path, request):
    url = f"sqlite:///{tmp_path}/bank.db"
    if engine == "postgres":
        server = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    names = [f"w{n}" for n in range(12)]

    def pay_all(node):
        calls = [node.get(Wallet, name).deposit(1) for name in names]
        return node.atomically(node.get(Wallet, "payer").withdraw(12), *calls, idempotency_key="t1")

    async with AsyncExitStack() as stack:
        one, two = [
            await stack.enter_async_context(ActorSystem(url, name=name, entities=[Wallet], shards=8, operations=""))
            for name in ("one", "two")
        ]
        await until(lambda: one.region.served_shards and two.region.served_shards)
        await one.get(Wallet, "payer").deposit(20)
        assert await pay_all(one) == await pay_all(two) == (8, *[1] * 12)
    async with ActorSystem(url, entities=[Wallet], operations="") as again:
        assert await pay_all(again) == (8, *[1] * 12)
        assert await again.atomically(*(again.get(Wallet, name).balance() for name in ["payer", *names])) == (
            8,
            *[1] * 12,
        )


async def test_calls_on_one_entity_see_each_other_in_the_written_order(system):
    bob, alice = await wallets(system, bob=0, alice=10)
    calls = bob.balance(), alice.withdraw(4), bob.deposit(4), bob.withdraw(1), alice.notes(), bob.balance()
    assert await atomically(*calls) == (0, 6, 4, 3, [], 3)


@pytest.mark.parametrize("key", [None, "t1"])
@pytest.mark.parametrize("poor", ["a", "m", "z"])
@pytest.mark.parametrize("how", ["withdraw", "overdraw"])
async def test_one_rejection_aborts_all_and_names_its_call(system, poor, how, key):
    b, y, empty = await wallets(system, b=5, y=5, **{poor: 1})
    with pytest.raises(TooLittle) as caught:
        await atomically(y.deposit(1), b.tell("y", "hello"), getattr(empty, how)(2), b.close(), idempotency_key=key)
    assert (caught.value.call_index, caught.value.details) == (2, {"has": 1})
    assert await atomically(b.balance(), y.balance(), empty.balance(), y.notes()) == (5, 5, 1, [])
    assert [len(await system.store.read_stream(f"transactions.Wallet/{n}", after=0, limit=9)) for n in "by"] == [1, 1]


@pytest.mark.parametrize("key", [None, "t1"])
async def test_the_first_rejection_in_the_written_order_counts(system, key):
    a, m, z = await wallets(system, a=1, m=2, z=3)
    with pytest.raises(TooLittle) as caught:
        await atomically(m.deposit(1), z.withdraw(9), a.withdraw(9), m.withdraw(9), idempotency_key=key)
    assert (caught.value.call_index, caught.value.details) == (1, {"has": 3})


async def test_a_key_repeats_its_rejection_unless_that_is_not_remembered(system):
    alice, bob = await wallets(system, alice=0, bob=0)
    for _ in range(2):
        with pytest.raises(TooLittle) as caught:
            await atomically(bob.deposit(5), alice.withdraw(5), idempotency_key="t1")
        assert caught.value.call_index == 1
        await alice.deposit(5)
    with pytest.raises(NotYet):
        await atomically(bob.deposit(1), alice.need(11), idempotency_key="t2")
    await alice.deposit(1)
    assert await atomically(bob.deposit(1), alice.need(11), idempotency_key="t2") == (1, None)


async def test_concurrent_copies_with_one_key_take_effect_once(system):
    alice, bob = await wallets(system, alice=100, bob=0)
    copies = [atomically(alice.withdraw(5), bob.deposit(5), idempotency_key="t1") for _ in range(20)]
    assert await asyncio.gather(*copies) == [(95, 5)] * 20
    assert await bob.balance() == 5


async def test_a_key_cannot_be_reused_on_any_of_its_entities(system):
    alice, bob, carol, aaron = await wallets(system, alice=100, bob=0, carol=0, aaron=9)
    await atomically(alice.withdraw(5), bob.deposit(5), idempotency_key="t1")
    await carol.deposit.options(idempotency_key="c1")(1)
    for key, calls in (
        ("t1", (alice.withdraw(5), bob.deposit(6))),
        ("t1", (bob.deposit(5), alice.withdraw(5))),
        ("t1", (alice.withdraw(5), carol.deposit(5))),
        ("t1", (aaron.withdraw(5), bob.deposit(5))),
        ("c1", (aaron.withdraw(5), carol.deposit(1))),
    ):
        with pytest.raises(IdempotencyKeyReused):
            await atomically(*calls, idempotency_key=key)
    with pytest.raises(IdempotencyKeyReused):
        await bob.deposit.options(idempotency_key="t1")(5)
    assert await atomically(alice.balance(), bob.balance(), carol.balance(), aaron.balance()) == (95, 5, 1, 9)
    assert await atomically(aaron.withdraw(5), carol.deposit(5), idempotency_key="t1") == (4, 6)


async def test_a_key_survives_a_deploy_that_adds_a_parameter(actor_system):
    class Counted(Event, name="transactions.Counted"): ...

    class Count(State):
        n: int = 0

        @applies(Counted)
        def count(self, event: Counted) -> None:
            self.n += 1

    class Old(PersistentActor[Count, Counted], name="counter"):
        @command
        def add(self, why: str) -> int:
            self.emit(Counted())
            return self.state.n

    class New(PersistentActor[Count, Counted], name="counter"):
        @command
        def add(self, why: str, by: str = "nobody") -> int:
            self.emit(Counted())
            return self.state.n

    journal = None
    for cls in (Old, New):
        system = await actor_system(cls, journal=journal)
        calls = [system.get(cls, name).add("because") for name in "ab"]
        assert await atomically(*calls, idempotency_key="t1") == (1, 1)
        # The state's class is local, so it cannot be copied, and an abort recovers it from the journal.
        with pytest.raises(TooLittle):
            await atomically(system.get(cls, "a").add("no"), system.get(Wallet, "w").withdraw(1))
        assert await system.get(cls, "c").add("") == (1 if cls is Old else 2)
        await system.stop()
        journal = system.store


async def test_a_rollback_does_not_run_post_init_twice(system):
    await system.get(Doubling, "d").add()
    with pytest.raises(TooLittle):
        await atomically(system.get(Doubling, "d").add(), system.get(Wallet, "w").withdraw(1))
    assert await system.get(Doubling, "d").value() == 3


class Added(Event, name="transactions.Added"): ...


class Doubled(State):
    n: int = 1

    def __post_init__(self):
        self.n *= 2

    @applies(Added)
    def add(self, event: Added) -> None:
        self.n += 1


class Doubling(PersistentActor[Doubled, Added], name="transactions.Doubling"):
    @command
    def add(self) -> None:
        self.emit(Added())

    @query
    def value(self) -> int:
        return self.state.n

    @command
    def nest(self) -> None:
        self.send(atomically(self.add(), self.get(Wallet, "w").deposit(1)))


@pytest.mark.parametrize("broken", ["a", "z"])
async def test_a_failing_handler_aborts_all(system, broken):
    m, other = await wallets(system, m=5, **{broken: 7})
    with pytest.raises(HandlerFailed) as caught:
        await atomically(m.withdraw(5), other.crash(), idempotency_key="t1")
    assert caught.value.call_index == 1
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    assert await atomically(m.balance(), other.balance()) == (5, 7)


@pytest.mark.parametrize("key", [None, "t1"])
@pytest.mark.parametrize("broken", ["a", "z"])
async def test_a_rejection_guards_the_calls_after_it(system, broken, key):
    m, other = await wallets(system, m=5, **{broken: 7})
    with pytest.raises(TooLittle):
        await atomically(m.withdraw(6), other.crash(), idempotency_key=key)
    assert system.region.services.counters.handler_failures == 0
    with pytest.raises(HandlerFailed):
        await atomically(other.crash(), m.withdraw(6), idempotency_key=key and "t2")
    assert await atomically(m.balance(), other.balance()) == (5, 7)


async def test_a_stopping_system_finishes_its_transactions(system):
    def transfer(n):
        return atomically(system.get(Wallet, f"a{n}").deposit(-1), system.get(Wallet, f"b{n}").deposit(1))

    await system.served()
    begun = [system.region.begin(transfer(n)) for n in range(20)]
    await system.stop()
    assert await asyncio.gather(*begun) == [(-1, 1)] * 20


async def test_messages_reminders_and_deletions_are_part_of_it(actor_system):
    system = await actor_system(Wallet)
    a, b, c, z = await wallets(system, a=3, b=0, c=0, z=0)
    await a.note_later("lost with the deletion", 5)
    calls = a.close(), b.tell("a", "message"), c.note_later("reminder", 60), z.deposit(3)
    assert await atomically(*calls) == (3, None, None, 3)
    await until(c.notes)
    assert await atomically(a.balance(), a.notes(), c.notes()) == (0, ["message"], ["reminder"])


async def test_a_call_that_changes_nothing_does_not_bring_a_deleted_entity_back(system):
    a, z = await wallets(system, a=3, z=3)
    await atomically(a.close(), z.close())
    await atomically(a.balance(), system.get(Wallet, "m").deposit(1), z.need(0))
    for name in "az":
        events = await system.store.read_stream(f"transactions.Wallet/{name}", after=0, limit=9)
        assert events[-1].type == "actorkit.Deleted"


async def test_queries_alone_write_nothing(system):
    alice, bob = await wallets(system, alice=7, bob=0)
    before = await heads(system)
    features = await system.store.features()
    assert await atomically(alice.balance(), bob.notes()) == (7, [])
    assert await heads(system) == before
    assert await system.store.features() == features


async def test_the_reply_follows_the_appends_of_all_entities(system):
    names = [f"w{n:02}" for n in range(64)]
    await atomically(system.get(Wallet, "first").deposit(1))
    commits = system.writer.batches
    assert await atomically(*(system.get(Wallet, name).deposit(1) for name in names)) == (1,) * 64
    assert sum(await heads(system)) == 65
    assert await system.store.read_promises(range(8), after=(-1, ""), limit=1) == []
    assert system.writer.batches - commits < 64


async def test_a_cancelled_caller_does_not_stop_it(system):
    alice, bob = await wallets(system, alice=5, bob=0)
    system.region.begin(atomically(alice.withdraw(5), bob.deposit(5))).cancel()
    await until(bob.balance)
    assert await alice.balance() == 0


@workflow
async def nothing(run: Run) -> None: ...


async def test_wrong_arguments_fail_at_once_and_do_nothing(system):
    alice, bob = await wallets(system, alice=5, bob=0)
    used, twice = alice.balance(), alice.deposit(1)
    await used
    async with ActorSystem("memory://", entities=[Wallet], operations="") as other:
        for error, hint, calls, options in (
            (ValueError, "not 0", (), {}),
            (ValueError, "not 65", [alice.deposit(1) for _ in range(65)], {}),
            (TypeError, r"\*calls", ([],), {}),
            (TypeError, "Argument 1.* int", (alice.deposit(1), 5), {}),
            (TypeError, "Argument 0.* Method", (alice.deposit,), {}),
            (TypeError, "coroutine", (alice.deposit(1), asyncio.sleep(0)), {}),
            (TypeError, "already", (used,), {}),
            (TypeError, "Argument 1.*already", (twice, twice), {}),
            (TypeError, "options", (alice.deposit.options(idempotency_key="k")(1),), {}),
            (TypeError, "itself", (atomically(alice.deposit(1)), bob.deposit(1)), {}),
            (TypeError, "another system", (alice.deposit(1), other.get(Wallet, "bob").deposit(1)), {}),
            (TypeError, "self.send", (system.get(nothing, "r").start(),), {}),
            (TypeError, "key", (alice.balance(),), {"idempotency_key": "k"}),
            (TypeError, "str", (alice.deposit(1),), {"idempotency_key": 1}),
            (ValueError, "deadline_s", (alice.deposit(1),), {"deadline_s": 0}),
            (ValueTooLarge, "1,000,000", (alice.note("x" * 600_000), bob.note("x" * 600_000)), {}),
        ):
            with pytest.raises(error, match=hint):
                atomically(*calls, **options)
    with pytest.raises(HandlerFailed, match="transaction"):
        await system.get(Doubling, "d").nest()
    assert await alice.balance() == 5


async def test_a_transaction_that_grows_too_large_is_aborted(system):
    alice, bob = await wallets(system, alice=5, bob=0)
    with pytest.raises(HandlerFailed, match="1,000,000"):
        await atomically(alice.note("x" * 200_000), bob.note("x" * 200_000))
    await bob.note("x" * 260_000)
    with pytest.raises(HandlerFailed, match="256,000"):
        await atomically(alice.note("lost"), bob.notes())
    assert await atomically(alice.notes(), bob.notes()) == ([], ["x" * 260_000])


def test_a_client_runs_transactions():
    with Client(lambda: ActorSystem("memory://", entities=[Wallet], operations="")) as client:
        alice, bob = client.get(Wallet, "alice"), client.get(Wallet, "bob")
        assert client.atomically(alice.deposit(7), alice.withdraw(5), bob.deposit(5), idempotency_key="t") == (7, 2, 5)
        assert client(atomically(alice.balance(), bob.balance())) == (2, 5)
        with pytest.raises(TooLittle) as caught:
            client.atomically(bob.deposit(5), alice.withdraw(5))
        assert caught.value.call_index == 1


async def test_an_event_names_only_the_commands_that_emitted_events(system):
    a, b = await wallets(system, a=5, b=5)
    await atomically(a.balance(), a.withdraw(1), a.balance(), b.deposit(2), b.withdraw(1), b.deposit(1))
    records = await system.store.read_logs(dict.fromkeys(range(system.store.shards), (0, 9)))
    names = {(each.stream[-1], decode_metadata(each.metadata).handler) for each in records if each.sequence > 1}
    assert names == {("a", "withdraw"), ("b", "deposit+withdraw")}


class Caching(Wallet, name="transactions.Caching"):
    def __init__(self) -> None:
        self._by_version: dict[int, int] = {}

    @query
    def cached(self) -> int:
        return self._by_version.setdefault(self.version, self.state.cents)


@pytest.mark.parametrize("key", [None, "t1"])
async def test_a_rollback_discards_what_the_instance_has_derived_from_the_state(system, key):
    caching, empty = system.get(Caching, "c"), system.get(Wallet, "w")
    with pytest.raises(TooLittle):
        await atomically(caching.deposit(100), caching.cached(), empty.withdraw(100), idempotency_key=key)
    await caching.deposit(1)
    assert await caching.cached() == 1
