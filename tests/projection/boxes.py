"""A small entity to project, and queries of the projected tables."""

from contextlib import suppress
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError

from actorkit import Event, PersistentActor, State, applies, command
from actorkit.projection import Projections, Table, key, on
from tests.support.waiting import until


class Put(Event, name="trouble.put"):
    number: int
    what: str = ""


class Other(Event, name="trouble.other"):
    number: int


class Nothing(State):
    @applies(Put)
    def put(self, event: Put) -> None: ...

    @applies(Other)
    def other(self, event: Other) -> None: ...


class Box(PersistentActor[Nothing, Put | Other], name="trouble.box"):
    @command
    def put(self, number: int, what: str = "") -> None:
        self.emit(Put(number, what))

    @command
    def other(self, number: int) -> None:
        self.emit(Other(number))

    @command
    def close(self) -> None:
        self.delete()


async def ask(projections: Projections, sql: str) -> list[tuple[Any, ...]]:
    async with projections.engine.connect() as db:
        return [tuple(row) for row in await db.execute(sa.text(sql))]


async def is_soon(projections: Projections, sql: str, expected: list[tuple[Any, ...]]) -> None:
    async def is_so() -> bool:
        # Whoever asks for all columns while these change is told to ask again.
        with suppress(SQLAlchemyError):
            return await ask(projections, sql) == expected
        return False

    await until(is_so)


class Sum(Table, name="sum_of_box"):
    id: str = key()
    n: int = 0

    @on(Put)
    def put(self, event: Put) -> None:
        if event.what == "bad" and SWITCH["is_broken"]:
            raise ValueError("\ud800 is half a character")
        self.n += event.number


SWITCH = {"is_broken": False}
