"""Calls between two releases of an application, in a simulated cluster."""

import asyncio
from functools import cache

import pytest

from actorkit.errors import CallMismatch, Rejected, Unavailable, UnreadableReply
from actorkit.testing import Release
from tests.readmodel.shop import every, settled

BANK = """
from dataclasses import dataclass
from actorkit import *

class Paid(Event):
    amount: int

class Money(State):
    balance: int = 0

    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.balance += event.amount

@dataclass
class Note:
    text: str = ""

class Short(Rejected):
    missing = 0

    def __init__(self, by: int) -> None:
        self.missing = by

class Account(PersistentActor[Money, Paid]):
    @command
    def pay(self, paid: Paid, note: Note | None = None) -> Paid:
        self.emit(paid)
        return paid

    @command
    def close(self) -> Money:
        return self.state

    @command
    def take(self) -> None:
        raise Short(3)

    @query
    def read(self) -> Money:
        return self.state

@workflow
async def audit(run: Run) -> int:
    money = await run.get(Account, "0").close()
    try:
        await run.get(Account, "0").take()
    except Short:
        await run.wait(str)
    return money.balance

@workflow
async def closing(run: Run, id: str) -> str:
    return str(await run.get(Account, id).close())

@dataclass
class Seen:
    room: str = ""

online = Presence("online", Seen)
"""
UP = 'upcasts(Paid, version=1)(lambda old: {"amount": old["amount"] * 100})\n'
DOWN = 'downcasts(Paid, version=1)(lambda new: {"amount": new["amount"] // 100})\n'
VERSION_2 = BANK.replace("(Event)", "(Event, version=2)")
SOURCES = {
    "old": BANK,
    "reply": BANK.replace("balance", "cents"),
    "argument": BANK.replace("text:", "body:"),
    "parameter": BANK.replace("note:", "memo:"),
    "rejection": BANK.replace("missing", "lacking"),
    "presence": BANK.replace("room", "place"),
    "upcaster": VERSION_2 + UP,
    "casters": VERSION_2 + UP + DOWN,
    "wider": BANK.replace("Money:\n        return self.state", "Money | None:\n        return None"),
    "both": BANK.replace("balance: int = 0", "balance: int = 0; cents: int = 0").replace(
        "+= event.amount", "+= event.amount; self.cents = self.balance"
    ),
}
IDS = [str(number) for number in range(8)]


@pytest.fixture(scope="module")
def load(tmp_path_factory):
    @cache
    def load(name):
        folder = tmp_path_factory.mktemp(name)
        (folder / "changing_bank.py").write_text(SOURCES[name])
        return Release("changing_bank", at=folder)

    return load


@pytest.fixture
def old(load):
    return load("old")


@pytest.fixture
def both(load):
    return load("both")


@pytest.fixture
def new(load, change):
    return load(change)


async def mixed(simulated_cluster, old, new):
    """Return a cluster whose first node is old and whose second is new, and an account that each of them owns."""
    cluster = await simulated_cluster(old, nodes=2, shards=4)
    await cluster.deploy(new, "node-2")
    await settled(cluster)
    system = cluster.node("node-1").system
    await every(lambda: all(system.owner_of(old.Account, id) for id in IDS))
    owned = {system.owner_of(old.Account, id).name: id for id in IDS}
    return cluster, owned["node-1"], owned["node-2"]


@pytest.mark.verifies("P16")
@pytest.mark.parametrize(
    ("change", "names"),
    [
        ("reply", r"Account.read.*Money.balance.*Money.cents"),
        pytest.param("argument", r"Account.pay.*Note.text.*Note.body", marks=pytest.mark.thorough),
        pytest.param("parameter", r"Account.pay.*note.*memo", marks=pytest.mark.thorough),
        pytest.param("rejection", r"Short.*lacking.*missing", marks=pytest.mark.thorough),
        pytest.param("upcaster", r"Paid.*@downcasts", marks=pytest.mark.thorough),
    ],
)
async def test_an_incompatible_release_does_not_start_beside_the_old_one(simulated_cluster, old, new, names):
    cluster = await simulated_cluster(old, nodes=2, shards=2)
    await settled(cluster)
    with pytest.raises(CallMismatch, match=names) as raised:
        await cluster.deploy(new)
    assert "two steps" in str(raised.value)
    # A killed node is still listed, and must not count.
    cluster.crash("node-2")
    await cluster.deploy(new)


@pytest.mark.thorough
async def test_only_one_node_of_a_release_describes_its_calls(simulated_cluster, old):
    cluster = await simulated_cluster(old, nodes=3, shards=2)
    await settled(cluster)
    await every(lambda: sum("interface" in node.system.clustering.cluster.facts for node in cluster.world.nodes) == 1)


@pytest.mark.thorough
async def test_a_compatible_release_deploys_and_rolls_back(simulated_cluster, old, both):
    cluster, on_old, on_new = await mixed(simulated_cluster, old, both)
    await cluster.on(old, lambda system: system.get(old.Account, on_new).pay(old.Paid(7)))
    await cluster.on(both, lambda system: system.get(both.Account, on_old).pay(both.Paid(7)))
    assert await cluster.on(old, lambda system: system.get(old.Account, on_new).read()) == old.Money(7)
    assert await cluster.on(both, lambda system: system.get(both.Account, on_old).read()) == both.Money(7, 0)
    await cluster.deploy(both)
    await cluster.deploy(old)


