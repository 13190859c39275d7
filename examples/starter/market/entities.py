from actorkit import Rejected, State, StateActor, command, published, query


class Amount(State):
    left: int = 0


class Item(StateActor[Amount], name="market-item"):
    @command
    def add(self, units: int) -> int:
        if self.state.left + units < 0:
            raise Rejected("The stock is too low.")
        self.state.left += units
        return self.state.left

    @query
    def stock(self) -> int:
        return self.state.left

    @published
    def on_sale(self) -> int | None:
        """A view of all items, on every node. `None` leaves out an item that is sold out."""
        return self.state.left or None


class User(StateActor[Amount], name="market-user"):
    @command
    def add(self, credit: int) -> int:
        if self.state.left + credit < 0:
            raise Rejected("The credit is too low.")
        self.state.left += credit
        return self.state.left
