"""What the programs for transfers share: the accounts, the load, and the requests on standard input."""

import asyncio
import random
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Any

from bench.compare.programs.harness import run_tuned, serve

ACCOUNTS = [f"customer-{number:04}" for number in range(4_000)]
FEES = "bank-fees"
"""The account that receives the fees. Its name sorts first, which is the worst place for a busy account."""
ALL = [FEES, *ACCOUNTS]
OPENING_CENTS = 10**9


@dataclass
class Bank:
    """A program that is ready for transfers."""

    open_accounts: Callable[[], Awaitable[object]]
    """Gives each account ``OPENING_CENTS``."""
    transfer: Callable[[str, str, str, int, int], Awaitable[object]]
    """Takes the idempotency key, the payer, the payee, the cents and the fee, which may be 0."""
    balances: Callable[[], Awaitable[dict[str, int]]]
    rejection: type[Exception]
    packages: list[str]
    versions: dict[str, str] = field(default_factory=dict)
    settings: dict[str, object] = field(default_factory=dict)
    join: Callable[[int], Awaitable[None]] | None = None
    """Waits until this many processes share the work."""


class BankControl:
    """The requests on standard input."""

    def __init__(self, bank: Bank) -> None:
        self._bank = bank
        self._moved: Counter[str] = Counter()

    async def open_accounts(self) -> None:
        await self._bank.open_accounts()

    async def join(self, processes: int) -> None:
        if self._bank.join is not None:
            await self._bank.join(processes)

    async def misbehave(self) -> bool:
        """Repeats a transfer and overdraws an account, and returns whether the latter was rejected.

        Neither may move any money, which the final check of the balances shows.
        """
        repeated = str(uuid.uuid4()), ACCOUNTS[0], ACCOUNTS[1], 5, 1
        await self._transfer(*repeated)
        await self._bank.transfer(*repeated)
        try:
            await self._bank.transfer(str(uuid.uuid4()), ACCOUNTS[1], ACCOUNTS[0], 2 * OPENING_CENTS, 1)
        except self._bank.rejection:
            return True
        return False

    async def peak(self, fee: int, callers: int, for_ms: int) -> dict[str, Any]:
        """Each caller begins a transfer between two random accounts as soon as its previous one has finished."""
        waits_s: list[float] = []
        begin_s, begin_cpu_s = time.perf_counter(), time.process_time()
        end_s = begin_s + for_ms / 1000

        async def caller() -> None:
            while (called_s := time.perf_counter()) < end_s:
                payer = random.randrange(len(ACCOUNTS))
                payee = payer - random.randrange(1, len(ACCOUNTS))
                await self._transfer(str(uuid.uuid4()), ACCOUNTS[payer], ACCOUNTS[payee], 2 + payer % 100, fee)
                waits_s.append(time.perf_counter() - called_s)

        await asyncio.gather(*(caller() for _ in range(callers)))
        return {
            "transfers": len(waits_s),
            "seconds": time.perf_counter() - begin_s,
            "cpu_s": time.process_time() - begin_cpu_s,
            "waited_s": sum(waits_s),
        }

    async def moved(self) -> dict[str, int]:
        """How this process's acknowledged transfers have changed each balance."""
        return self._moved

    async def balances(self) -> dict[str, int]:
        return await self._bank.balances()

    async def _transfer(self, key: str, payer: str, payee: str, cents: int, fee: int) -> None:
        await self._bank.transfer(key, payer, payee, cents, fee)
        self._moved[payer] -= cents + fee
        self._moved[payee] += cents
        self._moved[FEES] += fee


def serve_bank(
    start: Callable[[str], AbstractAsyncContextManager[Bank]],
    *,
    run: Callable[[Coroutine[Any, Any, None]], None] = run_tuned,
) -> None:
    serve(start, run=run, front_end=None, control=BankControl)
