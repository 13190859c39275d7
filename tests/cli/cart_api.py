"""A cart with an API, for ``actorkit node tests.cli.cart_api --api tests.cli.cart_api:api``."""

import msgspec

from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, applies, command, field, published, query
from actorkit.http import Allow, Api, ApiCall


class Item(msgspec.Struct, frozen=True):
    sku: str
    units: int


class Summary(msgspec.Struct, frozen=True):
    units: int


class Put(Event):
    item: Item


class Contents(State):
    items: list[Item] = field(default_factory=list[Item])

    @applies(Put)
    def put(self, event: Put) -> None:
        self.items.append(event.item)


class Cart(PersistentActor[Contents, Put], name="web-cart"):
    @command
    def put(self, item: Item, note: str = "") -> int:
        """Add an item, and return the number of items."""
        if item.units < 1:
            raise Rejected("An item has at least one unit.")
        self.emit(Put(item))
        return len(self.state.items)

    @query
    def read(self) -> list[Item]:
        return self.state.items

    @published
    def summary(self) -> Summary:
        return Summary(sum(item.units for item in self.state.items))


def check(call: ApiCall) -> Allow | None:
    return Allow("ann") if call.headers.get("Authorization") == "Bearer ann" else None


def api(system: ActorSystem) -> Api:
    return Api(system, entities={Cart: [Cart.put, Cart.read, Cart.summary]}, authorize=check)


def api_of_another_system(system: ActorSystem) -> Api:
    return api(ActorSystem())


def api_of_nothing() -> None: ...
