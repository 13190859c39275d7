"""actorkit: one entity per account and one transaction per transfer, with the default settings."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, applies, command, query
from bench.compare.programs.bank import ALL, FEES, OPENING_CENTS, Bank, serve_bank


class Moved(Event):
    transfer: str
    cents: int


class AccountState(State):
    balance: int = 0

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.balance += event.cents


class Account(PersistentActor[AccountState, Moved]):
    @command
    def move(self, transfer: str, cents: int) -> None:
        if -cents > self.state.balance:
            raise Rejected("not enough money")
        self.emit(Moved(transfer, cents))

    @query
    def balance(self) -> int:
        return self.state.balance


async def in_a_transaction(system: ActorSystem, key: str, payer: str, payee: str, cents: int, fee: int) -> None:
    calls = [system.get(Account, payer).move(key, -cents - fee), system.get(Account, payee).move(key, cents)]
    if fee:
        calls.append(system.get(Account, FEES).move(key, fee))
    await system.atomically(*calls, idempotency_key=key, deadline_s=60)


@asynccontextmanager
async def start(database: str, transfer: Callable[..., Awaitable[None]] = in_a_transaction) -> AsyncIterator[Bank]:
    async with ActorSystem(database, listen="127.0.0.1:0") as system:
        accounts = [system.get(Account, name) for name in ALL]

        async def open_accounts() -> None:
            # Like a long-lived entity, each account then has a key from before its next activation.
            deposits = (each.move.options(idempotency_key="opening", deadline_s=60) for each in accounts)
            await asyncio.gather(*(deposit("opening", OPENING_CENTS) for deposit in deposits))

        async def balances() -> dict[str, int]:
            found = await asyncio.gather(*(each.balance.options(deadline_s=60)() for each in accounts))
            return dict(zip(ALL, found, strict=True))

        async def join(processes: int) -> None:
            while len(system.members) != processes:
                await asyncio.sleep(0.05)
            await system.served()

        versions = {"actorkit": actorkit.__version__}
        yield Bank(open_accounts, partial(transfer, system), balances, Rejected, ["asyncpg"], versions, join=join)


if __name__ == "__main__":
    serve_bank(start, run=actorkit.run)
