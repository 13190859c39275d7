"""The page on operations, the manifests and the command line tell the same."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from examples.capacity_service.command_line import cli
from tests.docs.pages import blocks

PROJECT = Path(__file__).parents[2]
MANIFEST = list(yaml.safe_load_all((PROJECT / "deploy" / "kubernetes.yaml").read_text()))
COMPOSE = yaml.safe_load((PROJECT / "deploy" / "compose.yaml").read_text())
BLOCKS = [*blocks("how-to/run-a-cluster.md"), *blocks("how-to/messages-and-reminders.md")]
OPTIONS = {option for param in cli.commands["node"].params for option in param.opts}


def test_the_nodes_of_the_manifests_are_started_with_options_that_exist() -> None:
    variables = {f"ACTORKIT_{option.lstrip('-').upper().replace('-', '_')}" for option in OPTIONS}
    variables.add("ACTORKIT_OPERATIONS_ACCESS")  # ActorSystem reads it; tests/alerts/test_deploy.py shows the effect
    [deployment] = [each for each in MANIFEST if each["kind"] == "Deployment"]
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    nodes = [service for service in COMPOSE["services"].values() if "hostname" in service]
    assert len(nodes) == deployment["spec"]["replicas"] == 3
    for used in ({entry["name"] for entry in container["env"]}, *(set(node["environment"]) for node in nodes)):
        assert {"ACTORKIT_JOURNAL"} <= used <= variables


def test_the_manifest_has_what_nodes_need() -> None:
    by_kind = {each["kind"]: each["spec"] for each in MANIFEST}
    assert by_kind.keys() == {"Service", "Deployment", "PodDisruptionBudget"}
    labels = by_kind["Deployment"]["template"]["metadata"]["labels"]
    assert [each["spec"]["selector"] for each in MANIFEST if each["kind"] == "Service"] == [labels, labels]
    assert labels == by_kind["PodDisruptionBudget"]["selector"]["matchLabels"]
    template = by_kind["Deployment"]["template"]["spec"]
    [container] = template["containers"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/health/ready"
    assert container["livenessProbe"]["httpGet"]["path"] == "/health/live"
    [delay] = [entry["value"] for entry in container["env"] if entry["name"] == "ACTORKIT_LEAVE_DELAY_S"]
    assert template["terminationGracePeriodSeconds"] >= 30 + float(delay)


def test_the_program_that_hears_of_members_runs_as_written(tmp_path: Path) -> None:
    [block] = [block for block in BLOCKS if "follow_members" in block]
    assert "['n1', 'n2']" in output_of(block, tmp_path).splitlines()


@pytest.mark.slow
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
