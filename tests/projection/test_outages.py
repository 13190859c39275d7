"""While a receiver or a database fails, the gauges and the reports say so, and nothing is lost or blamed wrongly."""

import asyncio
import shutil

import pytest
from prometheus_client import REGISTRY

from actorkit import ActorSystem
from actorkit._node.admin.projections import dead_letters, list_projections, set_paused
from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.projection import AtLeastOnce, Projections, ProjectionSettings, on
from actorkit.projection.kafka import KafkaSink
from actorkit.projection.logs.reading import heads_of
from actorkit.projection.running import gauges
from actorkit.projection.running.gauges import Gauges
from actorkit.projection.tools.verifying import verify_table
from actorkit.projection.tools.verifying_topics import verify_topic
from tests.projection.boxes import Box, Put
from tests.projection.broker import NOT_AUTHORIZED, NOT_ENOUGH_REPLICAS, UNKNOWN_TOPIC, Broker
from tests.projection.kit import table
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until


class Puts(KafkaSink, topic="puts", name="outage_puts", events=[Put]): ...


def gauge(name, projection):
    return REGISTRY.get_sample_value(f"actorkit_projection_{name}", {"projection": projection})


async def lag_becomes(projection, is_right):
    async def test():
        return (lag := gauge("lag_seconds", projection)) is not None and is_right(lag)

    await until(test)


@pytest.fixture
async def broker():
    async with Broker("puts").running() as running:
        yield running


@pytest.fixture
async def system():
    """Its events are ten minutes old."""
    clock = MovableClock()
    clock.skip(minutes=-10)
    async with ActorSystem("memory://", shards=2, entities=[Box], clock=clock) as system:
        yield system


@pytest.fixture
def reports(tmp_path):
    return f"sqlite:///{tmp_path}/reports.db"


@pytest.mark.slow
@pytest.mark.heavy_except("produce_error*")
@pytest.mark.parametrize(
    ("fault", "code", "words"),
    [
        ("topic_error", UNKNOWN_TOPIC, "the topic does not exist"),
        pytest.param("topic_error", NOT_AUTHORIZED, "TopicAuthorizationFailed", marks=pytest.mark.slow),
        pytest.param("produce_error", NOT_ENOUGH_REPLICAS, "NotEnoughReplicas", marks=pytest.mark.slow),
    ],
)
async def test_a_brokers_error_is_reported_with_the_lag_until_it_is_over(system, reports, broker, fault, code, words):
    setattr(broker, fault, code)
    sink = Puts(broker.address, request_timeout_ms=300)
    await system.get(Box, "a").put(1)
    async with Projections(system, reports, [sink]) as sinks:

        async def listed():
            return (await list_projections(sinks.engine))[0].problem

        async def is_named():
            return words in await sinks.problem(sink) and words in await listed()

        async def is_cleared():
            return not await sinks.problem(sink) and not await listed()

        await until(is_named)
        assert gauge("lag_seconds", "outage_puts") >= 600
        setattr(broker, fault, 0)
        await sinks.caught_up(sink)
        await until(is_cleared)
        await lag_becomes("outage_puts", lambda lag: lag == 0)
        assert await dead_letters(sinks.engine) == []
    assert broker.count >= 1
    assert gauge("lag_seconds", "outage_puts") is None


async def test_only_an_event_that_is_too_large_alone_is_dead_lettered(system, reports, broker):
    broker.batch_max_bytes = 3_000
    # One option is only the producer's, and one only the consumer's.
    sink = Puts(broker.address, max_request_size=2_000_000, fetch_max_wait_ms=10)
    for number in (1, 2):
        await asyncio.gather(*(system.get(Box, f"b{n}").put(number, "x" * 300) for n in range(30)))
        await system.get(Box, "large").put(number, "x" * 3_000 * (number == 1))
    async with Projections(system, reports, [sink]) as sinks:
        await sinks.caught_up(sink)
        assert [(each.entity, each.sequence) for each in await dead_letters(sinks.engine)] == [("trouble.box/large", 1)]
    assert (broker.count, broker.rejected > 1) == (60, True)
    report = await verify_topic(system.store, sink, await heads_of(system.store))
    assert (report.events, report.lost) == (62, 0)
    assert report.faults == [f"trouble.box/large/{n} is missing or has other data" for n in (1, 2)]


