"""An application on two partitions in memory, for the tests of what goes on while one of them is out."""

import asyncio
from contextlib import contextmanager
from itertools import count, islice

import pytest

from actorkit import Event, PersistentActor, State, applies, command, published, query
from actorkit._base.ids import shard_of
from tests.partitions.operated import SHARDS

faults = pytest.mark.parametrize("fault", ["down", "frozen"])


class Added(Event):
    amount: int


class TallyState(State):
    total: int = 0

    @applies(Added)
    def add(self, event: Added) -> None:
        self.total += event.amount


class Tally(PersistentActor[TallyState, Added], name="outages.tally"):
    @command
    def add(self, amount: int) -> int:
        self.emit(Added(amount))
        return self.state.total

    @command
    def tell(self, id: str) -> None:
        self.send(self.get(Tally, id).add(1))

    @query
    def text(self, length: int) -> list[str]:
        return ["x" * length]

    @published
    def total(self) -> int:
        return self.state.total


def ids_in(partition, number, type="outages.tally", *, of=2, shards=SHARDS):
    return list(islice((str(n) for n in count() if shard_of(f"{type}/{n}", shards) % of == partition), number))


@contextmanager
def outage(database, fault):
    database.fault = fault
    try:
        yield
    finally:
        database.fault = ""


def begun(calls):
    return asyncio.gather(*calls, return_exceptions=True)


async def promptly(work):
    """Await work that an outage must not delay. Only for virtual time."""
    async with asyncio.timeout(0.2):
        return await work
