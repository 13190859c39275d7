"""Records scrapes on a time line, and has promtool evaluate the shipped rules on them."""

import asyncio
import json
import re
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from actorkit.operations import NodeMetrics
from actorkit.operations.exposition import collected, rendered

DEPLOY = Path(__file__).parents[2] / "deploy"
RULES = DEPLOY / "monitoring" / "alerts.yaml"
SCRAPE_S = 30
_USED = frozenset(re.findall(r"actorkit_\w+", RULES.read_text()))
_PER_MINUTE = 60 // SCRAPE_S


def rules():
    return [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]


def program(name):
    return shutil.which(name) or pytest.skip(f"{name} is not installed")


def promtool(*arguments, input=None):
    command = [program("promtool"), *map(str, arguments)]
    done = subprocess.run(command, input=input, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def samples_of(text):
    return [sample for family in text_string_to_metric_families(text.decode()) for sample in family.samples]


class Prometheus:
    """Scrapes nodes, and notes which alerts must be firing when. ``evaluate`` checks the notes."""

    def __init__(self):
        self.job = "actorkit"
        self.targets = {}
        """For each instance, a function that returns its ``ActorSystem``, or ``None`` while it is down."""
        self.projections = set()
        """The test's projections and tables. The default registry also has those of earlier tests."""
        self.fired = set()
        self._collectors = {}
        self._series = defaultdict(dict)
        self._scrapes = 0
        self._noted = 0
        self._checks = []

    def watch(self, system, instance="n1"):
        self.targets[instance] = lambda: system
        return system

    def watch_cluster(self, cluster):
        for node in cluster.world.nodes:
            self.targets[node.name] = lambda node=node: node.system

    # ------------------------------------------------------------------------------------------------------ scraping

    def scrape(self, read):
        """Returns the value of each series that a rule uses. ``read`` takes a collector and returns its samples."""
        values = {}
        for instance, target in self.targets.items():
            system = target()
            values[self._name("up", instance, {})] = float(system is not None)
            if system is not None:
                for name, labels, value, *_ in read(self._collectors.setdefault(system, NodeMetrics(system))):
                    if name in _USED:
                        values[self._name(name, instance, labels)] = value
        return values

    def _of_the_port(self, collector):
        ours = {None, *self.projections}
        samples = samples_of(rendered(collected(collector)))
        return [each for each in samples if each.labels.get("projection", each.labels.get("table")) in ours]

    def _name(self, name, instance, labels):
        labels = {"job": self.job, "instance": instance, **labels}
        return name + "{" + ",".join(f"{label}={json.dumps(value)}" for label, value in labels.items()) + "}"

    def value(self, name):
        """The greatest value of a metric of the one node at this moment; 0 if it has no series."""
        samples = self._of_the_port(self._collectors.setdefault(system := self.targets["n1"](), NodeMetrics(system)))
        return max((each.value for each in samples if each.name == f"actorkit_{name}"), default=0)

    def last(self, name):
        """The value of a metric of the one node at the last scrape."""
        return self._series[self._name(f"actorkit_{name}", "n1", {})][self._scrapes - 1]

    def _record(self, values):
        for series, value in values.items():
            self._series[series][self._scrapes] = value
        self._scrapes += 1

    async def passes(self, minutes, load=None):
        """Lets virtual time pass. ``load`` is called, and not waited for, in each interval between scrapes."""
        tasks = []
        for _ in range(int(minutes * _PER_MINUTE)):
            if load is not None:
                tasks.append(asyncio.ensure_future(load()))
            await asyncio.sleep(SCRAPE_S)
            self._record(self.scrape(_of_the_node))
        await asyncio.gather(*tasks, return_exceptions=True)

    def holds(self, minutes):
        """For a node on real time: scrapes once, and lets that state last. Only the uptime follows the time line."""
        # Real durations depend on the machine's load.
        values = {series: value for series, value in self.scrape(self._of_the_port).items() if "_bucket{" not in series}
        for _ in range(minutes * _PER_MINUTE):
            uptimes = {each: self._scrapes * SCRAPE_S for each in values if each.startswith("actorkit_uptime_seconds")}
            self._record(values | uptimes)

    # -------------------------------------------------------------------------------------------------- expectations

    def firing(self, *alerts, **labels):
        """Exactly these alerts are firing now, and only with these labels."""
        for label, value in labels.items():
            self._expect(f'ALERTS{{alertstate="firing", {label}!="{value}"}}', ())
        self._expect('ALERTS{alertstate="firing"}', alerts)
        self.fired.update(alerts)

    def stayed(self, *alerts):
        """Exactly these alerts have been firing at every evaluation since the last expectation, and no other at any."""
        scrapes = self._scrapes - self._noted
        counted = f'count_over_time(ALERTS{{alertstate="firing"}}[{scrapes * SCRAPE_S - 1}s])'
        self._expect(counted, alerts)
        self._expect(f"{counted} == {scrapes}", alerts)
        self.fired.update(alerts)

    def _expect(self, selector, alerts):
        self._noted = self._scrapes
        self._checks.append(
            {
                "expr": f"group by (alertname) ({selector})",
                "eval_time": f"{(self._scrapes - 1) * SCRAPE_S}s",
                "exp_samples": [{"labels": f'{{alertname="Actorkit{each}"}}', "value": 1} for each in alerts],
            }
        )

    def evaluate(self, directory):
        assert self._checks
        series = [
            {"series": name, "values": " ".join(_notation(values, scrape) for scrape in range(self._scrapes))}
            for name, values in self._series.items()
        ]
        test = {"interval": f"{SCRAPE_S}s", "input_series": series, "promql_expr_test": self._checks}
        file = directory / "alerts-test.json"
        file.write_text(
            json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{SCRAPE_S}s", "tests": [test]})
        )
        promtool("test", "rules", file)


def _of_the_node(collector):
    """Leaves out the default registry, which reads files. A simulation forbids that."""
    return [sample for family in collector.collect() for sample in family.samples]


def _notation(values, scrape):
    """Prometheus marks a series as stale at the first scrape that lacks it."""
    if scrape in values:
        return f"{values[scrape]:.6f}".replace("nan", "NaN").replace("inf", "Inf")
    return "stale" if scrape - 1 in values else "_"
