"""Orders and bills, with a table and a projection of their events."""

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit import Event, PersistentActor, State, applies, command
from actorkit.projection import Cause, Projection, Table, key, on


class Ordered(Event, name="sold.ordered"):
    customer: str
    units: int


class Paid(Event, name="sold.paid"):
    order: str
    euros: int


class Nothing(State):
    @applies(Ordered)
    def ordered(self, event: Ordered) -> None: ...

    @applies(Paid)
    def paid(self, event: Paid) -> None: ...


class Order(PersistentActor[Nothing, Ordered], name="sold.order"):
    @command
    def place(self, customer: str, units: int) -> None:
        self.emit(Ordered(customer, units))


class Bill(PersistentActor[Nothing, Paid], name="sold.bill"):
    @command
    def pay(self, order: str, euros: int) -> None:
        self.emit(Paid(order, euros))


def _adds(table: sa.Table, column: str) -> sa.TextClause:
    return sa.text(
        f"INSERT INTO {table} (id, {column}) VALUES (:id, :value) "
        f"ON CONFLICT (id) DO UPDATE SET {column} = {table}.{column} + excluded.{column}"
    )


class Sales(Projection):
    """A row for each order, from its own event and from those of its bills, in whatever order they come."""

    sales = sa.Table(
        "sale",
        sa.MetaData(),
        sa.Column("id", sa.Text, primary_key=True),
        sa.Column("units", sa.Integer, server_default="0", nullable=False),
        sa.Column("euros", sa.Integer, server_default="0", nullable=False, index=True),
    )

    @on(Ordered)
    async def ordered(self, event: Ordered, cause: Cause, db: AsyncConnection) -> None:
        await db.execute(_adds(self.sales, "units"), {"id": cause.entity, "value": event.units})

    @on(Paid)
    async def paid(self, event: Paid, db: AsyncConnection) -> None:
        await db.execute(_adds(self.sales, "euros"), {"id": event.order, "value": event.euros})
        if event.euros == 13:
            raise ValueError("thirteen is no number")


class History(Table, name="order_history"):
    order: str = key()
    version: int = key(int)
    units: int = 0
    by: str = ""

    @on(Ordered, when=lambda event: event.units != 5)
    def ordered(self, event: Ordered, cause: Cause) -> None:
        self.units += event.units
        self.by = cause.by
