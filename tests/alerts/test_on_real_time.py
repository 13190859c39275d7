"""Alerts that need files, threads or servers. A test awaits each state, and Prometheus sees that state for minutes."""

import asyncio
import math
import shutil
import socket

import pytest
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import create_async_engine

from actorkit import ActorSystem, CallError, SystemSettings
from actorkit.cluster.settings import ClusterSettings
from actorkit.projection import Projection, Projections, Table, key, on
from actorkit.projection.kafka import KafkaSink
from actorkit.projection.tools.verifying import verify_table
from tests.alerts.app import DEFECTS, AlertShelf, AlertSold, AlertTill, scenario
from tests.archive.kit import LastYear, archive
from tests.replication.kit import cli
from tests.replication.pair import running_pair
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

PATIENT = SystemSettings(cluster=ClusterSettings(lease_s=120))
"""A pause of a busy machine must not look like an unreachable journal."""


class AlertTotals(Table, name="alert_totals", entity=AlertTill):
    till: str = key()
    cents: int = 0

    @on(AlertSold)
    def sold(self, event: AlertSold) -> None:
        if "table" in DEFECTS:
            raise ValueError("a defect")
        self.cents += event.cents


class AlertSales(KafkaSink, name="alertsales", topic="alert_sales", events=[AlertSold]):
    pass


def node(url, entity=AlertTill, **options):
    return ActorSystem(url, shards=1, entities=[entity], settings=PATIENT, **options)


async def healthy(prometheus, system):
    prometheus.watch(system)
    await until(lambda: system.ready is None and prometheus.value("projection_lag_seconds") < 60)
    prometheus.holds(12)
    prometheus.stayed()


@pytest.fixture
def journal(tmp_path):
    return f"sqlite:///{tmp_path}/journal.db"


@pytest.fixture
def database(tmp_path, prometheus):
    prometheus.projections = {AlertTotals.table_name, AlertSales.projection_name}
    return f"sqlite:///{tmp_path}/tables.db"


# -------------------------------------------------------------------------------------------------------- projections


@pytest.mark.slow
@scenario("ProjectionStopped")
async def test_a_restore_stops_a_projection_until_it_is_rebuilt(prometheus, journal, database, tmp_path):
    async with node(journal) as system:
        await system.get(AlertTill, "a").sell()
    shutil.copy(tmp_path / "journal.db", tmp_path / "restored.db")
    async with node(journal) as system, Projections(system, database, [AlertTotals]) as tables:
        await system.get(AlertTill, "a").sell()
        await tables.caught_up(AlertTotals)
        await healthy(prometheus, system)

    async with node(f"sqlite:///{tmp_path}/restored.db") as system, Projections(system, database, [AlertTotals]):
        prometheus.watch(system)
        await until(lambda: prometheus.value("projection_stopped") and system.ready is None)
        prometheus.holds(2)
        prometheus.firing("ProjectionStopped")
        result = await cli("projection", "rebuild", "alert_totals", "--version", "1", "--database", database)
        assert result.exit_code == 0, result.output
        await until(lambda: prometheus.value("projection_stopped") == 0)
        prometheus.holds(1)
        prometheus.firing()


@pytest.mark.slow
@pytest.mark.heavy
@scenario("ProjectionDeadLetters")
async def test_a_projection_cannot_process_an_event(prometheus, journal, database, defects):
    async with node(journal) as system, Projections(system, database, [AlertTotals]):
        await healthy(prometheus, system)
        defects.add("table")
        await system.get(AlertTill, "a").sell()
        await until(lambda: prometheus.value("projection_put_aside"))
        prometheus.holds(11)
        prometheus.firing("ProjectionDeadLetters")
        defects.clear()
        result = await cli("dead-letters", "retry", "--all", "--database", database)
        assert result.exit_code == 0, result.output
        await until(lambda: prometheus.value("projection_put_aside") == 0)
        prometheus.holds(1)
        prometheus.firing()


