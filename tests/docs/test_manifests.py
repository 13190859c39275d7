"""The page on operations, the manifests and the command line tell the same."""

import asyncio
import os
import re
import subprocess
import sys
import tomllib
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any

import pytest
import yaml

from actorkit import ActorSystem, SystemSettings
from actorkit.cli.node import node as node_command
from actorkit.http.hosting.host import CLEANUP_MAX_S
from actorkit.sharding.placement import place
from examples.capacity_service.process.command_line import cli
from tests.docs.pages import blocks
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parents[2]
MANIFEST = list(yaml.safe_load_all((PROJECT / "deploy" / "kubernetes.yaml").read_text()))
COMPOSE = yaml.safe_load((PROJECT / "deploy" / "compose.yaml").read_text())
BLOCKS = blocks("how-to/messages-and-reminders.md")
OPTIONS = {option for param in cli.commands["node"].params for option in param.opts}
DEPLOY_GUIDE = (PROJECT / "docs" / "how-to" / "deploy-without-downtime.md").read_text()
DEPLOYMENTS = {
    each["metadata"]["name"]: each["spec"]
    for file in sorted(PROJECT.glob("deploy/**/kubernetes.yaml"))
    for each in yaml.safe_load_all(file.read_text())
    if each["kind"] == "Deployment"
}
EXIT_S = 5
"""The time that a process gets to exit after the last phase of its shutdown."""


def test_the_nodes_of_the_manifests_are_started_with_options_that_exist() -> None:
    variables = {f"ACTORKIT_{option.lstrip('-').upper().replace('-', '_')}" for option in OPTIONS}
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
    assert leave_delay_s(container) > 0


def leave_delay_s(container: dict[str, Any]) -> float:
    environment = {entry["name"]: entry.get("value") for entry in container["env"]}
    return float(environment.get("ACTORKIT_LEAVE_DELAY_S", 0))


def shutdown_max_s() -> float:
    """Return the time that a node with the default settings needs to stop, if every phase reaches its limit."""
    settings = SystemSettings()
    hand_off_s = settings.sharding.handoff_warm_up_s + settings.sharding.drain_timeout_s
    return settings.workflows.stop_timeout_s + hand_off_s + settings.sharding.drain_timeout_s + EXIT_S


def test_requests_and_the_clean_up_end_before_the_node_is_killed() -> None:
    [grace_s] = [option.default for option in node_command.params if option.name == "grace_s"]
    assert grace_s + CLEANUP_MAX_S + SystemSettings().sharding.drain_timeout_s + EXIT_S <= shutdown_max_s()


