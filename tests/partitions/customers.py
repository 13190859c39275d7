"""Customers and auditors of the wallet on three partitions. They repeat each request until a node answers it."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count, cycle
from typing import Any

import aiohttp

from examples.wallet.http import to_amount, to_cents
from tests.partitions.cards import ids_in
from tests.support.waiting import until
from tests.wallet.nodes import Answer, Node

PARTITIONS = 3
_OPENING_CENTS = 1_000_00
_ATTEMPT_S = 3.0
_PAUSE_S = 0.02


def _wallet(partition: int, prefix: str) -> str:
    return next(ids_in(partition, PARTITIONS, "wallet", prefix))


class Customers:
    """Each customer is a generator that yields after each finished transfer, and needs only some partitions."""

    def __init__(self, nodes: dict[str, Node], session: aiohttp.ClientSession) -> None:
        self.done: Counter[tuple[str, tuple[int, ...]]] = Counter()
        self._nodes = nodes
        self._session = session
        self._numbers = count()
        self._cents: Counter[str] = Counter()
        """The balances that the acknowledged requests imply."""
        self._paying = [_wallet(each, role) for role in ("first", "second") for each in range(PARTITIONS)]
        """Each pair of partitions has its own, because an undecided transaction blocks all of its wallets."""
        self._moving = [_wallet(each, "moving") for each in range(PARTITIONS)]
        self._tasks: list[asyncio.Task[None]] = []
        self._is_ending = False

    async def start(self, group: asyncio.TaskGroup) -> None:
        for wallet in self._paying + self._moving:
            await self._deposit(wallet, _OPENING_CENTS)
        everywhere = tuple(range(PARTITIONS))
        work: list[tuple[Any, tuple[int, ...]]] = [(self.snapshots, everywhere), (self.audits, everywhere)]
        for one in everywhere:
            work.append((self.deposits, (one,)))
            work += [(way, (one, (one + 1) % PARTITIONS)) for way in (self.messages, self.workflows, self.transactions)]
        self.done.update({(way.__name__, needs): 0 for way, needs in work})
        self._tasks = [group.create_task(self._repeat(*each)) for each in work]

    async def go_on(self, *, without: int | None = None) -> None:
        """Waits until everybody who does not need that partition has finished three more requests."""
        for customer, before in list(self.done.items()):
            if without not in customer[1]:
                await until(lambda each=customer, goal=before + 3: self.done[each] >= goal, f"{customer} go on")

    async def finish(self) -> None:
        """Waits for the end of every transfer, and checks every balance."""
        self._is_ending = True
        await until(lambda: all(task.done() for task in self._tasks), "every transfer ends")
        assert {wallet: await self._balance(wallet) for wallet in self._cents} == dict(self._cents)
        total = to_amount(self._cents.total())
        expected = {"deposited": total, "in_wallets": total, "in_transfers": "0.00", "missing": "0.00"}
        for _ in self._nodes:
            assert (await self._ask("/audit")).body == expected
        phases = (await self._ask("/transfers")).body["phases"]
        runs = sum(done for (way, _), done in self.done.items() if way == "workflows")
        assert phases["done"] + phases["refused"] == sum(phases.values()) == runs

    async def deposits(self, partition: int) -> AsyncIterator[None]:
        while True:
            yield await self._deposit(_wallet(partition, "saving"), 1)

    async def messages(self, sender: int, receiver: int) -> AsyncIterator[None]:
        card, wallet = next(ids_in(sender, PARTITIONS, "wallet-card", "card")), _wallet(receiver, "topped-up")
        while True:
            # Each sum of these amounts tells which messages have arrived.
            in_order = [self._cents[wallet]]
            for cents in (1, 10, 100):
                answer = await self._ask("/top-ups", payer=card, payee=wallet, amount=to_amount(cents))
                self._cents[wallet] += cents
                assert answer == (200, {"debt": self._cents[wallet]})
                in_order.append(self._cents[wallet])
            while (balance := await self._balance(wallet)) != in_order[-1]:
                assert balance in in_order
                await asyncio.sleep(_PAUSE_S)
            yield

    async def workflows(self, one: int, other: int) -> AsyncIterator[None]:
        ids = ids_in(one, PARTITIONS, "wallet-transfer", "transfer")
        wallets = [self._moving[one], self._moving[other]]
        for way, cents in cycle([("tcc", 1), ("saga", 2), ("saga", 3), ("tcc", 4), ("tcc", 10 * _OPENING_CENTS)]):
            wallets.reverse()
            yield await self._move("/transfers", wallets, cents, way=way, transaction_id=next(ids))

    async def transactions(self, one: int, other: int) -> AsyncIterator[None]:
        wallets = [_wallet(one, "first"), _wallet(other, "second")]
        for cents in cycle([1, 2, 3, 4, 10 * _OPENING_CENTS]):
            wallets.reverse()
            yield await self._move("/transactions", wallets, cents)

    async def snapshots(self, *_: int) -> AsyncIterator[None]:
        while True:
            answer = await self._ask(f"/balances?wallets={','.join(self._paying)}")
            assert to_cents(answer.body["total"]) == len(self._paying) * _OPENING_CENTS, answer
            yield

    async def audits(self, *_: int) -> AsyncIterator[None]:
        while True:
            answer = await self._ask("/audit")
            assert answer.body["missing"] == "0.00", answer
            yield

    async def _repeat(self, way: Any, needs: tuple[int, ...]) -> None:
        async for _ in way(*needs):
            self.done[way.__name__, needs] += 1
            if self._is_ending:
                return
            await asyncio.sleep(_PAUSE_S)

    async def _deposit(self, wallet: str, cents: int) -> None:
        answer = await self._ask("/deposits", wallet=wallet, amount=to_amount(cents))
        self._cents[wallet] += cents
        assert answer == (200, {"wallet": wallet, "balance": to_amount(self._cents[wallet])})

    async def _move(self, path: str, wallets: list[str], cents: int, **more: str) -> None:
        payer, payee = wallets
        answer = await self._ask(path, payer=payer, payee=payee, amount=to_amount(cents), **more)
        assert answer.status == (409 if cents > _OPENING_CENTS else 200), answer
        if answer.status == 200:
            self._cents.update({payer: -cents, payee: cents})

    async def _balance(self, wallet: str) -> int:
        return to_cents((await self._ask(f"/wallets/{wallet}")).body["balance"])

    async def _ask(self, path: str, **members: str) -> Answer:
        """Posts the members or, without any, gets the path."""
        body = {"transaction_id": f"request-{next(self._numbers)}", **members} if members else None
        turn = next(self._numbers)
        while True:
            turn += 1
            url = list(self._nodes.values())[turn % len(self._nodes)].base + path
            with suppress(TimeoutError, aiohttp.ClientConnectionError, aiohttp.ClientPayloadError):
                async with (
                    asyncio.timeout(_ATTEMPT_S),
                    self._session.request("POST" if body else "GET", url, json=body) as response,
                ):
                    if response.status not in (202, 503, 504):
                        return Answer(response.status, await response.json())
            await asyncio.sleep(5 * _PAUSE_S)
