"""An entity that shows each effect, and a program that imports many of them: ``python -m ... JOURNAL COUNT``."""

import gc
import sys

from actorkit import Client, Event, PersistentActor, Rejected, State, applies, command, field, query


class Entered(Event, name="bulk-entered"):
    number: int


class Numbers(State):
    entered: list[int] = field(default_factory=list)

    @applies(Entered)
    def add(self, event: Entered) -> None:
        self.entered.append(event.number)


class Ledger(PersistentActor[Numbers, Entered], name="bulk-ledger"):
    @command
    def enter(self, number: int) -> int:
        if number < 0:
            raise Rejected("The number is negative.")
        self.emit(Entered(number))
        return self.state.entered[-1]

    @command
    def crash(self) -> int:
        raise KeyError("a bug")

    @query
    def entered(self) -> list[int]:
        return self.state.entered


def entries(system, numbers, *, id=str):
    for number in numbers:
        yield system.get(Ledger, id(number)).enter.options(idempotency_key=f"import-{number}")(number)


def main(journal, count):
    """Print the progress and the number of allocated memory blocks after each tenth."""
    with Client(journal) as client:
        for done, outcome in enumerate(client.call_many(entries(client, range(count))), 1):
            assert outcome.reply == done - 1, outcome
            if done % (count // 10) == 0:
                gc.collect()
                print(done, sys.getallocatedblocks(), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
