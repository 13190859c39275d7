"""Ids that ``uuid5`` derives from a namespace."""

import uuid

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

NAMESPACE = uuid.uuid5(uuid.NAMESPACE_DNS, "shop.example")


class Recorded(Event):
    item: str
    amount: int


class Register(State):
    ids: dict[str, uuid.UUID] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.ids.setdefault(event.item, uuid.uuid5(NAMESPACE, event.item))


class DerivedUuids(PersistentActor[Register, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return str(self.state.ids.get("tea"))

    @published
    def summary(self) -> str:
        return str(self.state.ids.get("tea"))


# /// catalogue
# old = "shop.example"
# new = "store.example"
# before = "bd67fbe4-f826-59dc-aa5d-ead79eee0859"
# after = "c61383eb-1760-5784-aca6-4b171f7b674d"
# ///
