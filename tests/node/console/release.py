"""``python -m tests.node.console.release JOURNAL DATABASE NAME buggy|fixed`` runs a node of one of two releases."""

import asyncio
import sys

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, StateActor, applies, command
from actorkit.projection import Projections, Table, key, on
from tests.node.console.bank import ConDeposited, ConTotals


class FixedTotals(Table, name="con_totals"):
    account: str = key()
    cents: int = 0

    @on(ConDeposited)
    def deposited(self, event: ConDeposited) -> None:
        self.cents += event.cents


class Seats(State):
    sold: int = 0


class ConHall(StateActor[Seats], name="con-hall"):
    @command
    def sell(self, why: str) -> None:
        if self.state.sold:
            raise Rejected(why)
        self.state.sold += 1


class ConMeasured(Event):
    value: float
    note: str = ""


class Reading(State):
    value: float = 0.0
    note: str = ""

    @applies(ConMeasured)
    def measured(self, event: ConMeasured) -> None:
        self.value = event.value
        self.note = event.note


class ConGauge(PersistentActor[Reading, ConMeasured], name="con-gauge"):
    @command
    def measure(self, value: float) -> None:
        self.emit(ConMeasured(value))


async def serve(journal: str, database: str, name: str, release: str) -> None:
    table = {"buggy": ConTotals, "fixed": FixedTotals}[release]
    async with (
        ActorSystem(journal, name=name, shards=4, operations="127.0.0.1:0") as system,
        Projections(system, database, [table]),
    ):
        print(system.console_url, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    actorkit.logs.configure(json=True)
    actorkit.run(serve(*sys.argv[1:]))