def test_sharded_actors_and_their_hand_off_end_before_the_node_is_killed() -> None:
    settings = SystemSettings()
    assert settings.sharded.stop_all_timeout_s + settings.sharding.drain_timeout_s + EXIT_S <= shutdown_max_s()


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_a_rollout_stops_an_old_pod_only_when_a_new_one_is_ready(name: str) -> None:
    strategy = DEPLOYMENTS[name]["strategy"]
    assert strategy["type"] == "RollingUpdate"
    assert strategy["rollingUpdate"]["maxUnavailable"] == 0
    assert strategy["rollingUpdate"]["maxSurge"] >= 1
    [container] = DEPLOYMENTS[name]["template"]["spec"]["containers"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/health/ready"


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_a_pod_may_start_slowly(name: str) -> None:
    [container] = DEPLOYMENTS[name]["template"]["spec"]["containers"]
    probe = container["startupProbe"]
    assert probe["httpGet"] == container["livenessProbe"]["httpGet"]
    assert probe["periodSeconds"] * probe["failureThreshold"] == 600


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_a_pod_serves_each_port_in_both_address_families(name: str) -> None:
    [container] = DEPLOYMENTS[name]["template"]["spec"]["containers"]
    environment = {entry["name"]: entry.get("value") for entry in container["env"]}
    for port in container["ports"]:
        assert environment[f"ACTORKIT_{port['name'].upper()}"] == f"*:{port['containerPort']}"


@pytest.mark.parametrize("name", ["capacity", "thumbnails-node"])
def test_kubernetes_waits_for_the_slowest_shutdown_of_a_node(name: str) -> None:
    pod = DEPLOYMENTS[name]["template"]["spec"]
    [container] = pod["containers"]
    assert pod["terminationGracePeriodSeconds"] >= leave_delay_s(container) + shutdown_max_s()


@pytest.mark.parametrize(
    ("file", "nodes"),
    [
        ("compose.yaml", ["n1", "n2", "n3"]),
        ("partitions/compose.yaml", ["n1", "n2", "n3"]),
        ("workers/compose.yaml", ["node"]),
    ],
)
def test_compose_waits_for_the_slowest_shutdown_of_a_node(file: str, nodes: list[str]) -> None:
    services = yaml.safe_load((PROJECT / "deploy" / file).read_text())["services"]
    for node in nodes:
        assert int(services[node]["stop_grace_period"].removesuffix("s")) >= shutdown_max_s()


@pytest.mark.parametrize("file", ["deploy/compose.yaml", "examples/starter/compose.yaml"])
def test_compose_also_waits_for_the_leave_delay_of_the_starter(file: str) -> None:
    delay_s = tomllib.loads((PROJECT / "examples/starter/actorkit.toml").read_text())["leave_delay_s"]
    node = yaml.safe_load((PROJECT / file).read_text())["services"]["n1"]
    assert int(node["stop_grace_period"].removesuffix("s")) >= delay_s + shutdown_max_s()


def test_the_guide_has_the_settings_of_the_manifest_and_the_slowest_shutdown() -> None:
    [block] = re.findall(r"```yaml\n(.*?)```", DEPLOY_GUIDE, re.DOTALL)
    shown = yaml.safe_load(block)["spec"]
    shipped = DEPLOYMENTS["capacity"]
    assert shown["strategy"] == shipped["strategy"]
    assert shown["template"]["spec"].items() <= shipped["template"]["spec"].items()
    assert f"Allow {shutdown_max_s():.0f} s" in DEPLOY_GUIDE


def moves_of_a_shard(nodes: int, extra: int, seed: int) -> float:
    """Return the average moves in a deploy that starts up to ``extra`` new nodes before it stops an old one."""
    shards = 256
    old = [f"old-{seed}-{number}" for number in range(nodes)]
    new = [f"new-{seed}-{number}" for number in range(nodes)]
    memberships = [old]
    for stopped in range(nodes):
        started = new[: stopped + extra]
        memberships.append(old[stopped:] + started)
        memberships.append(old[stopped + 1 :] + started)
    memberships.append(new)
    placements = [place(shards, members) for members in memberships]
    moves = 0
    for before, after in pairwise(placements):
        moves += sum(owner != next_owner for owner, next_owner in zip(before, after, strict=True))
    return moves / shards


@pytest.mark.parametrize("nodes", [3, 10])
def test_shards_move_least_if_all_new_nodes_start_at_once(nodes: int) -> None:
    stop_first, start_first, start_all = (
        mean(moves_of_a_shard(nodes, extra, seed) for seed in range(20)) for extra in [0, 1, nodes]
    )
    assert start_all < start_first < stop_first


async def test_a_node_follows_the_members_until_it_stops(tmp_path: Path) -> None:
    seen = []

    async def watch(system: ActorSystem) -> None:
        async for members in system.follow_members():
            seen.append(sorted(member.node.name for member in members))  # noqa: PERF401

    journal = f"sqlite:///{tmp_path}/members.db"
    async with ActorSystem(journal, name="n1") as first:
        watching = asyncio.create_task(watch(first))
        async with ActorSystem(journal, name="n2"):
            await until(lambda: ["n1", "n2"] in seen)
    await watching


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
