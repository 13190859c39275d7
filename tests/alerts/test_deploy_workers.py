"""The files in deploy/workers, without containers: their commands run here, on loopback."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from actorkit import ActorSystem
from actorkit.cli.worker import worker as worker_command
from actorkit.operations.members import members_of
from tests.alerts.compose import answer, running
from tests.alerts.prometheus import DEPLOY, promtool
from tests.support.waiting import until

FILES = DEPLOY / "workers"
DOCKERFILE = (FILES / "Dockerfile").read_text()
ENVIRONMENT = dict(re.findall(r"^ENV (\w+)=(.*)$", DOCKERFILE, re.MULTILINE))
SERVICES = yaml.safe_load((FILES / "compose.yaml").read_text())["services"]
SERVICE, NODES, WORKERS = yaml.safe_load_all((FILES / "kubernetes.yaml").read_text())
POD = WORKERS["spec"]["template"]["spec"]
SCALING = yaml.safe_load((FILES / "autoscaling.yaml").read_text())["spec"]
TRIGGER = SCALING["triggers"][0]["metadata"]
OPTIONS = worker_command.make_context("worker", [*SERVICES["worker"]["command"][1:], "--journal", "x"]).params


def test_both_platforms_run_the_same_commands_and_probe_the_operations_port():
    assert SERVICES["node"]["command"] == ["node", *OPTIONS["modules"]]
    assert SERVICE["spec"]["selector"] == NODES["spec"]["template"]["metadata"]["labels"]
    for deployment in NODES["spec"], WORKERS["spec"]:
        assert deployment["selector"]["matchLabels"] == deployment["template"]["metadata"]["labels"]
        (container,) = deployment["template"]["spec"]["containers"]
        assert container["args"] == SERVICES[container["name"]]["command"]
        (port,) = container["ports"]
        assert ENVIRONMENT["ACTORKIT_OPERATIONS"] == f"0.0.0.0:{port['containerPort']}"
        assert {container[probe]["httpGet"]["port"] for probe in ("livenessProbe", "readinessProbe")} == {port["name"]}
    build = SERVICES["setup"]["build"]
    assert (FILES / build["context"] / build["dockerfile"]).samefile(FILES / "Dockerfile")


def test_a_worker_has_an_init_process_and_more_time_to_stop_than_its_steps():
    assert SERVICES["worker"]["init"] is POD["shareProcessNamespace"] is True
    assert SERVICES["worker"]["stop_grace_period"] == f"{POD['terminationGracePeriodSeconds']}s"
    assert POD["terminationGracePeriodSeconds"] >= OPTIONS["grace_s"] + 30


@pytest.mark.thorough
def test_the_autoscaler_asks_for_a_slot_for_each_step(tmp_path):
    assert SCALING["scaleTargetRef"]["name"] == WORKERS["metadata"]["name"]
    assert TRIGGER["threshold"] == str(OPTIONS["slots"])
    pool = f'job="actorkit",pool="{OPTIONS["serve"][0]}"'
    # The pool is unused, gets steps, moves from n1 to n2 and empties its queue. Then all nodes are down.
    series = {
        'actorkit_sharding_shards{job="actorkit",phase="owned"}': "8 8 8 8 8 8 stale",
        f'actorkit_pool_backlog{{{pool},instance="n1"}}': "_ 5 3 stale",
        f'actorkit_pool_running{{{pool},instance="n1"}}': "_ 0 2 stale",
        f'actorkit_pool_backlog{{{pool},instance="n2"}}': "_ _ _ _ 1 0 stale",
        f'actorkit_pool_running{{{pool},instance="n2"}}': "_ _ _ _ 2 2 stale",
    }
    checks = [
        {
            "expr": TRIGGER["query"],
            "eval_time": f"{40 * n}s",
            "exp_samples": [{"labels": "{}", "value": each} for each in values],
        }
        for n, values in enumerate([[0], [5], [5], [5], [3], [2], [2], []])
    ]
    given = [{"series": name, "values": values} for name, values in series.items()]
    file = tmp_path / "scaling.json"
    file.write_text(json.dumps({"tests": [{"interval": "40s", "input_series": given, "promql_expr_test": checks}]}))
    promtool("test", "rules", file)


@pytest.mark.long
async def test_the_first_worker_passes_its_probes_runs_the_backlog_and_stops(postgres, tmp_path):
    for source, target in re.findall(r"^COPY (\S+) (\S+)$", DOCKERFILE.partition("WORKDIR /app")[2], re.MULTILINE):
        (shutil.copytree if (DEPLOY.parent / source).is_dir() else shutil.copy)(
            DEPLOY.parent / source, tmp_path / target
        )
    journal = f"{postgres.url}&schema={postgres.new_schema()}"
    local = {"ACTORKIT_JOURNAL": journal, "ACTORKIT_OPERATIONS": "127.0.0.1:0", "TMPDIR": str(tmp_path)}
    options = {"env": {**os.environ, **ENVIRONMENT, **local}, "cwd": tmp_path}
    actorkit = Path(sys.executable).with_name("actorkit")

    def start(name):
        return running([actorkit, *SERVICES[name]["command"], "--name", name], tmp_path / f"{name}.log", **options)

    async def finish(*command):
        await asyncio.to_thread(subprocess.run, command, check=True, timeout=120, **options)

    async def passes_probes(name, process):
        assert process.poll() is None, (tmp_path / f"{name}.log").read_text()
        paths = [POD["containers"][0][probe]["httpGet"]["path"] for probe in ("livenessProbe", "readinessProbe")]
        ports = [each.operations for each in members_of(client.members).members if each.name == name]
        return [(await answer(f"http://{port}{path}") or [0])[0] for port in ports for path in paths] == [200, 200]

    async def is_done():
        return [phase for _, phase in await client.store.count_runs()] == ["done"]

    await finish(actorkit, *SERVICES["setup"]["command"][:-1], journal)
    with start("node") as node:
        async with ActorSystem(journal, client=True, operations="") as client:
            await until(lambda: passes_probes("node", node), within_s=120)
            await finish(sys.executable, "start_jobs.py", "1")
            with start("worker") as worker:
                await until(lambda: passes_probes("worker", worker), within_s=120)
                await until(is_done, within_s=120)
                worker.terminate()
                assert await asyncio.to_thread(worker.wait, POD["terminationGracePeriodSeconds"]) == 0
    assert (tmp_path / "3.png").exists()
