"""The latency histograms, and the dashboard and alert rules in deploy/monitoring against a running node."""

import asyncio
import json
import re
from pathlib import Path

import click
import pytest
import yaml
from prometheus_client import REGISTRY

from actorkit import ActorSystem
from actorkit._util.histogram import Histogram
from actorkit.cli.main import main
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore
from actorkit.operations import NodeMetrics
from actorkit.projection import Projections
from actorkit.projection.tools.verifying import verify_table
from actorkit.workflow.per_node.worker_links import PoolFigures
from tests.otel.app import OtelTill, OtelTotals, otel_settle
from tests.support.waiting import until

MONITORING = Path(__file__).parents[2] / "deploy" / "monitoring"
SELECTOR = re.compile(r"(actorkit_\w+)(?:\{(.*?)\})?")
ADDED_BY_PROMETHEUS = {"job", "instance"}


def rules():
    groups = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def queries():
    """Each expression, with the text that shows its labels."""
    dashboard = json.loads((MONITORING / "grafana-dashboard.json").read_text())
    panels = [each for panel in dashboard["panels"] for each in (panel, *panel.get("panels", ()))]
    targets = [target for panel in panels for target in panel.get("targets", ())]
    scaling = yaml.safe_load((MONITORING.parent / "workers" / "autoscaling.yaml").read_text())["spec"]
    return [
        *((each["metadata"]["query"].replace('job="actorkit", ', ""), "") for each in scaling["triggers"]),
        *((rule["expr"], rule["annotations"]["summary"]) for rule in rules()),
        *((target["expr"], target["legendFormat"]) for target in targets),
        *((each["query"], "") for each in dashboard["templating"]["list"] if each["type"] == "query"),
    ]


async def idle(system, fence):
    await asyncio.Event().wait()


@pytest.fixture
async def samples(tmp_path):
    async with (
        ActorSystem(shards=1, tasks=[idle]) as system,
        Projections(system, f"sqlite:///{tmp_path}/t.db", [OtelTotals]) as tables,
    ):
        await system.get(OtelTill, "o").order()
        await system.get(OtelTill, "o").total()

        async def has_started():
            return system.relay.delivered

        await until(has_started)
        await system.get(otel_settle, "o").result()
        await tables.caught_up(OtelTotals)
        await verify_table(system.store, tables.engine, OtelTotals, lambda *_: None)
        system.runner.services.workers.figures["images"] = PoolFigures(0, 0, 0, 0, 0, 0.0)
        metrics = [*NodeMetrics(system).collect(), *REGISTRY.collect()]
    async with ActorSystem(PartitionedStore([Partition(n, MemoryJournal()) for n in range(2)]), shards=2) as system:
        metrics += [each for each in NodeMetrics(system).collect() if each.name.startswith("actorkit_partition_")]
    return [sample for metric in metrics for sample in metric.samples]


async def test_every_metric_and_label_in_the_dashboard_and_the_alerts_exists(samples):
    assert len(queries()) > 40
    for expression, shown in queries():
        labels = set(ADDED_BY_PROMETHEUS)
        assert SELECTOR.search(expression), expression
        for name, matchers in SELECTOR.findall(expression):
            wanted = dict(re.findall(r'(\w+)="(.*?)"', matchers))
            found = [each for each in samples if each.name == name and wanted.items() <= each.labels.items()]
            assert found, f"{name} {wanted} in {expression}"
            labels |= set(found[0].labels)
        used = re.findall(r"\w+", " ".join(re.findall(r"by \((.*?)\)", expression)))
        assert {*used, *re.findall(r"(?:\$labels\.|\{\{)(\w+)", shown)} <= labels, expression


def test_the_commands_that_alerts_recommend_exist():
    recommended = [
        name for rule in rules() for name in re.findall("`actorkit (.*?)`", rule["annotations"]["description"])
    ]
    assert recommended
    for names in recommended:
        command = main
        path, *options = names.split(" --")
        for name in path.split():
            command = command.get_command(click.Context(command), name)
        assert command is not None, names
        assert {f"--{each.split()[0]}" for each in options} <= {flag for each in command.params for flag in each.opts}


async def test_the_histograms_count_commands_commits_deliveries_and_steps(samples):
    value = {each.name.removeprefix("actorkit_"): each.value for each in samples}
    assert value["entity_command_duration_seconds_count"] == value["journal_appends_total"] > 3
    assert value["journal_commit_duration_seconds_count"] == value["journal_batches_total"]
    assert (value["messages_delay_seconds_count"], value["step_duration_seconds_count"]) == (1, 2)
    assert value["entity_command_duration_seconds_sum"] >= value["journal_commit_duration_seconds_sum"] > 0
    assert "journal_commit_seconds" in value


def test_a_bound_belongs_to_its_bucket():
    histogram = Histogram((1.0, 2.0))
    for duration_s in (0, 1, 1.5, 2, 7):
        histogram.observe(duration_s)
    assert (histogram.counts, histogram.sum_s) == ([2, 2, 1], 11.5)
