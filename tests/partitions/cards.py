"""Adds a transfer by message to the wallet example, which has only workflows and transactions."""

from collections.abc import Iterator
from itertools import count

from aiohttp import web

from actorkit import Event, PersistentActor, State, applies, command, query
from actorkit._base.ids import shard_of
from examples.wallet import http
from examples.wallet.domain import Wallet

SHARDS = 12


class Charged(Event):
    cents: int


class Debt(State):
    cents: int = 0

    @applies(Charged)
    def charged(self, event: Charged) -> None:
        self.cents += event.cents


class Card(PersistentActor[Debt, Charged], name="wallet-card"):
    @command
    def top_up(self, wallet: str, cents: int) -> int:
        self.emit(Charged(cents))
        self.send(self.get(Wallet, wallet).deposit(cents))
        return self.state.cents

    @query
    def debt(self) -> int:
        return self.state.cents


async def top_up(request: web.Request) -> web.Response:
    asked = await http.body(request, http.TransactionRequest)
    call = request.app[http.SYSTEM].get(Card, asked.payer).top_up.options(idempotency_key=asked.transaction_id)
    return http.answer({"debt": await call(asked.payee, http.to_cents(asked.amount))})


async def settled_shards(request: web.Request) -> web.Response:
    shards = request.app[http.SYSTEM].region.shards
    return http.answer({"count": sum(shard.direct and shard.belongs_here for shard in shards)})


def ids_in(partition: int, partitions: int, kind: str, prefix: str) -> Iterator[str]:
    """Yields the ids of this kind of entity that lie in one partition."""
    ids = (f"{prefix}-{number}" for number in count())
    return (id for id in ids if shard_of(f"{kind}/{id}", SHARDS) % partitions == partition)
