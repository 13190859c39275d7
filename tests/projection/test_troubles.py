"""What goes wrong with one event, one release or one receiver, and what must not come of it."""

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from math import nan
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import sqlalchemy as sa
from click.testing import CliRunner
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit import ActorSystem, field
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, ProjectionSettings, Table, key, on
from actorkit.projection.database.kept import LETTER
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import SWITCH, Box, Other, Put, Sum, ask, is_soon
from tests.projection.kit import projector_of
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Color(Enum):
    RED = "red"


FAST = tuned(ProjectionSettings, again_s=0.1)


@pytest.mark.slow
@pytest.mark.heavy_cases("postgresql")
async def test_what_two_processes_take_up_again_counts_once(tmp_path: Path, url: str) -> None:
    journal = f"sqlite:///{tmp_path}/boxes.db"
    settings = tuned(ProjectionSettings, events_max=4, again_s=0.5)
    SWITCH["is_broken"] = True
    async with (
        ActorSystem(journal) as system,
        Projections(system, url, [Sum], settings=settings) as one,
        Projections(journal, url, [Sum], settings=settings),
    ):
        for what in ("bad", "", "", "", "", "", "", ""):
            await asyncio.gather(*(system.get(Box, f"b-{number}").put(1, what) for number in range(10)))
        await one.caught_up(Sum)
        assert (await ask(one, "SELECT count(*) FROM actorkit_dead_letter"))[0] == (10,)
        SWITCH["is_broken"] = False
        await is_soon(one, "SELECT count(*) FROM actorkit_dead_letter", [(0,)])
        assert await ask(one, "SELECT DISTINCT n FROM sum_of_box") == [(8,)]


class Odd(Table, name="odd_box"):
    """Each event makes the row something else that no database keeps."""

    id: str = key()
    ratio: float = 0.0
    price: Decimal = Decimal(0)
    at: datetime | None = None
    color: Color = Color.RED
    tags: list[int] = field(default_factory=list[int])
    none: list[int] | None = None

    @on(Put)
    def put(self, event: Put) -> None:
        match event.what:
            case "ratio":
                self.ratio = nan
            case "at":
                self.at = datetime.max.replace(tzinfo=timezone(timedelta(hours=-5)))
            case "tags":
                self.tags.append("x")  # type: ignore[arg-type]
            case "color":
                self.color = "blue"  # type: ignore[assignment]
            case _:
                self.price += Decimal("10.5")


@pytest.mark.slow
@pytest.mark.heavy_cases("sqlite")
async def test_one_entity_holds_up_nobody_else_whatever_is_wrong_with_it(tmp_path: Path, url: str) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system, Projections(system, url, [Odd]) as boxes:
        for what in ("ratio", "at", "tags", "color", "\0"):
            await system.get(Box, what).put(1, what)
            await system.get(Box, what).put(1)
        await system.get(Box, "good").put(1)
        await boxes.reached(Odd, "good", deadline_s=30)
        table = boxes.table(Odd)
        async with boxes.engine.connect() as db:
            found = (await db.execute(sa.select(table.c.id, table.c.price).where(table.c.price > Decimal(9)))).all()
        assert [tuple(row) for row in found] == [("good", Decimal("10.5"))]
        assert await ask(boxes, "SELECT id FROM odd_box WHERE color = 'red' AND none IS NULL") == [("good",)]
        await boxes.caught_up(Odd)
        with pytest.raises(TimeoutError, match=r"event 1 .*dead letter"):
            await boxes.reached(Odd, "tags", deadline_s=2.0)


class Careless(Projection):
    """Goes on after an error of the database, and has a mistake in what it rarely does."""

    boxes = sa.Table("careless_box", sa.MetaData(), sa.Column("id", sa.Text, primary_key=True))

    @on(Put)
    async def put(self, event: Put, cause: Cause, db: AsyncConnection) -> None:
        row = sa.insert(self.boxes).values(id=cause.entity)
        await db.execute(row)
        if event.what == "twice":
            with suppress(IntegrityError):
                await db.execute(row)
            await db.execute(sa.text(f"UPDATE {self.boxes} SET id = id"))
            raise ValueError("SQLite does not mind")
        if event.what == "mistake":
            await db.execute(sa.text(f"SELECT nothing FROM {self.boxes}"))
        if event.what == "missing":
            raise FileNotFoundError("a file of the method's own")
        if event.what == "cancelled":
            future = asyncio.get_running_loop().create_future()
            future.cancel()
            await future


async def test_sql_that_is_wrong_holds_up_its_entity_alone(tmp_path: Path, url: str) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        careless = Careless()
        async with Projections(system, url, [careless]) as boxes:
            wrong = ("twice", "mistake", "missing", "cancelled")
            await asyncio.gather(*(system.get(Box, what).put(1, what) for what in (*wrong, "a")))
            await system.get(Box, "b").put(1)
            await boxes.reached(careless, "b", deadline_s=30)
            await boxes.caught_up(careless)
            assert await ask(boxes, "SELECT id FROM careless_box ORDER BY id") == [("a",), ("b",)]


