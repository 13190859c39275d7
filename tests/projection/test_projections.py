"""Projections with methods of their own: rows of several entities, streams for others, and whom one tells."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit import ActorSystem, Event
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, ProjectionSettings, on
from actorkit.projection.tools.verifying import verify_table
from tests.projection.orders import Bill, History, Order, Ordered, Paid, Sales
from tests.support.tuning import tuned
from tests.support.waiting import until


class DoubleSales(Projection, name="sales", version=2):
    sales = sa.Table("sale", sa.MetaData(), sa.Column("id", sa.Text, primary_key=True), sa.Column("twice", sa.Integer))

    @on(Ordered)
    async def ordered(self, event: Ordered, cause: Cause, db: AsyncConnection) -> None:
        await db.execute(sa.insert(self.sales), {"id": cause.entity, "twice": 2 * event.units})


async def rows(projections: Projections, table: str) -> list[tuple[Any, ...]]:
    async with projections.engine.connect() as db:
        return [tuple(row) for row in await db.execute(sa.text(f"SELECT * FROM {table} ORDER BY 1, 2"))]


async def test_rows_follow_from_the_events_of_several_entities(tmp_path: Path, url: str) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/sales.db") as system:
        sales = Sales()
        async with Projections(system, url, [sales]) as reports:
            await asyncio.gather(
                *(system.get(Order, f"o-{number}").place("ann", number) for number in range(1, 4)),
                *(system.get(Bill, f"b-{number}").pay(f"o-{number % 3 + 1}", number) for number in range(1, 7)),
            )
            # One that fails leaves nothing of what it has done, and holds up its own entity alone.
            for euros in (13, 1):
                await system.get(Bill, "wrong").pay("o-1", euros)
            await system.get(Bill, "right").pay("o-1", 100)
            for entity, id in ((Order, "o-3"), (Bill, "b-1"), (Bill, "b-6"), (Bill, "right")):
                await reports.reached(sales, id, entity=entity, deadline_s=30)
            with pytest.raises(TimeoutError):
                await reports.reached(sales, "wrong", entity=Bill, deadline_s=0.2)
            with pytest.raises(ConfigurationError, match="entity="):
                await reports.reached(sales, "o-1")

            async def is_complete() -> bool:
                return await rows(reports, "sale") == [("o-1", 1, 109), ("o-2", 2, 5), ("o-3", 3, 7)]

            await until(is_complete)
        async with Projections(system, url, [DoubleSales()]) as reports:

            async def is_new() -> bool:
                # Whoever asks for all columns while these change is told to ask again.
                with suppress(sa.exc.SQLAlchemyError):
                    return await rows(reports, "sale") == [("o-1", 2), ("o-2", 4), ("o-3", 6)]
                return False

            await until(is_new)
            assert await rows(reports, "sale_1") == [("o-1", 1, 109), ("o-2", 2, 5), ("o-3", 3, 7)]


async def test_a_table_may_have_a_row_for_each_version(tmp_path: Path, url: str) -> None:
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/sales.db") as system,
        Projections(system, url, [History]) as reports,
    ):
        for units in (1, 2, 5, 3):
            await system.get(Order, "a").place("ann", units)
            await reports.reached(History, "a", deadline_s=30)
        await system.get(Order, "b").place("bob", 5)
        await reports.reached(History, "b", deadline_s=30)
        assert await rows(reports, "order_history") == [
            ("a", 1, 1, "place"),
            ("a", 2, 3, "place"),
            ("a", 4, 6, "place"),
        ]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("harm", "wrong"),
    [
        ("DELETE FROM order_history_1 WHERE version = 2", [2]),
        ("UPDATE order_history_1 SET units = 5 - units WHERE version IN (2, 3)", [2, 3]),
        ("UPDATE order_history_1 SET units = units + 1 WHERE version > 2", [3, 4]),
        ("INSERT INTO order_history_1 SELECT 'a', 5, units, by FROM order_history_1 WHERE version = 4", [5]),
    ],
    ids=["lost", "swapped", "counted twice", "doubled"],
)
async def test_the_verifier_finds_whatever_is_wrong(tmp_path: Path, harm: str, wrong: list[int]) -> None:
    async with (
        ActorSystem(f"sqlite:///{tmp_path}/sales.db") as system,
        Projections(system, f"sqlite:///{tmp_path}/reports.db", [History]) as reports,
    ):
        for _ in range(4):
            await system.get(Order, "a").place("ann", 1)
        await reports.caught_up(History)
        assert await verify_table(system.store, reports.engine, History, lambda *_: None) == (1, 0, [])
        async with reports.engine.begin() as db:
            await db.execute(sa.text(harm))
        _, _, found = await verify_table(system.store, reports.engine, History, lambda *_: None)
        assert len(found) == len(wrong)
        assert all(f"'version': {version}," in line for version, line in zip(wrong, found, strict=True))


class Notices(AtLeastOnce, name="notices"):
    """Tells whoever listens, who may be away."""

    def __init__(self) -> None:
        self.told: list[tuple[str, int]] = []
        self.positions: list[tuple[int, int]] = []
        self.is_away = False

    @on(Ordered)
    async def ordered(self, event: Ordered, cause: Cause) -> None:
        await asyncio.sleep(0)
        if self.is_away or event.units == 13:
            raise ConnectionError("nobody answers")
        self.told.append((cause.id, event.units))
        self.positions.append((cause.shard, cause.position))


@pytest.mark.slow
@pytest.mark.heavy_cases("sqlite")
async def test_others_are_told_at_least_once_in_order_and_from_now_on(tmp_path: Path, url: str) -> None:
    settings = tuned(ProjectionSettings, again_s=0.1)
    async with ActorSystem(f"sqlite:///{tmp_path}/sales.db") as system:
        await system.get(Order, "old").place("ann", 1)
        notices = Notices()
        async with Projections(system, url, [notices], settings=settings) as projections:
            notices.is_away = True
            for units in range(1, 6):
                await asyncio.gather(*(system.get(Order, f"o-{each}").place("ann", units) for each in range(10)))
            with pytest.raises(TimeoutError):
                await projections.reached(notices, "o-1", deadline_s=1.5)
            notices.is_away = False
            for each in range(10):
                await projections.reached(notices, f"o-{each}", deadline_s=30)
            for each in range(10):
                mine = [told for told in notices.told if told[0].startswith(f"sold.order/o-{each}/")]
                assert mine == [(f"sold.order/o-{each}/{units}", units) for units in range(1, 6)]
            assert len(set(notices.positions)) == 50
        again = Notices()
        async with Projections(system, url, [again]) as projections:
            await system.get(Order, "new").place("ann", 7)
            await projections.reached(again, "new", deadline_s=30)
        assert again.told == [("sold.order/new/1", 7)]


@pytest.mark.thorough
async def test_projections_may_run_apart_from_the_nodes(tmp_path: Path, url: str) -> None:
    journal = f"sqlite:///{tmp_path}/sales.db"
    async with ActorSystem(journal) as system, Projections(journal, url, [History]) as reports:
        await asyncio.gather(*(system.get(Order, f"o-{each}").place("ann", 1) for each in range(50)))
        for each in range(50):
            await reports.reached(History, f"o-{each}", deadline_s=30)
        assert len(await rows(reports, "order_history")) == 50
    with pytest.raises(ConfigurationError):
        async with Projections(f"sqlite:///{tmp_path}/nothing.db", url, [History]):
            pass


def test_wrong_projections_are_refused() -> None:
    with pytest.raises(DeclarationError, match="async def paid"):

        class Plain(Projection):
            @on(Paid)
            def paid(self, event: Paid, db: AsyncConnection) -> None: ...

    class Strange(Event, name="sold.strange"):
        pass

    class Foreign(Projection):
        @on(Strange)
        async def strange(self, event: Strange, db: AsyncConnection) -> None: ...

    system = ActorSystem("memory://")
    with pytest.raises(DeclarationError, match="no entity"):
        Projections(system, "sqlite:///x.db", [Foreign()])
    with pytest.raises(ConfigurationError, match=r"instance .*Projection"):
        Projections(system, "sqlite:///x.db", [Sales])  # type: ignore[list-item]


def test_table_names_the_remedy_for_a_projection_with_two_tables() -> None:
    class Both(Sales):
        buyers = sa.Table("buyer", sa.MetaData(), sa.Column("id", sa.Text, primary_key=True))

    both = Both()
    projections = Projections(ActorSystem("memory://"), "sqlite:///x.db", [both])
    with pytest.raises(ConfigurationError, match=r"both has \['buyer', 'sale'\].*attribute"):
        projections.table(both)
