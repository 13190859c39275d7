"""A view that calls a function under ``lru_cache``."""

from functools import lru_cache

from actorkit import Event, PersistentActor, State, applies, command, published, query


@lru_cache(maxsize=128)
def grade(score: int) -> str:
    return "ABCDE"[min(score // 150, 4)]


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount


class LruCacheInView(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return grade(self.state.total)

    @published
    def summary(self) -> str:
        return grade(self.state.total)


# /// catalogue
# old = "// 150"
# new = "// 250"
# before = "C"
# after = "B"
# ///
