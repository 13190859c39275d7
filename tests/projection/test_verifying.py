"""The verifier finds fault with what is wrong, and with nothing else."""

import asyncio
from decimal import Decimal

import pytest
import sqlalchemy as sa
from click.testing import CliRunner

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, field
from actorkit.cli.main import main
from actorkit.projection import Projections, Table, key, on
from actorkit.projection.database.kept import LETTER
from actorkit.projection.tools.verifying import verify_table
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Rung(Event, name="till.rung"):
    units: int


class Nothing(State):
    @applies(Rung)
    def rung(self, event: Rung) -> None:
        pass


class Till(PersistentActor[Nothing, Rung], name="verified-till"):
    @command
    def ring(self, units: int) -> None:
        self.emit(Rung(units))


class Takings(Table):
    till: str = key()
    total: Decimal = Decimal(0)
    seen: set[int] = field(default_factory=set[int])

    @on(Rung)
    def rung(self, event: Rung) -> None:
        if event.units < 0:
            raise ValueError("nothing is given back")
        self.total += Decimal("1.50") * event.units
        self.seen.add(event.units)


async def test_rows_are_compared_by_their_values_and_a_table_that_is_behind_is_named(url: str) -> None:
    async with ActorSystem("memory://") as system:
        async with Projections(system, url, [Takings]) as tables:
            for units in (7, 15, 23, 0):
                await system.get(Till, "a").ring(units)
            await tables.caught_up(Takings)
            assert await verify_table(system.store, tables.engine, Takings, lambda *_: None) == (1, 0, [])
        await system.get(Till, "a").ring(1)
        _, _, [wrong] = await verify_table(system.store, tables.engine, Takings, lambda *_: None, delay_max_s=0)
        assert "is behind" in wrong
        await tables.engine.dispose()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_checks")
async def test_an_entity_is_compared_again_after_a_drop_and_a_rebuild_drops_the_event_again(url: str) -> None:
    async def actorkit(*arguments: str) -> str:
        return (await asyncio.to_thread(CliRunner().invoke, main, [*arguments, "--database", url])).output

    async def letters_are(*states: str) -> bool:
        async with tables.engine.connect() as db:
            return tuple(await db.scalars(sa.select(LETTER.c.state).order_by(LETTER.c.id))) == states

    async def verified() -> tuple[int, int, list[str]]:
        return await verify_table(system.store, tables.engine, Takings, lambda *_: None)

    async with ActorSystem("memory://") as system, Projections(system, url, [Takings]) as tables:
        for units in (1, -1, 2):
            await system.get(Till, "a").ring(units)
        await tables.caught_up(Takings)
        assert await verified() == (0, 1, [])
        await actorkit("dead-letters", "drop", "--all")
        await until(lambda: letters_are("dropped"))
        assert await verified() == (1, 0, [])
        async with tables.engine.begin() as db:
            await db.execute(sa.update(tables.table(Takings)).values(total=9))
        assert len((await verified())[2]) == 1
        await actorkit("projection", "rebuild", "takings")
        await until(lambda: letters_are("dropped", "dropped"))
        await tables.caught_up(Takings)
        assert await verified() == (1, 0, [])
        assert "version 9 of takings" in await actorkit("projection", "drop", "takings", "--version", "9")