@pytest.mark.thorough
@pytest.mark.parametrize("change", ["reply"])
async def test_a_field_is_renamed_in_two_steps(simulated_cluster, old, both, new):
    cluster, id, _ = await mixed(simulated_cluster, old, both)
    await cluster.on(old, lambda system: system.get(old.Account, id).pay(old.Paid(7)))
    await cluster.deploy(both)
    await cluster.deploy(new, "node-2")
    assert await cluster.on(new, lambda system: system.get(new.Account, id).read()) == new.Money(cents=7)


@pytest.mark.verifies("P16")
@pytest.mark.parametrize("change", ["casters"])
async def test_events_in_calls_pass_through_their_casters(simulated_cluster, old, new):
    cluster, on_old, on_new = await mixed(simulated_cluster, old, new)

    async def pay_twice(system, release, id, amount):
        pay = system.get(release.Account, id).pay
        paid = release.Paid(amount)
        for _ in range(2):
            assert await pay.options(idempotency_key="k")(paid) == paid
            assert await system.atomically(pay(paid), idempotency_key="t") == (paid,)

    await cluster.on(old, lambda system: pay_twice(system, old, on_new, 7))
    await cluster.on(new, lambda system: pay_twice(system, new, on_old, 700))
    assert await cluster.on(old, lambda system: system.get(old.Account, on_old).read()) == old.Money(14)
    assert await cluster.on(new, lambda system: system.get(new.Account, on_new).read()) == new.Money(1400)


@pytest.mark.parametrize("change", ["wider"])
async def test_an_unreadable_reply_says_whether_the_call_had_an_effect(simulated_cluster, old, new):
    cluster, _, id = await mixed(simulated_cluster, old, new)

    async def calls(system):
        account = system.get(old.Account, id)
        for method, error in (account.read, Unavailable), (account.close, UnreadableReply):
            with pytest.raises(error, match="return type"):
                await method()
            with pytest.raises(error, match="return type"):
                await system.atomically(method())
        assert await account.pay(old.Paid(1)) == old.Paid(1)

    await cluster.on(old, calls)


async def keyed(cluster, release, name):
    """Return the results of a keyed command, and of a keyed transaction with that command."""

    async def calls(system):
        method = getattr(system.get(release.Account, "0"), name)
        transaction = system.atomically(method(), idempotency_key="t")
        return await asyncio.gather(method.options(idempotency_key="k")(), transaction, return_exceptions=True)

    return await cluster.on(release, calls)


@pytest.mark.parametrize("change", ["reply"])
async def test_a_stored_reply_is_never_misread(simulated_cluster, old, new):
    cluster = await simulated_cluster(old, shards=2)
    await cluster.on(old, lambda system: system.get(old.Account, "0").pay(old.Paid(7)))
    await keyed(cluster, old, "close")
    await cluster.deploy(new)
    for error in await keyed(cluster, new, "close"):
        assert isinstance(error, UnreadableReply)
        assert "Money.cents" in str(error)
    await cluster.deploy(old)
    assert await keyed(cluster, old, "close") == [old.Money(7), (old.Money(7),)]


@pytest.mark.thorough
@pytest.mark.parametrize("change", ["rejection"])
async def test_a_stored_rejection_is_never_misread(simulated_cluster, old, new):
    cluster = await simulated_cluster(old, shards=2)
    await settled(cluster)
    assert all(isinstance(error, Rejected) for error in await keyed(cluster, old, "take"))
    await cluster.deploy(new)
    for error in await keyed(cluster, new, "take"):
        assert isinstance(error, Unavailable)
        assert "lacking" in str(error)


@pytest.mark.thorough
@pytest.mark.parametrize("change", ["reply", "rejection"])
async def test_a_run_whose_stored_reply_would_be_misread_is_held(simulated_cluster, old, new):
    async def reaches(system, release, phase):
        async with asyncio.timeout(60):
            while (await system.get(release.audit, "a").status()).phase != phase:
                await asyncio.sleep(0.1)

    cluster = await simulated_cluster(old, shards=2)
    cluster.allow_errors("workflow.held.*(Money.cents|lacking)")
    await cluster.on(old, lambda system: system.get(old.audit, "a").start())
    await cluster.on(old, lambda system: reaches(system, old, "waiting"))
    await cluster.deploy(new)
    await cluster.on(new, lambda system: system.get(new.audit, "a").signal("go"))
    await cluster.on(new, lambda system: reaches(system, new, "held"))


@pytest.mark.thorough
@pytest.mark.parametrize("change", ["presence"])
async def test_a_presence_leaves_out_entries_with_a_renamed_field(simulated_cluster, old, new):
    cluster, _, _ = await mixed(simulated_cluster, old, new)

    async def write(system):
        old.online.set(system, "ann", old.Seen("lobby"), ttl_s=600)

    async def read(system):
        view = system.view(new.online)
        await every(lambda: "Seen.place" in (view.incomplete or ""))
        assert len(view) == 0

    await cluster.on(old, write)
    await cluster.on(new, read)


@pytest.mark.thorough
@pytest.mark.parametrize("change", ["wider"])
async def test_a_run_waits_for_a_release_that_can_read_a_reply(simulated_cluster, old, new):
    cluster, _, on_new = await mixed(simulated_cluster, old, new)
    node = cluster.node("node-1").system
    id = next(id for id in IDS if node.owner_of(old.closing.runs, id) == node.node)
    await cluster.on(old, lambda system: system.get(old.closing, id).start(on_new))
    await asyncio.sleep(30)
    await cluster.deploy(new)
    assert await cluster.on(new, lambda system: asyncio.wait_for(system.get(new.closing, id).result(), 600)) == "None"
