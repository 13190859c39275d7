"""A view that fills a ``string.Template``."""

from string import Template

from actorkit import Event, PersistentActor, State, applies, command, published, query

RECEIPT = Template("$count orders, last of $item")


class Recorded(Event):
    item: str
    amount: int


class Orders(State):
    count: int = 0
    last: str = ""

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.count += 1
        self.last = event.item


class StringTemplate(PersistentActor[Orders, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.summary()

    @published
    def summary(self) -> str:
        return RECEIPT.substitute(count=self.state.count, item=self.state.last)


# /// catalogue
# old = "last of"
# new = "most recently"
# before = "21 orders, last of tea"
# after = "21 orders, most recently tea"
# ///