class Tells(AtLeastOnce, name="tells_of_boxes"):
    def __init__(self, meanwhile: Callable[[Put], Any]) -> None:
        self.meanwhile = meanwhile
        self.told: list[str] = []

    @on(Put)
    async def put(self, event: Put, cause: Cause) -> None:
        await self.meanwhile(event)
        self.told.append(cause.id)


@pytest.mark.slow
@pytest.mark.heavy
async def test_nobody_waits_for_a_receiver_that_hangs_but_its_own_entity(tmp_path: Path) -> None:
    hangs = True

    async def hang(event: Put) -> None:
        if event.what == "hangs" and hangs:
            await asyncio.sleep(3.0)
            raise ConnectionError

    settings = tuned(ProjectionSettings, again_s=0.1, tell_at_once=2)
    tells = Tells(hang)
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system,
        Projections(system, f"sqlite:///{tmp_path}/t.db", [tells], settings=settings) as boxes,
    ):
        await asyncio.gather(*(system.get(Box, f"h-{number}").put(1, "hangs") for number in range(4)))
        await boxes.caught_up(tells)
        for number in range(5):
            await system.get(Box, f"a-{number}").put(1)
            await boxes.reached(tells, f"a-{number}", deadline_s=2.0)
        hangs = False
        for number in range(4):
            await system.get(Box, f"h-{number}").put(2)
            await boxes.reached(tells, f"h-{number}", deadline_s=60)
        for number in range(4):
            mine = [told for told in tells.told if f"/h-{number}/" in told]
            assert mine == [f"trouble.box/h-{number}/1", f"trouble.box/h-{number}/2"]


@pytest.mark.slow
async def test_what_waited_while_something_else_was_told_is_told_next(tmp_path: Path) -> None:
    """It is left out of what is told, and what it waits for is healed before that is over."""
    journal, database = f"sqlite:///{tmp_path}/boxes.db", f"sqlite:///{tmp_path}/t.db"
    slow, is_telling, broken = asyncio.Event(), asyncio.Event(), True

    async def delay(event: Put) -> None:
        if event.what == "broken" and broken:
            raise ConnectionError
        if event.what == "slow":
            is_telling.set()
            await slow.wait()

    async with ActorSystem(journal, shards=1) as system:
        one, other = Tells(delay), Tells(delay)
        async with Projections(system, database, [one], settings=tuned(ProjectionSettings, again_s=3600)) as boxes:
            await system.get(Box, "e").put(1, "broken")
            await boxes.caught_up(one)
            await asyncio.gather(system.get(Box, "s").put(1, "slow"), system.get(Box, "e").put(2))
            await is_telling.wait()
            broken = False
            async with Projections(journal, database, [other], settings=FAST):
                await until_told(other, "trouble.box/e/1")
                slow.set()
                await boxes.reached(one, "e", deadline_s=30)
        assert "trouble.box/e/2" in one.told + other.told


async def until_told(tells: Tells, id: str) -> None:
    async def is_told() -> bool:
        return id in tells.told

    await until(is_told)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_checks")
async def test_a_later_version_stays_shown_and_one_that_fails_is_not(tmp_path: Path, url: str) -> None:
    class One(Table, name="turns"):
        id: str = key()
        one: int = 0

        @on(Put)
        def put(self, event: Put) -> None:
            self.one += event.number

    class Two(Table, name="turns", version=2):
        id: str = key()
        two: int = 0

        @on(Put)
        def put(self, event: Put) -> None:
            self.two += event.number

    class Three(Table, name="turns", version=3):
        id: str = key()

        @on(Put)
        def put(self, event: Put) -> None:
            raise ValueError("always")

    environment = {"ACTORKIT_DATABASE": url}

    async def told(*arguments: str) -> str:
        answer = await asyncio.to_thread(CliRunner(env=environment).invoke, main, ("projection", *arguments))
        return answer.output

    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        await system.get(Box, "a").put(7)
        async with Projections(system, url, [One]) as old:
            await old.caught_up(One)
            async with Projections(system, url, [Two]) as new:
                await is_soon(new, "SELECT two FROM turns", [(7,)])
                await told("pause", "turns", "--version", "1")
                await told("resume", "turns", "--version", "1")
                await is_soon(new, "SELECT state FROM actorkit_projection ORDER BY version", [("complete",)] * 2)
                assert await ask(new, "SELECT two FROM turns") == [(7,)]
        async with Projections(system, url, [Three]) as failing:
            await failing.caught_up(Three)
            # A check switches to a version that has reached the heads which the previous check saw.
            for _ in range(2):
                await projector_of(failing, "turns").health.check()
            assert await ask(failing, "SELECT two FROM turns") == [(7,)]
            await told("drop", "turns", "--version", "2")
            assert await ask(failing, "SELECT one FROM turns") == [(7,)]


