"""Tables that follow from events: each event counts once, and one that cannot be taken holds up nobody else."""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from click.testing import CliRunner, Result

from actorkit import ActorSystem, field
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.projection import Projections, Table, key, on
from actorkit.projection.database.kept import LETTER, STATE
from tests.projection.pools import Occupancy, Pool, Reserved, Wider, rows
from tests.support.waiting import until


async def test_a_table_has_what_was_decided_and_one_can_wait_for_ones_own(tmp_path: Path, url: str) -> None:
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/pools.db") as system,
        Projections(system, url, [Occupancy]) as reports,
    ):
        await system.get(Pool, "a").reserve(2)
        await system.get(Pool, "a").reserve(3)
        await system.get(Pool, "b").rename("B")
        await reports.reached(Occupancy, "a", deadline_s=30)
        await reports.reached(Occupancy, "b", deadline_s=30)
        a, b = await rows(reports)
        assert (a["held"], a["name"], Decimal(str(a["price"]))) == (5, None, Decimal("0.2"))
        assert a["changed"] is not None
        assert (b["held"], b["name"], b["changed"]) == (0, "B", None)


@pytest.mark.thorough
async def test_each_event_counts_once_although_several_fill_the_table_and_are_stopped(tmp_path: Path, url: str) -> None:
    journal = f"sqlite:///{tmp_path}/pools.db"
    pools, each = [f"p-{number}" for number in range(20)], 15

    async def write(system: ActorSystem) -> None:
        for _ in range(each):
            await asyncio.gather(*(system.get(Pool, pool).reserve(1) for pool in pools))

    async with ActorSystem(journal, name="n1", shards=8) as system:
        writing = asyncio.create_task(write(system))
        while not writing.done():
            # Both take the same shards for a while, since one hands them to the other.
            async with (
                ActorSystem(journal, name="n2") as other,
                Projections(system, url, [Occupancy]),
                Projections(other, url, [Occupancy]),
            ):
                await asyncio.sleep(0.3)
        async with Projections(system, url, [Occupancy]) as reports:
            for pool in pools:
                await reports.reached(Occupancy, pool, deadline_s=30)
            assert [row["held"] for row in await rows(reports)] == [each] * len(pools)


@pytest.mark.verifies("P18")
async def test_an_event_that_cannot_be_taken_holds_up_its_entity_alone(tmp_path: Path, url: str) -> None:
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/pools.db") as system,
        Projections(system, url, [Occupancy]) as reports,
    ):
        for pool, units in (("a", 1), ("a", 13), ("a", 2), ("b", 4), ("c", 13)):
            await system.get(Pool, pool).reserve(units)
        await reports.reached(Occupancy, "b", deadline_s=30)
        with pytest.raises(TimeoutError):
            await reports.reached(Occupancy, "a", deadline_s=0.3)
        assert [(row["pool"], row["held"]) for row in await rows(reports)] == [("a", 1), ("b", 4)]
        async with reports.engine.begin() as db:
            letters = (await db.execute(sa.select(LETTER).order_by(LETTER.c.stream))).mappings().all()
            assert [(each["stream"], each["sequence"], each["state"]) for each in letters] == [
                (b"projected.pool/a", 2, "parked"),
                (b"projected.pool/c", 1, "parked"),
            ]
            assert "thirteen is no number" in letters[0]["error"]
            await db.execute(sa.update(LETTER).where(LETTER.c.id == letters[0]["id"]).values(state="drop"))
            await db.execute(sa.update(LETTER).where(LETTER.c.id == letters[1]["id"]).values(state="retry"))
        await reports.reached(Occupancy, "a", deadline_s=30)
        assert [(row["pool"], row["held"], row["sizes"]) for row in await rows(reports) if row["pool"] == "a"] in (
            [("a", 3, [1, 2])],
            [("a", 3, "[1, 2]")],
        )


@pytest.mark.thorough
async def test_nodes_that_start_together_make_the_tables_together(tmp_path: Path, url: str) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/pools.db") as system:
        nodes = [Projections(system, url, [Occupancy]) for _ in range(4)]
        await asyncio.gather(*(node.__aenter__() for node in nodes))
        await system.get(Pool, "a").reserve(2)
        await nodes[0].reached(Occupancy, "a", deadline_s=30)
        assert [row["held"] for row in await rows(nodes[0])] == [2]
        await asyncio.gather(*(node.__aexit__(None, None, None) for node in nodes))


@pytest.mark.thorough
@pytest.mark.heavy_cases("sqlite")
async def test_what_waited_behind_an_event_counts_once_although_several_nodes_hear_of_it(
    tmp_path: Path, url: str
) -> None:
    pools = [f"p-{number:02}" for number in range(20)]
    async with ActorSystem(f"sqlite:///{tmp_path}/pools.db") as system:
        async with Projections(system, url, [Occupancy]) as one, Projections(system, url, [Occupancy]):
            for units in (1, 13, 2):
                await asyncio.gather(*(system.get(Pool, pool).reserve(units) for pool in pools))

            async def letters(state: str) -> bool:
                async with one.engine.connect() as db:
                    count = sa.select(sa.func.count()).where(LETTER.c.state == state)
                    return (await db.execute(count)).scalar() == len(pools)

            await until(lambda: letters("parked"))
            async with one.engine.begin() as db:
                await db.execute(sa.update(LETTER).values(state="drop"))
            await until(lambda: letters("dropped"))
        async with Projections(system, url, [Occupancy]) as reports:
            assert [row["held"] for row in await rows(reports)] == [3] * len(pools)


