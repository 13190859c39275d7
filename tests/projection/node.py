"""A node that writes and projects, to be killed: ``python -m tests.projection.node JOURNAL DATABASE TOLD``."""

import asyncio
import random
import signal
import sys
from typing import TextIO

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit.errors import CallError
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, Table, key, on

ENTITIES = 40
KINDS = 5


class Counted(Event, name="killed.counted"):
    by: int


class Total(State):
    total: int = 0

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.total += event.by


class Counter(PersistentActor[Total, Counted], name="killed.counter"):
    @command
    def count(self, by: int) -> None:
        self.emit(Counted(by))


class Totals(Table):
    counter: str = key()
    total: int = 0
    times: int = 0

    @on(Counted)
    def counted(self, event: Counted) -> None:
        self.total += event.by
        self.times += 1


class Steps(Table):
    counter: str = key()
    version: int = key(int)
    total: int = 0

    @on(Counted)
    def counted(self, event: Counted) -> None:
        self.total += event.by


class Kinds(Projection):
    """Few rows, which all nodes change."""

    kinds = sa.Table(
        "kind", sa.MetaData(), sa.Column("kind", sa.Integer, primary_key=True), sa.Column("total", sa.Integer)
    )

    @on(Counted)
    async def counted(self, event: Counted, cause: Cause, db: AsyncConnection) -> None:
        row = f"INSERT INTO {self.kinds} VALUES (:kind, :by)"
        add = f"{row} ON CONFLICT (kind) DO UPDATE SET total = {self.kinds}.total + :by"
        await db.execute(sa.text(add), {"kind": int(cause.entity) % KINDS, "by": event.by})


class Tells(AtLeastOnce, name="tells", everything=True):
    def __init__(self, told: TextIO) -> None:
        self.told = told

    @on(Counted)
    async def counted(self, event: Counted, cause: Cause) -> None:
        self.told.write(f"{cause.id}\n")
        self.told.flush()


async def main(journal: str, database: str, told: str) -> None:
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    with open(told, "a") as file:  # noqa: ASYNC230 - a line at a time
        async with (
            ActorSystem(journal, shards=16) as system,
            Projections(system, database, [Totals, Steps, Kinds(), Tells(file)]),
        ):
            print("ready", flush=True)
            while not stopped.is_set():
                calls = [
                    system.get(Counter, str(random.randrange(ENTITIES))).count(random.randrange(9)) for _ in range(9)
                ]
                for answer in await asyncio.gather(*calls, return_exceptions=True):
                    assert answer is None or isinstance(answer, CallError), answer
                await asyncio.sleep(0.01)


if __name__ == "__main__":
    actorkit.run(main(*sys.argv[1:]))
