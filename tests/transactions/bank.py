"""A small bank for the tests of transactions."""

from datetime import timedelta

from actorkit import Event, PersistentActor, Rejected, State, applies, command, published, query
from actorkit._base.write_tokens import current_block


class Moved(Event, name="transactions.Moved"):
    cents: int


class Noted(Event, name="transactions.Noted"):
    text: str


class Account(State):
    cents: int = 0
    notes: list[str] = []  # noqa: RUF012 - msgspec copies it

    @applies(Moved)
    def move(self, event: Moved) -> None:
        self.cents += event.cents

    @applies(Noted)
    def note(self, event: Noted) -> None:
        self.notes.append(event.text)


class TooLittle(Rejected, code="transactions.too-little"): ...


class NotYet(Rejected, code="transactions.not-yet", remembered=False): ...


class Wallet(PersistentActor[Account, Moved | Noted], name="transactions.Wallet"):
    @command
    def deposit(self, cents: int) -> int:
        self.emit(Moved(cents))
        return self.state.cents

    @command
    def withdraw(self, cents: int) -> int:
        if cents > self.state.cents:
            raise TooLittle(f"{self.entity_id} has only {self.state.cents}.", has=self.state.cents)
        self.emit(Moved(-cents))
        return self.state.cents

    @command
    def overdraw(self, cents: int) -> int:
        """Like ``withdraw``, but it rejects only after it has changed the state."""
        self.emit(Moved(-cents))
        if self.state.cents < 0:
            raise TooLittle(f"{self.entity_id} has only {self.state.cents + cents}.", has=self.state.cents + cents)
        return self.state.cents

    @command
    def need(self, cents: int) -> None:
        if cents > self.state.cents:
            raise NotYet

    @command
    def note(self, text: str) -> str:
        self.emit(Noted(text))
        return text

    @command
    def tell(self, other: str, text: str) -> None:
        self.send(self.get(Wallet, other).note(text))

    @command
    def note_later(self, text: str, after_s: float) -> None:
        self.remind(text, self.note(text), after=timedelta(seconds=after_s))

    @command
    def close(self) -> int:
        cents = self.state.cents
        self.delete()
        return cents

    @command
    def crash(self) -> None:
        self.state.cents = -1
        raise ZeroDivisionError("a defect")

    @query
    def balance(self) -> int:
        return self.state.cents

    @query
    def notes(self) -> list[str]:
        return self.state.notes

    @published
    def shown(self) -> int:
        return self.state.cents


async def meanwhile(call):
    """Await a call as another caller would. So the function of ``transact`` can cause a conflict at a chosen point."""
    own = current_block.set(None)
    try:
        return await call
    finally:
        current_block.reset(own)
