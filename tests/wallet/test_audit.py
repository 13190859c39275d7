"""The audit is loud when money is missing, and when there is too much."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.journal.records import ShardStatus
from examples.wallet.audit import Audit, Sums
from examples.wallet.domain import Wallet, transfer

pytestmark = pytest.mark.thorough


@pytest.fixture
async def system() -> AsyncIterator[ActorSystem]:
    async with ActorSystem(entities=[Wallet, transfer.runs]) as system:
        await system.get(Wallet, "ann").deposit(100)
        yield system


async def loses_money(system: ActorSystem) -> None:
    await system.get(Wallet, "ann").move("no such transfer", -30)


async def makes_money(system: ActorSystem) -> None:
    await system.get(transfer, "t-1")("ann", "bob", 30)
    await system.get(Wallet, "bob").move("t-1", 30)


async def posts_one_half(system: ActorSystem) -> None:
    await system.get(Wallet, "ann").post("p-1", "bob", -30)


async def posts_unequal_halves(system: ActorSystem) -> None:
    ann, bob = system.get(Wallet, "ann"), system.get(Wallet, "bob")
    await system.atomically(ann.post("p-1", "bob", -30), bob.post("p-1", "ann", 31))


@pytest.mark.parametrize(
    ("mistake", "missing"), [(loses_money, 30), (makes_money, -30), (posts_one_half, 30), (posts_unequal_halves, -1)]
)
async def test_money_that_no_transfer_under_way_has_moved_is_reported(
    system: ActorSystem, mistake: Callable[[ActorSystem], Awaitable[None]], missing: int
) -> None:
    audit = Audit(system)
    assert (await audit.sums()).missing == 0
    await mistake(system)
    assert (await audit.sums()).missing == missing
    assert (await Audit(system).sums()).missing == missing  # also by one that begins now

    with capture_logs() as logs:
        auditing = asyncio.create_task(audit.run())
        async with asyncio.timeout(10):
            while not logs:
                await asyncio.sleep(0)
        auditing.cancel()
    assert [(line["log_level"], line["event"], line["cents"]) for line in logs] == [
        ("critical", "wallet.money_missing", missing)
    ]


@pytest.mark.parametrize("late", [["wallet/ann"], ["wallet/bob"], ["wallet/bob", "wallet-transfer/t-1"]])
async def test_no_money_is_missing_because_one_partition_reported_its_positions_earlier(
    system: ActorSystem, late: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    before = await system.shards()
    await system.get(transfer, "t-1")("ann", "bob", 30)
    mixed = await system.shards()
    for shard in (shard_of(stream, len(before)) for stream in late):
        mixed[shard] = before[shard]

    async def shards_once() -> list[ShardStatus]:
        monkeypatch.undo()
        return mixed

    monkeypatch.setattr(system, "shards", shards_once)
    assert await Audit(system).sums() == Sums(deposited=100, in_wallets=100, in_transfers=0)