@pytest.mark.slow
@scenario("ProjectionChanged")
async def test_a_handler_changes_without_a_new_version(prometheus, journal, database):
    class Before(Projection, name="alert_totals"):
        @on(AlertSold)
        async def sold(self, event: AlertSold, db) -> None: ...

    class Edited(Projection, name="alert_totals"):
        @on(AlertSold)
        async def sold(self, event: AlertSold, db) -> None:
            await db.exec_driver_sql("SELECT 1")

    before = Before()
    async with node(journal) as system:
        async with Projections(system, database, [before]) as tables:
            await tables.caught_up(before)
            await healthy(prometheus, system)
        async with Projections(system, database, [Edited()]):
            await until(lambda: prometheus.value("projection_handlers_changed"))
            prometheus.holds(11)
            prometheus.firing("ProjectionChanged")
            result = await cli("projection", "accept", "alert_totals", "--database", database)
            assert result.exit_code == 0, result.output
            await until(lambda: prometheus.value("projection_handlers_changed") == 0)
            prometheus.holds(1)
            prometheus.firing()


@scenario("ProjectionBehind")
async def test_kafka_is_down(prometheus, journal, database):
    with socket.socket() as broker:
        broker.bind(("127.0.0.1", 0))  # it refuses connections
        sink = AlertSales(f"127.0.0.1:{broker.getsockname()[1]}")
        async with node(journal, clock=LastYear()) as system:
            async with Projections(system, database, [sink]) as sinks:
                await sinks.caught_up(sink)
                await healthy(prometheus, system)
                await system.get(AlertTill, "a").sell()
                await until(lambda: prometheus.value("projection_lag_seconds") > 60)
                prometheus.holds(11)
                prometheus.firing("ProjectionBehind")
            prometheus.holds(1)
            prometheus.firing()


@pytest.mark.slow
async def test_no_process_projects_a_shard(prometheus, journal, database):
    async with (
        node(journal, clock=LastYear()) as owner,
        node(journal, owns=False) as web,
        Projections(web, database, [AlertTotals]),
    ):
        await healthy(prometheus, owner)
        await owner.get(AlertTill, "a").sell()
        await until(lambda: prometheus.value("projection_lag_seconds") > 60)
        prometheus.holds(11)
        prometheus.firing("ProjectionBehind")


@pytest.mark.slow
async def test_a_projections_database_rejects_writes(prometheus, journal, database):
    refusing = "CREATE TRIGGER full BEFORE UPDATE ON actorkit_cursor BEGIN SELECT RAISE(FAIL, 'disk full'); END"
    async with node(journal, clock=LastYear()) as system, Projections(system, database, [AlertTotals]) as tables:
        await system.get(AlertTill, "a").sell()
        await tables.caught_up(AlertTotals)
        await healthy(prometheus, system)
        async with tables.engine.begin() as db:
            await db.exec_driver_sql(refusing)
        await system.get(AlertTill, "a").sell()
        await until(lambda: prometheus.value("projection_lag_seconds") > 60)
        prometheus.holds(11)
        prometheus.firing("ProjectionBehind")
        async with tables.engine.begin() as db:
            await db.exec_driver_sql("DROP TRIGGER full")
        await tables.caught_up(AlertTotals)
        await until(lambda: prometheus.value("projection_lag_seconds") < 60)
        prometheus.holds(1)
        prometheus.firing()