class Odd(Table, name="odd"):
    """Changes its row to what no database takes."""

    pool: str = key()
    held: int = 0
    at: datetime | None = None
    name: str = ""
    ratio: list[float] = field(default_factory=list[float])

    @on(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.held = event.units
        match event.units:
            case 1:
                self.held = 2**63
            case 2:
                self.at = datetime(2026, 1, 1)  # noqa: DTZ001 - that is the point
            case 3:
                self.name = "a\0b"
            case 4:
                self.ratio = [float("nan")]
            case 5:
                self.name = None  # type: ignore[assignment]
            case _:
                pass


@pytest.mark.thorough
@pytest.mark.heavy_cases("sqlite")
async def test_a_value_that_the_database_refuses_holds_up_its_entity_alone(tmp_path: Path, url: str) -> None:
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/pools.db") as system,
        Projections(system, url, [Odd]) as reports,
    ):
        await asyncio.gather(*(system.get(Pool, f"p-{units}").reserve(units) for units in range(1, 7)))
        await reports.reached(Odd, "p-6", deadline_s=30)
        for units in range(1, 6):
            with pytest.raises(TimeoutError):
                await reports.reached(Odd, f"p-{units}", deadline_s=0.2)
        assert [(row["pool"], row["held"]) for row in await rows(reports, "odd")] == [("p-6", 6)]


@pytest.mark.thorough
async def test_a_new_version_is_filled_beside_the_old_one_and_then_takes_its_place(tmp_path: Path, url: str) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/pools.db") as system:
        async with Projections(system, url, [Occupancy]) as reports:
            await system.get(Pool, "a").reserve(5)
            await reports.reached(Occupancy, "a", deadline_s=30)
        async with Projections(system, url, [Wider]) as reports:

            async def shown() -> bool:
                # Whoever asks for all columns while these change is told to ask again.
                with suppress(sa.exc.SQLAlchemyError):
                    return "doubled" in (await rows(reports))[0]
                return False

            await until(shown)
            assert await rows(reports) == [{"pool": "a", "doubled": 10}]
            assert (await rows(reports, "occupancy_1"))[0]["held"] == 5
            async with reports.engine.connect() as db:
                states = dict(map(tuple, await db.execute(sa.select(STATE.c.version, STATE.c.state))))
            assert states[2] == "complete"


def test_wrong_tables_are_refused() -> None:
    with pytest.raises(DeclarationError, match=r"field .*entity's id"):

        class Keyless(Table):
            @on(Reserved)
            def reserved(self, event: Reserved) -> None: ...

    with pytest.raises(DeclarationError, match=r"no method .*@on"):

        class Deaf(Table):
            pool: str = key()

    with pytest.raises(DeclarationError, match=r"two methods .*Reserved"):

        class Twice(Table):
            pool: str = key()

            @on(Reserved)
            def one(self, event: Reserved) -> None: ...

            @on(Reserved)
            def two(self, event: Reserved) -> None: ...

    with pytest.raises(ConfigurationError, match="database URL"):
        Projections(ActorSystem("memory://"), "mysql://x", [Occupancy])


@pytest.mark.thorough
@pytest.mark.heavy_cases("sqlite")
async def test_the_command_line_shows_retries_and_verifies(tmp_path: Path, url: str) -> None:
    journal = f"sqlite:///{tmp_path}/pools.db"

    async def told(*arguments: str) -> Result:
        environment = {"ACTORKIT_DATABASE": url, "ACTORKIT_JOURNAL": journal, "COLUMNS": "200"}
        return await asyncio.to_thread(CliRunner(env=environment).invoke, main, arguments)

    async with ActorSystem(journal) as system, Projections(system, url, [Occupancy]) as reports:
        for number in range(10):
            await system.get(Pool, f"p-{number}").reserve(number)
        await system.get(Pool, "q").reserve(13)
        await reports.reached(Occupancy, "p-9", deadline_s=30)
        await until(lambda: _listed(told))
        assert "thirteen is no number" in (await told("dead-letters", "show", "1")).output
        assert (
            "10 entities compared, 0 rows differ; 1 skipped"
            in (await told("projection", "verify", "tests.projection.pools:Occupancy")).output
        )
        async with reports.engine.begin() as db:
            await db.execute(sa.text("UPDATE occupancy_1 SET held = 99 WHERE pool = 'p-3'"))
            await db.execute(sa.text("DELETE FROM occupancy_1 WHERE pool = 'p-4'"))
        found = await told("projection", "verify", "tests.projection.pools:Occupancy")
        assert found.exit_code == 1
        assert "2 rows differ" in found.output
        assert (await told("projection", "rebuild", "occupancy")).exit_code == 0

        async def is_right() -> bool:
            return " 0 rows differ" in (await told("projection", "verify", "tests.projection.pools:Occupancy")).output

        async def is_replaced() -> bool:
            return "replaced" in (await told("projection", "list")).output

        await until(is_right)
        await until(is_replaced)
        assert "1 marked to be dropped" in (await told("dead-letters", "drop", "--all")).output
        assert "occupancy 2 will pause" in (await told("projection", "pause", "occupancy")).output
        assert re.search(r"occupancy\W+2\W+paused", (await told("projection", "list")).output)
        assert "no projection nothing" in (await told("projection", "resume", "nothing")).output


async def _listed(told: Callable[..., Any]) -> bool:
    return "parked" in (await told("dead-letters", "list")).output
