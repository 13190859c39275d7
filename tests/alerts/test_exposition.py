"""`/metrics` is valid for Prometheus under each documented combination of options, and scraping harms nobody."""

import asyncio
from collections import Counter
from contextlib import contextmanager

import aiohttp
import pytest
from prometheus_client import REGISTRY, CollectorRegistry, generate_latest
from prometheus_client import Counter as CounterMetric

from actorkit import ActorSystem
from actorkit.journal.memory import MemoryJournal
from actorkit.operations import NodeMetrics
from actorkit.operations.exposition import collected, rendered
from actorkit.testing.faulty_journal import FaultyJournal
from tests.alerts.app import AlertShelf, AlertTill
from tests.alerts.prometheus import promtool, samples_of
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

ODD = 'a "quoted" \\ back\\nslash, {brace}\nand ü ☃'


def node(journal="memory://", **options):
    return ActorSystem(journal, shards=2, entities=[AlertTill, AlertShelf], **options)


@contextmanager
def registered(*collectors):
    for collector in collectors:
        REGISTRY.register(collector)
    try:
        yield
    finally:
        for collector in collectors:
            REGISTRY.unregister(collector)


async def scraped(system):
    address = next(member for member in system.members if member.node == system.node).labels["operations"]
    async with aiohttp.ClientSession(raise_for_status=True) as http, http.get(f"http://{address}/metrics") as response:
        return await response.read()


def valid(text):
    """Checks the text, and returns its values. promtool does not notice a series that appears twice."""
    promtool("check", "metrics", input=text)
    samples = samples_of(text)
    series = Counter((sample.name, *sorted(sample.labels.items())) for sample in samples)
    assert [each for each, count in series.items() if count > 1] == []
    return {sample.name.removeprefix("actorkit_"): sample.value for sample in samples}


@pytest.mark.parametrize("options", [{}, {"owns": False}, {"client": True}, {"console": "off"}], ids=str)
async def test_each_kind_of_node_has_valid_metrics_with_and_without_the_programs_registry(options):
    async with node(operations="127.0.0.1:0", **options) as system:
        alone = valid(await scraped(system))
        with registered(NodeMetrics(system)):
            assert valid(await scraped(system)).keys() == alone.keys()
            assert valid(await asyncio.to_thread(generate_latest, REGISTRY)).keys() == alone.keys()


async def test_a_port_shows_its_own_node_when_the_process_has_several():
    async with node(operations="127.0.0.1:0") as first, node(operations="127.0.0.1:0") as second:
        await asyncio.gather(*(first.get(AlertTill, name).sell() for name in "abc"))
        with registered(NodeMetrics(first), NodeMetrics(second)):
            assert [valid(await scraped(each))["entities"] for each in (first, second)] == [3, 0]


async def test_odd_label_values_arrive_unchanged():
    visits = CounterMetric("alert_visits", f"Visits, {ODD}.", ["page"], registry=None)
    visits.labels(ODD).inc()
    with registered(visits):
        async with node(operations="127.0.0.1:0", name="nœud-☃", labels={"zone": ODD}) as system:
            text = await scraped(system)
    valid(text)
    assert [each.labels for each in samples_of(text) if each.name == "alert_visits_total"] == [{"page": ODD}]


async def test_a_registry_works_before_the_start_after_the_stop_and_after_a_restart(tmp_path):
    system, registry = node(f"sqlite:///{tmp_path}/journal.db"), CollectorRegistry()
    registry.register(NodeMetrics(system))
    assert generate_latest(registry) == b""
    for _ in range(2):
        async with system:
            await until(lambda: registry.get_sample_value("actorkit_runs_held") == 0 and system.ready is None)
            assert valid(generate_latest(registry))["ready"] == 1
        assert valid(generate_latest(registry))["ready"] == 0


async def test_frequent_scrapes_rarely_read_the_journal_and_no_scrape_reads_nothing(actor_system):
    journal, reads = FaultyJournal(MemoryJournal()), Counter()
    journal.on_read = lambda name: reads.update([name])
    metrics = NodeMetrics(await actor_system(AlertTill, journal=journal))
    await asyncio.sleep(600)
    assert reads["read_rejected"] == 0
    for _ in range(55):
        rendered(collected(metrics))
        await asyncio.sleep(1)
    assert reads["read_rejected"] == 6
