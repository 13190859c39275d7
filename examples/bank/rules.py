"""The bank's events, state and decisions. They do no I/O, so they also run without an actor system."""

from collections.abc import Iterable
from typing import TypeAlias

from actorkit import Event, Rejected, State, applies, field


class Deposited(Event, name="deposited"):
    account: str
    cents: int


class Withdrawn(Event, name="withdrawn"):
    account: str
    cents: int


Transaction: TypeAlias = Deposited | Withdrawn


class InvalidAmount(Rejected, code="bank-invalid-amount"):
    """The amount is zero or negative."""


class Overdraft(Rejected, code="bank-overdraft"):
    """The withdrawal exceeds the account's balance."""


class Ledger(State):
    balances: dict[str, int] = field(default_factory=dict[str, int])
    transactions: int = 0

    @applies(Deposited)
    def deposited(self, event: Deposited) -> None:
        self.balances[event.account] = self.balances.get(event.account, 0) + event.cents
        self.transactions += 1

    @applies(Withdrawn)
    def withdrawn(self, event: Withdrawn) -> None:
        self.balances[event.account] -= event.cents
        self.transactions += 1


def check(ledger: Ledger, transaction: Transaction) -> None:
    """Raises ``InvalidAmount`` or ``Overdraft`` unless the ledger allows the transaction."""
    account, cents = transaction.account, transaction.cents
    if cents <= 0:
        raise InvalidAmount(f"The amount for {account} must be at least 1 cent, not {cents}.")
    balance = ledger.balances.get(account, 0)
    if isinstance(transaction, Withdrawn) and cents > balance:
        raise Overdraft(f"{account} cannot withdraw {cents} cents from a balance of {balance}.", balance=balance)


def apply(ledger: Ledger, transaction: Transaction) -> None:
    """Applies one event, as actorkit does for an entity."""
    if isinstance(transaction, Deposited):
        ledger.deposited(transaction)
    else:
        ledger.withdrawn(transaction)


def what_if(transactions: Iterable[Transaction]) -> tuple[Ledger, list[Transaction]]:
    """Decides each transaction again, from an empty ledger. Returns that ledger and the rejected transactions."""
    ledger = Ledger()
    rejected: list[Transaction] = []
    for transaction in transactions:
        try:
            check(ledger, transaction)
        except Rejected:
            rejected.append(transaction)
        else:
            apply(ledger, transaction)
    return ledger, rejected