def test_an_unknown_option_is_refused():
    with pytest.raises(ConfigurationError, match=r"max_size.*option"):
        Puts("127.0.0.1:1", max_size=1)


@pytest.mark.slow
async def test_verify_tells_an_event_from_a_lost_one_with_the_same_id_and_data(tmp_path, reports, broker):
    sink = Puts(broker.address, fetch_max_wait_ms=10)
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=1, entities=[Box]) as system:
        await system.get(Box, "a").put(1)
    shutil.copy(tmp_path / "j.db", tmp_path / "restored.db")
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", entities=[Box]) as system:
        await system.get(Box, "a").put(2)
        async with Projections(system, reports, [sink]) as sinks:
            await sinks.caught_up(sink)
    async with ActorSystem(f"sqlite:///{tmp_path}/restored.db", entities=[Box]) as system:
        await system.get(Box, "a").put(2)
        report = await verify_topic(system.store, sink, await heads_of(system.store))
    assert (report.faults, report.lost) == (["trouble.box/a/2 is missing or has other data"], 1)


async def test_the_lag_grows_while_a_handler_hangs_and_its_timeout_is_named(system, reports):
    class Hook(AtLeastOnce, name="outage_hook", everything=True):
        @on(Put)
        async def put(self, event: Put) -> None:
            await asyncio.Event().wait()

    await system.get(Box, "a").put(1)
    async with Projections(system, reports, [Hook()], settings=ProjectionSettings(stop_timeout_s=0)):
        await lag_becomes("outage_hook", lambda lag: lag >= 600)
    hook = Hook()
    async with Projections(system, reports, [hook], settings=ProjectionSettings(tell_timeout_s=0.01)) as sinks:
        await sinks.caught_up(hook)
        assert "within tell_timeout_s (0.01 s)" in (await dead_letters(sinks.engine))[0].error


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["pause", "database"])
async def test_the_lag_shows_an_event_that_no_batch_has_read(system, reports, obstacle, monkeypatch):
    monkeypatch.setattr(gauges, "_MEASURED_FOR_S", 0)
    items = table("outage_items")
    async with Projections(system, reports, [items]) as tables:
        await tables.caught_up(items)
        if obstacle == "pause":
            await set_paused(tables.engine, "outage_items", 1, paused=True)
            await tables.problem(items)
        else:
            async with tables.engine.begin() as db:
                await db.exec_driver_sql("ALTER TABLE actorkit_cursor RENAME TO away")
        await system.get(Box, "a").put(1)
        await lag_becomes("outage_items", lambda lag: 600 <= lag < 700)


def test_versions_show_their_worst_value_and_an_unknown_lag_is_not_zero(monkeypatch):
    old, new = Gauges("outage_versions"), Gauges("outage_versions")
    old.open()
    new.open()
    old.set_dead_letters(3)
    new.set_dead_letters(0)
    assert gauge("put_aside", "outage_versions") == 3
    old.close()
    assert gauge("put_aside", "outage_versions") == 0
    new.set_oldest(None)
    monkeypatch.setattr(gauges, "_TRUSTED_FOR_S", 1e9)
    assert gauge("lag_seconds", "outage_versions") == 0
    monkeypatch.setattr(gauges, "_TRUSTED_FOR_S", 0)
    assert gauge("lag_seconds", "outage_versions") > 0
    new.close()


async def test_a_verification_that_fails_marks_its_results_as_old(system, reports, monkeypatch):
    async def away(*_, **__):
        raise JournalUnavailable("away")

    items, failed = table("outage_verified"), ("actorkit_verified_failed", {"table": "outage_verified"})
    await system.get(Box, "a").put(1)
    async with Projections(system, reports, [items]) as tables:
        await tables.caught_up(items)
        with monkeypatch.context() as patch:
            patch.setattr(system.store, "read_stream", away)
            with pytest.raises(JournalUnavailable):
                await verify_table(system.store, tables.engine, items, lambda *_: None)
        assert REGISTRY.get_sample_value(*failed) == 1
        assert await verify_table(system.store, tables.engine, items, lambda *_: None) == (1, 0, [])
        assert REGISTRY.get_sample_value(*failed) == 0