@pytest.mark.slow
@pytest.mark.heavy
async def test_with_so_many_events_put_aside_nothing_new_is_taken_until_there_are_fewer(tmp_path: Path) -> None:
    SWITCH["is_broken"] = True
    settings = tuned(ProjectionSettings, letters_max=3, again_s=0.1)
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system,
        Projections(system, f"sqlite:///{tmp_path}/t.db", [Sum], settings=settings) as boxes,
    ):
        await asyncio.gather(*(system.get(Box, f"bad-{number}").put(1, "bad") for number in range(3)))
        await boxes.caught_up(Sum)
        await is_soon(boxes, "SELECT count(*) FROM actorkit_dead_letter", [(3,)])
        projector = projector_of(boxes, "sum_of_box")
        await until(lambda: projector.health.blocked)
        with patch.object(projector, "_advance", wraps=projector._advance) as advance:
            await until(lambda: advance.called, "the end of the page that was begun before the block")
        await system.get(Box, "good").put(1)
        with pytest.raises(TimeoutError, match="1 records behind"):
            await boxes.reached(Sum, "good", deadline_s=2.0)
        SWITCH["is_broken"] = False
        await boxes.reached(Sum, "good", deadline_s=30)


async def test_a_process_starts_although_another_has_the_write_lock_of_sqlite(tmp_path: Path) -> None:
    database = f"sqlite:///{tmp_path}/t.db"
    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        async with Projections(system, database, [Sum]):
            pass
        with closing(sqlite3.connect(tmp_path / "t.db", timeout=30, check_same_thread=False)) as other:
            await asyncio.to_thread(other.execute, "BEGIN IMMEDIATE")
            async with Projections(system, database, [Sum]) as boxes:
                other.rollback()
                await system.get(Box, "good").put(1)
                await boxes.reached(Sum, "good", deadline_s=30)


@pytest.mark.slow
@pytest.mark.heavy
async def test_thousands_may_wait_for_what_they_have_written(tmp_path: Path) -> None:
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system,
        Projections(system, f"sqlite:///{tmp_path}/t.db", [Sum]) as boxes,
    ):

        async def put(number: int) -> None:
            await system.get(Box, str(number)).put.options(deadline_s=60)(1)
            await boxes.reached(Sum, str(number), deadline_s=60)

        await asyncio.gather(*map(put, range(3_000)))
        assert await ask(boxes, "SELECT count(*), sum(n) FROM sum_of_box") == [(3_000, 3_000)]


@pytest.mark.slow
@pytest.mark.heavy_cases("sqlite")
async def test_another_journal_is_noticed_and_so_is_one_that_has_gone_back(tmp_path: Path, url: str) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/one.db") as system, Projections(system, url, [Sum]) as boxes:
        await system.get(Box, "a").put(5)
        await boxes.reached(Sum, "a", deadline_s=30)
    async with ActorSystem(f"sqlite:///{tmp_path}/two.db") as system, Projections(system, url, [Sum]) as boxes:
        await system.get(Box, "a").put(3)
        await system.get(Box, "a").put(3)
        with pytest.raises(TimeoutError, match="projection rebuild"):
            await boxes.reached(Sum, "a", deadline_s=1.5)
        with pytest.raises(ConfigurationError, match="projection rebuild"):
            await boxes.caught_up(Sum)
        assert await ask(boxes, "SELECT n FROM sum_of_box") == [(5,)]
        rebuild = ("projection", "rebuild", "sum_of_box", "--database", url)
        await asyncio.to_thread(CliRunner().invoke, main, rebuild)
        await is_soon(boxes, "SELECT n FROM sum_of_box", [(6,)])


async def test_a_version_by_subclass_has_tables_of_its_own(tmp_path: Path, url: str) -> None:
    class Again(Careless, name="careless", version=2):
        pass

    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        async with Projections(system, url, [first := Careless()]) as boxes:
            await system.get(Box, "a").put(1)
            await boxes.caught_up(first)
        async with Projections(system, url, [second := Again()]) as boxes:
            await boxes.caught_up(second)
            assert await ask(boxes, "SELECT id FROM careless_box_2") == [("a",)]
            assert await ask(boxes, "SELECT id FROM careless_box_1") == [("a",)]


