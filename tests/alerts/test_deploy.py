"""The files in deploy/, as far as that is possible without containers: their commands run here."""

import asyncio
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.alerts.compose import NODES, SERVICES, answer, running
from tests.alerts.prometheus import DEPLOY, RULES, program, promtool, rules
from tests.processes.ports import free_port
from tests.support.waiting import until

DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
OBJECTS = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
POD = next(each for each in OBJECTS if each["kind"] == "Deployment")["spec"]["template"]
CONTAINER = POD["spec"]["containers"][0]
MANUAL = (DEPLOY.parent / "docs" / "how-to" / "dashboards-and-alerts.md").read_text()
ENVIRONMENTS = {
    "compose": NODES["n1"]["environment"],
    "kubernetes": {each["name"]: each.get("value", "") for each in CONTAINER["env"]},
}


def configuration(platform):
    """Prometheus' configuration, as the manual gives it."""
    blocks = [yaml.safe_load(block) for block in re.findall(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)]
    discovery = "static_configs" if platform == "compose" else "dns_sd_configs"
    return next(each for each in blocks if discovery in each["scrape_configs"][0])


def instruction(name):
    return re.findall(rf"^{name} (.*)$", DOCKERFILE, re.MULTILINE)


def test_compose_builds_the_image_once_and_before_it_is_used():
    (builder,) = [name for name, service in SERVICES.items() if "build" in service]
    assert len(NODES) == 3
    for node in NODES.values():
        assert (node["image"], node["pull_policy"]) == (SERVICES[builder]["image"], "never")
        assert builder in node["depends_on"]
    build = SERVICES[builder]["build"]
    assert (DEPLOY / build["context"] / build["dockerfile"]).samefile(DEPLOY / "Dockerfile")


def test_in_compose_prometheus_has_the_nodes_the_rules_and_the_token():
    config, service = configuration("compose"), SERVICES["prometheus"]
    mounted = {target: source for source, target, *_ in (each.split(":") for each in service["volumes"])}
    assert yaml.safe_load((DEPLOY / mounted["/etc/prometheus/prometheus.yml"]).read_text()) == config
    assert [(DEPLOY / mounted[f"/etc/prometheus/{file}"]).resolve() for file in config["rule_files"]] == [
        RULES.resolve()
    ]
    (job,) = config["scrape_configs"]
    listening = [node["environment"]["ACTORKIT_OPERATIONS"].replace("0.0.0.0", name) for name, node in NODES.items()]
    assert job["static_configs"] == [{"targets": listening}]
    token = Path(job["authorization"]["credentials_file"])
    assert f"{mounted[str(token.parent)]}:{token.parent}" in SERVICES["setup"]["volumes"]
    assert SERVICES["setup"]["command"][0].endswith(f"> {token}")
    published = [port for each in SERVICES.values() for port in each.get("ports", ())]
    assert all(port.startswith("127.0.0.1:") and not port.endswith(":9180") for port in published)


def test_in_kubernetes_prometheus_finds_every_pod():
    (discovery,) = configuration("kubernetes")["scrape_configs"][0]["dns_sd_configs"]
    name = discovery["names"][0].partition(".")[0]
    (service,) = [each["spec"] for each in OBJECTS if (each["kind"], each["metadata"]["name"]) == ("Service", name)]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert service["selector"] == POD["metadata"]["labels"]
    assert {"name": service["ports"][0]["targetPort"], "containerPort": discovery["port"]} in CONTAINER["ports"]
    assert ENVIRONMENTS["kubernetes"]["ACTORKIT_OPERATIONS"] == f"*:{discovery['port']}"


@pytest.mark.slow
@pytest.mark.heavy_cases("compose")
@pytest.mark.parametrize("platform", ENVIRONMENTS)
async def test_prometheus_scrapes_a_node_with_the_token_and_not_without(platform, postgres, tmp_path):
    prometheus, token = program("prometheus"), tmp_path / "token"
    environment = {
        **os.environ,
        **dict(each.split("=", 1) for each in instruction("ENV")),
        **ENVIRONMENTS[platform],
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "ACTORKIT_JOURNAL": f"{postgres.url}&schema={postgres.new_schema()}",
    }
    any_host = {"compose": "0.0.0.0:", "kubernetes": "*:"}[platform]
    for name in "ACTORKIT_HTTP", "ACTORKIT_OPERATIONS":
        assert environment[name].startswith(any_host)
    port = free_port()
    environment["ACTORKIT_HTTP"] = "127.0.0.1:0"
    # The file's host stays, because the metrics of a port on loopback need no token.
    environment["ACTORKIT_OPERATIONS"] = f"{any_host}{port}"
    script = SERVICES["setup"]["command"][0].replace("$$", "$")
    script = re.sub("/run/(actorkit|capacity)", str(tmp_path), script)
    setup = [*SERVICES["setup"]["entrypoint"], script]
    await asyncio.to_thread(subprocess.run, setup, env=environment, check=True, capture_output=True, timeout=120)

    config = configuration(platform)
    (job,) = config["scrape_configs"]
    job["authorization"]["credentials_file"] = str(token)
    config["rule_files"] = [str(RULES.with_name(each)) for each in config["rule_files"]]
    file = tmp_path / "prometheus.yaml"
    file.write_text(yaml.safe_dump(config))
    promtool("check", "config", file)

    command = [*json.loads(*instruction("ENTRYPOINT")), *json.loads(*instruction("CMD"))]
    log = tmp_path / "node.log"
    with running(command, log, env=environment, cwd=tmp_path) as node:

        def is_listening():
            assert node.poll() is None, log.read_text()
            return "operations.listening" in log.read_text()

        await until(is_listening)
        target = f"127.0.0.1:{port}"
        assert (await answer(f"http://{target}/metrics"))[0] == 401

        job.pop("dns_sd_configs", None)
        job |= {"static_configs": [{"targets": [target]}], "scrape_interval": "2s"}
        file.write_text(yaml.safe_dump(config))
        log = tmp_path / "prometheus.log"
        web = f"127.0.0.1:{free_port()}"
        options = f"--config.file={file}", f"--storage.tsdb.path={tmp_path}/data", f"--web.listen-address={web}"
        with running([prometheus, *options], log) as server:

            async def is_scraped():
                assert server.poll() is None, log.read_text()
                status, body = await answer(f"http://{web}/api/v1/query?query=actorkit_ready==1") or (0, "")
                return status == 200 and json.loads(body)["data"]["result"]

            (series,) = await until(is_scraped, within_s=120)
            assert series["metric"] == {"__name__": "actorkit_ready", "job": "actorkit", "instance": target}
            groups = json.loads((await answer(f"http://{web}/api/v1/rules"))[1])["data"]["groups"]
            assert {rule["name"] for each in groups for rule in each["rules"]} == {rule["alert"] for rule in rules()}
