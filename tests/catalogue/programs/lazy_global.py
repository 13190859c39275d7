"""A table that is built on first use, under a lock."""

import threading

from actorkit import Event, PersistentActor, State, applies, command, published, query

_lock = threading.Lock()
_steps: list[int] | None = None


def discount_steps() -> list[int]:
    global _steps
    with _lock:
        if _steps is None:
            _steps = [units // 5 for units in range(100)]
    return _steps


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount - discount_steps()[event.amount]


class LazyGlobal(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = "units // 5"
# new = "units // 4"
# before = 353
# after = 331
# ///
