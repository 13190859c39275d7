"""The page on operations, the manifests and the command line tell the same."""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from actorkit import ActorSystem, SystemSettings
from actorkit._compat.settings import retired_defaults
from actorkit.actor import ActorSettings, SupervisionStrategy
from actorkit.cli.main import main
from actorkit.journal.settings import PostgresSettings, SqliteSettings
from actorkit.operations import NodeMetrics
from examples.capacity_service.command_line import cli

PROJECT = Path(__file__).parent.parent
PAGE = (PROJECT / "docs" / "how-to" / "run-a-cluster.md").read_text()
MANIFEST = list(yaml.safe_load_all((PROJECT / "deploy" / "kubernetes.yaml").read_text()))
COMPOSE = yaml.safe_load((PROJECT / "deploy" / "compose.yaml").read_text())
BLOCKS = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
OPTIONS = {option for param in cli.commands["node"].params for option in param.opts}


def settings(of: object) -> Iterator[tuple[str, Any]]:
    assert isinstance(of, msgspec.Struct | ActorSettings)
    for field in dataclasses.fields(of) if isinstance(of, ActorSettings) else msgspec.structs.fields(of):
        value = getattr(of, field.name)
        if field.name in retired_defaults(type(of)):
            continue
        if isinstance(value, msgspec.Struct):
            yield from settings(value)
        else:
            yield field.name, value


@pytest.mark.parametrize(
    "part",
    [
        *(getattr(SystemSettings(), name) for name in SystemSettings.__struct_fields__),
        SqliteSettings(),
        PostgresSettings(),
    ],
    ids=lambda part: type(part).__name__,
)
def test_every_setting_is_on_the_page_with_its_default(part: object) -> None:
    rows = re.findall(r"^\| `(\w+)` \| (\S+) \| \S", PAGE, re.MULTILINE)
    for name, value in settings(part):
        shown = f"{value:g}" if isinstance(value, float) and value.is_integer() else repr(value)
        if isinstance(value, SupervisionStrategy):
            shown = "`SupervisionStrategy()`"
        assert (name, shown) in rows, f"{part}: {name} = {shown}"


def test_every_option_that_the_page_names_exists() -> None:
    named = set(re.findall(r"(?:node|`)[^`\n]*?(--[a-z-]+)", PAGE))
    assert "--http-tokens" in named
    commands = (main.commands[name] for name in ("node", "history"))
    others = {each for command in commands for param in command.params for each in param.opts + param.secondary_opts}
    assert named <= OPTIONS | others | {"--all", "--json", "--at", "--help", "--nodes", "--base-http"}


async def test_every_metric_that_a_node_shows_is_on_the_page_and_no_other() -> None:
    registry = CollectorRegistry()
    async with ActorSystem("memory://") as system:
        registry.register(NodeMetrics(system))
        text = generate_latest(registry).decode()
    shown: dict[str, str] = {}
    for family in text_string_to_metric_families(text):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = sorted({label for sample in family.samples for label in sample.labels if label != "le"})
        shown[f"{name}{{{','.join(labels)}}}" if labels else name] = family.documentation
    assert "actorkit_entities" in shown
    assert dict(re.findall(r"^\| `([a-z_]+(?:\{\S+\})?)` \| ([^|]+) \|$", PAGE, re.MULTILINE)) == shown


def test_the_nodes_of_the_manifests_are_started_with_options_that_exist() -> None:
    variables = {f"ACTORKIT_{option.lstrip('-').upper().replace('-', '_')}" for option in OPTIONS}
    [deployment] = [each for each in MANIFEST if each["kind"] == "Deployment"]
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    nodes = [service for name, service in COMPOSE["services"].items() if name != "postgres"]
    assert len(nodes) == deployment["spec"]["replicas"] == 3
    for used in ({entry["name"] for entry in container["env"]}, *(set(node["environment"]) for node in nodes)):
        assert {"ACTORKIT_JOURNAL"} <= used <= variables


def test_the_manifest_has_what_nodes_need() -> None:
    by_kind = {each["kind"]: each["spec"] for each in MANIFEST}
    assert by_kind.keys() == {"Service", "Deployment", "PodDisruptionBudget"}
    labels = by_kind["Deployment"]["template"]["metadata"]["labels"]
    assert labels == by_kind["Service"]["selector"] == by_kind["PodDisruptionBudget"]["selector"]["matchLabels"]
    template = by_kind["Deployment"]["template"]["spec"]
    [container] = template["containers"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/health/ready"
    assert container["livenessProbe"]["httpGet"]["path"] == "/health/live"
    [delay] = [entry["value"] for entry in container["env"] if entry["name"] == "ACTORKIT_LEAVE_DELAY_S"]
    assert template["terminationGracePeriodSeconds"] >= 30 + float(delay)


def test_the_program_that_hears_of_members_runs_as_written(tmp_path: Path) -> None:
    [block] = [block for block in BLOCKS if "follow_members" in block]
    assert "['n1', 'n2']" in output_of(block, tmp_path).splitlines()


def test_what_runs_once_in_the_cluster_runs_as_written_and_goes_on_where_it_was(tmp_path: Path) -> None:
    [block] = [block for block in BLOCKS if "class Janitor" in block]
    first, second = (int(output_of(block, tmp_path).removeprefix("sweeps: ")) for _ in range(2))
    assert 0 < first < second


def output_of(block: str, directory: Path) -> str:
    script = directory / "page.py"
    script.write_text(block)
    environment = {**os.environ, "PYTHONPATH": str(PROJECT)}
    command = [sys.executable, str(script)]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout
