"""One application with transactions and a view, for a release and for the working tree.

As a program, it is the old node. Each line of its input is a JSON list: the name of a function here, and its arguments.
"""

import asyncio
import json
import sys

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Rejected,
    State,
    SystemSettings,
    applies,
    command,
    field,
    published,
    query,
)
from actorkit.cluster.settings import ClusterSettings
from actorkit.persistence.settings import PersistenceSettings

SHARDS = 2


class Patient(ClusterSettings, frozen=True):
    """This file also runs on releases, which lack the helper ``tuned``."""

    patience_s = 600


SETTINGS = SystemSettings(
    cluster=Patient(lease_s=600),
    persistence=PersistenceSettings(deadline_default_s=60, snapshot_every_events=100),
)


class Booked(Event, name="booked"):
    receipt: str
    cents: int


class Bookings(State):
    cents: int = 0
    receipts: dict[str, int] = field(default_factory=dict)

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += event.cents
        self.receipts[event.receipt] = event.cents


class SharedTill(PersistentActor[Bookings, Booked], name="shared-till"):
    @command
    def fill(self, coins: int) -> None:
        for number in range(coins):
            self.emit(Booked(f"{number:0100}", 1))

    @command
    def book(self, receipt: str, cents: int) -> int:
        self.emit(Booked(receipt, cents))
        if self.state.cents < 0:
            raise Rejected("too little")
        return self.state.cents

    @command
    def close(self) -> None:
        self.delete()

    @query
    def audit(self) -> list[int]:
        return [len(self.state.receipts), sum(self.state.receipts.values())]

    @published
    def cents(self) -> int:
        return self.state.cents


async def fill(system, id, coins):
    await system.get(SharedTill, id).fill(coins)


async def transfer(system, key, payer, payee, cents):
    calls = system.get(SharedTill, payee).book(key, cents), system.get(SharedTill, payer).book(key, -cents)
    try:
        return list(await system.atomically(*calls, idempotency_key=key))
    except Rejected as rejection:
        return f"call {rejection.call_index} was rejected"


async def audit(system, id):
    return await system.get(SharedTill, id).audit()


async def viewed(system):
    return {id: entry.value for id, entry in system.view(SharedTill.cents).items().items()}


async def main():
    async with ActorSystem(sys.argv[1], name="old", shards=SHARDS, settings=SETTINGS) as system:
        await system.served()
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print("reply", json.dumps(await globals()[name](system, *arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
