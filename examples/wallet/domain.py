"""Wallets, and the three ways in which money moves between them.

Money is whole cents. It is in a wallet, or on its way in a transfer, and nowhere else: ``audit`` proves it.
"""

from typing import Final, Literal, TypeAlias

from actorkit import ActorSystem, Event, PersistentActor, Rejected, Run, State, applies, command, field, query, workflow

__all__ = [
    "BALANCE_MAX",
    "Account",
    "Deposited",
    "Held",
    "Moved",
    "NotEnoughMoney",
    "Posted",
    "Released",
    "Wallet",
    "WalletFull",
    "Way",
    "pay",
    "transfer",
]

BALANCE_MAX: Final = 1_000_000_00
"""What a wallet may have, in cents. So a payee can refuse, too."""


class NotEnoughMoney(Rejected, code="not-enough-money"):
    """The wallet has less than that, apart from what it holds for other transfers."""


class WalletFull(Rejected, code="wallet-full"):
    """The wallet would have more than it may."""


# ------------------------------------------------------------------------------------------------------------ a wallet


class Deposited(Event, name="deposited"):
    """Money has come from outside."""

    cents: int


class Held(Event, name="held"):
    """A transfer is promised money (below 0) or room for it; none has moved."""

    transfer: str
    cents: int


class Released(Event, name="released"):
    """The promise is off."""

    transfer: str


class Moved(Event, name="moved"):
    """A transfer has taken money out (below 0), or put some in."""

    transfer: str
    cents: int


class Posted(Event, name="posted"):
    """A transaction has taken money out (below 0) or put some in, and done the opposite to the counterparty."""

    transaction: str
    counterparty: str
    cents: int


class Account(State):
    balance: int = 0
    holds: dict[str, int] = field(default_factory=dict[str, int])
    """By transfer."""

    @property
    def free(self) -> int:
        """What may be spent."""
        return self.balance + sum(cents for cents in self.holds.values() if cents < 0)

    @property
    def room(self) -> int:
        """What may still come in."""
        return BALANCE_MAX - self.balance - sum(cents for cents in self.holds.values() if cents > 0)

    @applies(Deposited)
    def deposited(self, event: Deposited) -> None:
        self.balance += event.cents

    @applies(Held)
    def held(self, event: Held) -> None:
        self.holds[event.transfer] = event.cents

    @applies(Released)
    def released(self, event: Released) -> None:
        del self.holds[event.transfer]

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.balance += event.cents
        self.holds.pop(event.transfer, None)

    @applies(Posted)
    def posted(self, event: Posted) -> None:
        self.balance += event.cents


class Wallet(PersistentActor[Account, Deposited | Held | Released | Moved | Posted], name="wallet"):
    """Every id is a wallet, which begins empty. Each command acts once, however often a transfer has to ask."""

    @command
    def deposit(self, cents: int) -> int:
        self._check(cents)
        self.emit(Deposited(cents))
        return self.state.balance

    @query
    def account(self) -> Account:
        return self.state

    # Transaction: both wallets change at once, or neither does.

    @command
    def post(self, transaction: str, counterparty: str, cents: int) -> int:
        self._check(cents)
        self.emit(Posted(transaction, counterparty, cents))
        return self.state.balance

    # Try, confirm, cancel: what is held can be confirmed, whatever happens meanwhile.

    @command
    def hold(self, transfer: str, cents: int) -> None:
        self._check(cents)
        self.emit(Held(transfer, cents))

    @command
    def confirm(self, transfer: str) -> None:
        self.emit(Moved(transfer, self.state.holds[transfer]))

    @command
    def cancel(self, transfer: str) -> None:
        self.emit(Released(transfer))

    # Saga: money moves at once, and back if something later is refused.

    @command
    def move(self, transfer: str, cents: int) -> None:
        self._check(cents)
        self.emit(Moved(transfer, cents))

    @command
    def move_back(self, transfer: str, cents: int) -> None:
        """Is never refused: who has spent the money meanwhile owes it."""
        self.emit(Moved(transfer, -cents))

    def _check(self, cents: int) -> None:
        if -cents > self.state.free:
            raise NotEnoughMoney(f"{self.entity_id} does not have enough money")
        if cents > self.state.room:
            raise WalletFull(f"{self.entity_id} would exceed the maximum balance")


# ---------------------------------------------------------------------------------------------------------- a transfer


async def pay(system: ActorSystem, id: str, payer: str, payee: str, cents: int) -> int:
    """Move money from one wallet to another in one transaction, and return the payer's balance."""
    source, target = system.get(Wallet, payer), system.get(Wallet, payee)
    balance, _ = await system.atomically(
        source.post(id, payee, -cents), target.post(id, payer, cents), idempotency_key=f"transaction:{id}"
    )
    return balance


Way: TypeAlias = Literal["tcc", "saga"]


@workflow(name="wallet-transfer")
async def transfer(run: Run, payer: str, payee: str, cents: int, way: Way = "tcc") -> None:
    """Moves money from one wallet to another, or changes nothing: by try, confirm, cancel, or as a saga."""
    source, target = run.get(Wallet, payer), run.get(Wallet, payee)
    if way == "tcc":
        await run.do(source.hold(run.id, -cents), undo=source.cancel(run.id))
        await run.do(target.hold(run.id, cents), undo=target.cancel(run.id))
        run.commit()  # both have agreed: there is no way back, and none is needed
        await source.confirm(run.id)
        await target.confirm(run.id)
    else:
        await run.do(source.move(run.id, -cents), undo=source.move_back(run.id, -cents))
        await run.do(target.move(run.id, cents), undo=target.move_back(run.id, cents))
