"""Purses that send money to each other, in three releases: ``python -m tests.processes.purses --release 2 …``.

What release 2 has more than release 1: an optional parameter of ``receive`` (not at the end), an optional field of a
record among the arguments, a field of an event, another form of an event, and a command with an event of its own. It
stores the changed event as release 1 did; release 3 does not any more, and is the same otherwise.
"""

from datetime import timedelta
from typing import Any

import msgspec

from actorkit import Event, PersistentActor, State, added, applies, command, downcasts, field, query, run, upcasts
from actorkit.sharding.settings import ShardingSettings
from tests.processes.wallets import arguments, serve
from tests.support.tuning import tuned

__all__ = ["purse_of"]

TRIED_AGAIN_S = 1.0
"""What an older node could not handle is tried again so often."""


def purse_of(release: int) -> type[PersistentActor[Any, Any]]:
    """The class as that release has it. Its journal is the same in all of them."""
    return _purse_of_release_1() if release == 1 else _purse_of_release_2(stores_as_before=release == 2)


def _purse_of_release_1() -> type[PersistentActor[Any, Any]]:
    class Gift(msgspec.Struct, frozen=True):
        id: str

    class Gave(Event, name="gave"):
        gift: str
        cents: int

    class Got(Event, name="got"):
        gift: str
        cents: int

    class Money(State):
        balance: int = 0
        gifts: list[str] = field(default_factory=list[str])

        @applies(Gave)
        def gave(self, event: Gave) -> None:
            self.balance -= event.cents

        @applies(Got)
        def got(self, event: Got) -> None:
            self.balance += event.cents
            self.gifts.append(event.gift)

    class Purse(PersistentActor[Money, Gave | Got], name="purse"):
        @command
        def give(self, to: str, cents: int, later_s: float) -> str:
            """The money leaves now, and arrives at once or ``later_s`` later."""
            gift = Gift(self.context.new_id())
            self.emit(Gave(gift.id, cents))
            receive = self.get(Purse, to).receive(gift, cents)
            if later_s > 0:
                self.remind(f"give {gift.id}", receive, after=timedelta(seconds=later_s))
            else:
                self.send(receive)
            return gift.id

        @command
        def receive(self, gift: Gift, cents: int) -> None:
            self.emit(Got(gift.id, cents))

        @query
        def balance(self) -> int:
            return self.state.balance

        @query
        def gifts(self) -> list[str]:
            return self.state.gifts

    return Purse


def _purse_of_release_2(*, stores_as_before: bool) -> type[PersistentActor[Any, Any]]:
    class Gift(msgspec.Struct, frozen=True):
        id: str
        wrapped: bool = False

    class Gave(Event, name="gave", version=2):
        gift: str
        amount: int

    @upcasts(Gave, version=1)
    def renamed(old: dict[str, Any]) -> dict[str, Any]:
        return {"gift": old["gift"], "amount": old["cents"]}

    if stores_as_before:

        @downcasts(Gave, version=1)
        def named_as_before(new: dict[str, Any]) -> dict[str, Any]:
            return {"gift": new["gift"], "cents": new["amount"]}

    class Got(Event, name="got"):
        gift: str
        cents: int
        note: str = added(default="")

    class Starred(Event, name="starred"):
        pass

    class Money(State):
        balance: int = 0
        gifts: list[str] = field(default_factory=list[str])
        stars: int = 0

        @applies(Gave)
        def gave(self, event: Gave) -> None:
            self.balance -= event.amount

        @applies(Got)
        def got(self, event: Got) -> None:
            self.balance += event.cents
            self.gifts.append(event.gift)

        @applies(Starred)
        def starred(self, event: Starred) -> None:
            self.stars += 1

    class Purse(PersistentActor[Money, Gave | Got | Starred], name="purse"):
        @command
        def give(self, to: str, cents: int, later_s: float, note: str = "", wrapped: bool = False) -> str:
            gift = Gift(self.context.new_id(), wrapped)
            self.emit(Gave(gift.id, cents))
            receive = self.get(Purse, to).receive(gift, note, cents=cents)
            if later_s > 0:
                self.remind(f"give {gift.id}", receive, after=timedelta(seconds=later_s))
            else:
                self.send(receive)
            return gift.id

        @command
        def receive(self, gift: Gift, note: str = "", *, cents: int) -> None:
            self.emit(Got(gift.id, cents, note))

        @command
        def star(self) -> int:
            self.emit(Starred())
            return self.state.stars

        @query
        def balance(self) -> int:
            return self.state.balance

        @query
        def gifts(self) -> list[str]:
            return self.state.gifts

    return Purse


if __name__ == "__main__":
    parser = arguments()
    parser.add_argument("--release", type=int, required=True)
    options = parser.parse_args()
    run(serve(options, purse_of(options.release), tuned(ShardingSettings, entities_max=12, due_poll_s=TRIED_AGAIN_S)))
