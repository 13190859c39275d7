"""The bank as an entity, and two ways to read its past."""

from contextlib import aclosing
from datetime import UTC, datetime, timedelta

from actorkit import ActorSystem, Deleted, PersistentActor, command, query
from examples.bank.rules import Deposited, Ledger, Transaction, Withdrawn, check


class Bank(PersistentActor[Ledger, Transaction], name="example-bank"):
    """All accounts of one bank. Each command returns the account's new balance."""

    @command
    def deposit(self, account: str, cents: int) -> int:
        return self._book(Deposited(account, cents))

    @command
    def withdraw(self, account: str, cents: int) -> int:
        return self._book(Withdrawn(account, cents))

    @query
    def ledger(self) -> Ledger:
        return self.state

    def _book(self, transaction: Transaction) -> int:
        check(self.state, transaction)
        self.emit(transaction)
        return self.state.balances[transaction.account]


async def balances_at(system: ActorSystem, bank: str, when: datetime) -> dict[str, int]:
    """Returns the balances after the last transaction at or before ``when``. A naive datetime is local time."""
    time_us = (when.astimezone(UTC) - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
    return (await system.state_at(Bank, bank, time_us=time_us)).state.balances


async def history(system: ActorSystem, bank: str) -> list[tuple[datetime, Transaction]]:
    """Returns the bank's transactions so far, each with its time."""
    count = (await system.get(Bank, bank).ledger()).transactions
    found: list[tuple[datetime, Transaction]] = []
    # The stream waits for new events when it reaches the end, so read only as many as exist.
    stream = system.events(Bank, bank)
    async with aclosing(stream):
        while len(found) < count:
            stored = await anext(stream)
            assert not isinstance(stored.event, Deleted)  # no command deletes a bank
            found.append((stored.time, stored.event))
    return found