async def test_who_reads_a_table_still_does_after_a_new_version(tmp_path: Path, url: str) -> None:
    if not url.startswith("postgresql"):
        return  # nobody has rights of their own there

    class Wider(Table, name="sum_of_box", version=2):
        id: str = key()
        n: int = 0
        more: int = 1

        @on(Put)
        def put(self, event: Put) -> None:
            self.n += event.number

    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        await system.get(Box, "a").put(5)
        async with Projections(system, url, [Sum]) as boxes:
            await boxes.caught_up(Sum)
            async with boxes.engine.begin() as db:
                await db.execute(sa.text("CREATE VIEW mine AS SELECT n FROM sum_of_box"))
                await db.execute(sa.text("GRANT SELECT ON sum_of_box TO PUBLIC"))
        async with Projections(system, url, [Wider]) as boxes:
            await is_soon(boxes, "SELECT more FROM sum_of_box", [(1,)])
            assert await ask(boxes, "SELECT n FROM mine") == [(5,)]
            rights = "SELECT has_table_privilege('pg_monitor', 'sum_of_box', 'SELECT')"
            assert await ask(boxes, rights) == [(True,)]


@pytest.mark.slow
async def test_the_event_that_spoils_a_row_is_found_without_trying_each(tmp_path: Path) -> None:
    calls = 0

    class Spoilt(Table, name="spoilt"):
        id: str = key()
        n: int = 0

        @on(Put)
        def put(self, event: Put) -> None:
            nonlocal calls
            calls += 1
            if event.what == "bad":
                self.n = "five"  # type: ignore[assignment]

    database = f"sqlite:///{tmp_path}/t.db"
    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        for what in ("good", "bad"):
            await system.get(Box, "a").put(1, what)
        await asyncio.gather(*(system.get(Box, "a").put(1) for _ in range(1_000)))
        async with Projections(system, database, [Spoilt], settings=tuned(ProjectionSettings, again_s=3600)) as boxes:
            await boxes.caught_up(Spoilt)
            async with boxes.engine.connect() as db:
                assert [row.sequence for row in await db.execute(sa.select(LETTER))] == [2]
            assert calls < 2_500


async def test_times_are_in_utc_whether_a_row_was_stored_in_between_or_not(tmp_path: Path, url: str) -> None:
    class Hours(Table, name="hours"):
        id: str = key()
        at: datetime | None = None
        hour: int = 0

        @on(Put)
        def put(self, event: Put) -> None:
            self.hour = 0 if self.at is None else self.at.hour
            self.at = datetime(2026, 12, 24, 12, tzinfo=timezone(timedelta(hours=2)))

    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        await system.get(Box, "at once").put(1)
        await system.get(Box, "at once").put(1)
        async with Projections(system, url, [Hours]) as boxes:
            await system.get(Box, "one by one").put(1)
            await boxes.reached(Hours, "one by one", deadline_s=30)
            await system.get(Box, "one by one").put(1)
            await boxes.caught_up(Hours)
            assert await ask(boxes, "SELECT hour FROM hours") == [(10,), (10,)]
            _, _, wrong = await verify_table(system.store, boxes.engine, Hours, lambda *_: None)
            assert wrong == []
            async with boxes.engine.begin() as db:
                row = {"id": "nobody", "at": datetime.now(UTC), "hour": 1}
                await db.execute(sa.insert(boxes.table(Hours)), row)
            _, _, wrong = await verify_table(system.store, boxes.engine, Hours, lambda *_: None)
            assert wrong == ["trouble.box/nobody: the table has this row, but the journal has no such entity"]


async def test_other_columns_without_another_version_are_refused_at_the_start(tmp_path: Path, url: str) -> None:
    class Before(Projection, name="columns"):
        rows = sa.Table("columns", sa.MetaData(), sa.Column("id", sa.Text))

        @on(Put)
        async def put(self, event: Put, db) -> None: ...

    class After(Before, name="columns"):
        rows = sa.Table("columns", sa.MetaData(), sa.Column("id", sa.Integer), sa.Column("more", sa.Integer))

    async with ActorSystem(f"sqlite:///{tmp_path}/boxes.db") as system:
        async with Projections(system, url, [Before()]):
            pass
        with pytest.raises(ConfigurationError, match=r"other columns.*(TEXT|text).*INTEGER.*more.*version"):
            async with Projections(system, url, [After()]):
                pass


def test_declarations_that_cannot_work_are_refused() -> None:
    with pytest.raises(DeclarationError, match="needs a default"):

        class Without(Table):
            number: int
            id: str = key()

            @on(Put)
            def put(self, event: Put) -> None: ...

    with pytest.raises(DeclarationError, match="is marked for"):

        class Wrong(Table):
            id: str = key()

            @on(Put)
            def put(self, event: Other) -> None: ...

    with pytest.raises(DeclarationError, match=r"Cause .*second"):

        class Turned(Projection):
            @on(Put)
            async def put(self, event: Put, db: AsyncConnection, cause: Cause) -> None: ...
