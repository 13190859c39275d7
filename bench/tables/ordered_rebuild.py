"""Events per second of an ordered projection's rebuild, against an unordered one."""

import time
from pathlib import Path
from typing import Any
from uuid import uuid4

import sqlalchemy as sa

import actorkit
from actorkit.projection import Projection, Projections, on
from bench.measure import interleaved, result, scratch
from bench.tables.tables import Reserved, write

EVENTS = 50_000
ENTITIES = 20_000
ROUNDS = 3
TARGET = 0.25


async def _rebuild(journal: Path, *, ordered: bool) -> float:
    class Ledger(Projection, ordered=ordered):
        rows = sa.Table("ledger", sa.MetaData(), sa.Column("units", sa.Integer))

        @on(Reserved)
        async def reserved(self, event: Reserved, db: Any) -> None:
            """Does nothing, so that SQL does not hide the cost of reading."""

    ledger = Ledger()
    async with Projections(f"sqlite:///{journal}", f"sqlite:///{journal.parent}/{uuid4()}.db", [ledger]) as projections:
        begin_s = time.perf_counter()
        await projections.caught_up(ledger)
        return EVENTS / (time.perf_counter() - begin_s)


async def _measure(journal: Path) -> dict[str, Any]:
    await write(journal, EVENTS, ENTITIES)
    values, floors = await interleaved(
        lambda: _rebuild(journal, ordered=True), lambda: _rebuild(journal, ordered=False), rounds=ROUNDS
    )
    return result("events of an ordered rebuild, against an unordered one", "1/s", values, floors, target=TARGET)


def run() -> dict[str, Any]:
    with scratch() as directory:
        return actorkit.run(_measure(directory / "journal.db"))
