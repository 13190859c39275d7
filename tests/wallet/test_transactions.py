"""Transactions and snapshots over HTTP, and the audit of a journal that has half of a transaction."""

import asyncio
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from random import Random

import pytest

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import Append
from actorkit.journal.records import AppendResult
from examples.wallet.audit import Audit, Sums
from examples.wallet.domain import Wallet, pay
from tests.support.postgres import PostgresServer
from tests.support.waiting import until
from tests.wallet.nodes import Answer, node


async def test_a_transaction_moves_money_once_or_not_at_all(tmp_path: Path) -> None:
    async with node(f"sqlite:///{tmp_path}/wallet.db", "n1") as wallet:
        await wallet.deposit("1", "ann", "100.00")
        await wallet.deposit("1", "rich", "999999.99")
        answers = await asyncio.gather(*(wallet.pay("1", "ann", "bob", "30.10") for _ in range(5)))
        assert answers == [(200, {"transaction_id": "1", "wallet": "ann", "balance": "69.90"})] * 5

        rejected = [
            await wallet.pay("1", "ann", "bob", "30.11"),
            await wallet.pay("1", "rich", "bob", "30.10"),
            await wallet.pay("2", "ann", "bob", "69.91"),
            await wallet.pay("3", "ann", "rich", "0.02"),
            await wallet.pay("4", "ann", "ann", "1"),
        ]
        assert [(answer.status, answer.body["error"]) for answer in rejected] == [
            (409, "actorkit.idempotency-key-reused"),
            (409, "actorkit.idempotency-key-reused"),
            (409, "not-enough-money"),
            (409, "wallet-full"),
            (400, "invalid-request"),
        ]
        assert (await wallet.get("/balances?wallets=ann,bob,ann&wallets=new")).body == {
            "balances": {"ann": "69.90", "bob": "30.10", "new": "0.00"},
            "total": "100.00",
        }
        assert (await wallet.get("/audit")).body["missing"] == "0.00"

        many = ",".join(f"w{number}" for number in range(64))
        assert len((await wallet.get(f"/balances?wallets={many}")).body["balances"]) == 64
        for query in ("", "?wallets=", "?wallets=ann,,bob", "?wallets=a/b", f"?wallets={many},ann"):
            answer = await wallet.get(f"/balances{query}")
            assert (answer.status, "$.wallets" in answer.body["detail"]) == (400, True), query


class HalfJournal(MemoryJournal):
    """Stores a transaction's commit, and holds back the other wallet's part."""

    def __init__(self) -> None:
        super().__init__()
        self.has_half, self.may_finish = asyncio.Event(), asyncio.Event()

    async def append(self, batch: Sequence[Append]) -> list[AppendResult]:
        if any(append.fulfils for append in batch):
            self.has_half.set()
            await self.may_finish.wait()
        return await super().append(batch)


@pytest.mark.parametrize(("payer", "payee"), [("ann", "bob"), ("bob", "ann")])
async def test_the_audit_waits_for_the_late_half_of_a_transaction(payer: str, payee: str) -> None:
    journal = HalfJournal()
    async with ActorSystem(journal, entities=[Wallet]) as system:
        await system.get(Wallet, payer).deposit(100)
        paying = asyncio.create_task(pay(system, "p-1", payer, payee, 30))
        await journal.has_half.wait()
        audit = Audit(system)
        auditing = asyncio.create_task(audit.sums())
        await until(lambda: audit._halves)
        journal.may_finish.set()
        assert (await auditing, await paying) == (Sums(deposited=100, in_wallets=100, in_transfers=0), 70)


@pytest.mark.long_cases("sqlite")
@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.verifies("P24")
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
async def test_every_snapshot_and_audit_adds_up_while_a_node_dies_between_two_commits(
    engine: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url = f"sqlite:///{tmp_path}/wallet.db"
    if engine == "postgresql":
        server: PostgresServer = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    async with node(url, "n1") as client, node(url, "mortal", dies_after=15) as mortal:
        async with ActorSystem(url, owns=False) as system:
            owners = [shard.owner.partition("#")[0] for shard in await system.shards()]
        owner = {f"w{number}": owners[shard_of(f"wallet/w{number}", len(owners))] for number in range(100)}
        names = [name for home in ("n1", "mortal") for name in [id for id in owner if owner[id] == home][:3]]
        for name in names:
            await client.deposit("d", name, "100")
        expected = dict.fromkeys(names, Decimal(100))

        async def move(worker: int) -> None:
            random, number, after_death = Random(worker), 0, 0
            while after_death < 3:
                number += 1
                after_death += not mortal.process.is_alive()
                (payer, payee), amount = random.sample(names, 2), random.randint(1, 60)
                answer = await client.pay(f"p-{worker}-{number}", payer, payee, str(amount))
                if answer.status == 200:
                    expected[payer] -= amount
                    expected[payee] += amount
                else:
                    assert answer.body["error"] == "not-enough-money"

        async def watch(path: str) -> list[Answer]:
            answers = [await client.get(path)]
            while not moving.done():
                answers.append(await client.get(path))
            return [answer for answer in answers if answer.status not in (503, 504)] + [await client.get(path)]

        moving = asyncio.gather(*map(move, range(6)))
        snapshots, audits, _ = await asyncio.gather(
            watch(f"/balances?wallets={','.join(names)}"), watch("/audit"), moving
        )
    assert {snapshot.body["total"] for snapshot in snapshots} == {"600.00"}
    assert {(audit.body["in_wallets"], audit.body["missing"]) for audit in audits} == {("600.00", "0.00")}
    assert {name: Decimal(amount) for name, amount in snapshots[-1].body["balances"].items()} == expected


async def test_the_first_audit_does_not_keep_half_of_all_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []

    class Watched(Audit):
        async def _read(self, shard: int, head: int) -> None:
            await super()._read(shard, head)
            sizes.append(len(self._halves))

    monkeypatch.setattr("examples.wallet.audit._PAGE", 10)
    payee = next(id for id in "bcdefgh" if shard_of(f"wallet/{id}", 4) != shard_of("wallet/a", 4))
    async with ActorSystem("memory://", shards=4) as system:
        await system.get(Wallet, "a").deposit(100)
        for number in range(100):
            await pay(system, str(number), "a", payee, 1)
        assert await Watched(system).sums() == Sums(100, 100, 0)
    assert max(sizes) <= 20
