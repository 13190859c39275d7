from actorkit import Event, State, applies


class Recorded(Event):
    item: str
    amount: int


class Account(State):
    balance: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.balance += self.credited(event.amount)

    def credited(self, amount: int) -> int:
        return amount - 1