@scenario("TableDiffers", "VerificationFailing")
async def test_verification_finds_a_changed_row(prometheus, journal, database, tmp_path):
    async with node(journal) as system, Projections(system, database, [AlertTotals]) as tables:
        await system.get(AlertTill, "a").sell(5)
        await tables.caught_up(AlertTotals)
        await healthy(prometheus, system)
        for cents, alerts in (5, ()), (6, ("TableDiffers",)), (5, ()):
            async with tables.engine.begin() as db:
                await db.exec_driver_sql(f"UPDATE alert_totals_1 SET cents = {cents}")
            await verify_table(system.store, tables.engine, AlertTotals, lambda *_: None)
            prometheus.holds(1)
            prometheus.stayed(*alerts)

        missing = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/missing/tables.db")
        with pytest.raises(OperationalError):
            await verify_table(system.store, missing, AlertTotals, lambda *_: None)
        await missing.dispose()
        prometheus.holds(16)
        prometheus.firing("VerificationFailing")
        await verify_table(system.store, tables.engine, AlertTotals, lambda *_: None)
        prometheus.holds(1)
        prometheus.stayed()


# -------------------------------------------------------------------------------------------------- archive and views


async def archived(journal, directory, entity):
    async with node(journal, entity, clock=LastYear()) as system:
        for _ in range(3):
            await system.get(entity, "a").sell()
    await archive(journal, str(directory))


@scenario("ArchiveUnreadable")
async def test_the_archive_is_away(prometheus, journal, tmp_path):
    await archived(journal, tmp_path / "archive", AlertTill)
    async with node(journal) as system:
        await healthy(prometheus, system)
        (tmp_path / "archive").rename(tmp_path / "away")
        with pytest.raises(CallError):
            await system.get(AlertTill, "a").cents()
        prometheus.holds(1)
        prometheus.firing("ArchiveUnreadable", "RecoveryFailures")
        (tmp_path / "away").rename(tmp_path / "archive")
        assert await system.get(AlertTill, "a").cents() == 3
        prometheus.holds(11)
        prometheus.firing()


@scenario("ViewsIncomplete")
async def test_a_view_lacks_an_entity_whose_archive_is_away(prometheus, journal, tmp_path):
    await archived(journal, tmp_path / "archive", AlertShelf)
    (tmp_path / "archive").rename(tmp_path / "away")
    async with node(journal, AlertShelf) as system:
        prometheus.watch(system)
        await until(lambda: prometheus.value("archive_read_failures_total"))
        prometheus.holds(6)
        prometheus.firing("ViewsIncomplete", "ArchiveUnreadable")
        (tmp_path / "away").rename(tmp_path / "archive")
        await until(lambda: prometheus.value("readmodel_complete") and system.ready is None)
        assert system.view(AlertShelf.cents).get("a").value == 3
        prometheus.holds(11)
        prometheus.firing()


async def test_a_view_lacks_an_entity_whose_events_cannot_be_applied(prometheus, journal, defects):
    async with node(journal, AlertShelf) as system:
        await system.get(AlertShelf, "a").sell()
        await healthy(prometheus, system)
    defects.add("applies")
    async with node(journal, AlertShelf) as system:
        prometheus.watch(system)
        await until(lambda: prometheus.value("readmodel_skipped_entities") and system.ready is None)
        prometheus.holds(6)
        prometheus.firing("ViewsIncomplete")


# --------------------------------------------------------------------------------------------------------- PostgreSQL


@pytest.mark.slow
@pytest.mark.heavy
@scenario("StandbyMissing")
async def test_a_missing_standby_is_told_from_a_missing_primary(prometheus):
    with running_pair() as pair:
        await pair.synchronous()
        url = f"{pair.primary.url}&schema={pair.primary.new_schema()}"
        for arguments in ("init", url, "--shards", "1"), ("require", "--standby", url):
            assert (await cli("journal", *arguments)).exit_code == 0
        async with node(url) as system:
            await healthy(prometheus, system)
            await pair.name_standbys("")
            await until(lambda: prometheus.value("journal_standbys") == 0)
            prometheus.holds(2)
            prometheus.firing("StandbyMissing")
            await pair.synchronous()
            await until(lambda: prometheus.value("journal_standbys") == 1)
            await healthy(prometheus, system)

            pair.primary.stop()
            await until(lambda: math.isnan(prometheus.value("journal_standbys")))
            prometheus.holds(2)
            prometheus.stayed()
            await asyncio.to_thread(pair.primary.start)
