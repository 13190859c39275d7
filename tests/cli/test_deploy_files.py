"""A user's application runs with the command, the variables and the probes of the files in deploy/."""

import json
import re
import shutil
import socket
import subprocess
import sys
import tomllib
import urllib.request
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from urllib.error import HTTPError, URLError

import pytest
import yaml

from tests.cli.processes import PROJECT, environment, write_shop
from tests.support.waiting import block_until

pytestmark = pytest.mark.thorough

DEPLOY = PROJECT / "deploy"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
ENTRYPOINT = json.loads(re.search(r"^ENTRYPOINT (.*)$", DOCKERFILE, re.MULTILINE)[1])
IMAGE_VARIABLES = dict(re.findall(r"^ENV (\w+)=(.*)$", DOCKERFILE, re.MULTILINE))
TOKENS = "/run/capacity/tokens"


@dataclass
class Container:
    entry_point: list[str]
    command: list[str]
    variables: dict[str, str]
    probes: list[list[str]]
    """Commands that succeed if the probe does."""


def own_command(file):
    """The command that a comment in the file gives for the user's application."""
    return json.loads(re.search(r"# For your own application[^:\n]*: (\[.*\])", (DEPLOY / file).read_text())[1])


def in_compose():
    service = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["n1"]
    probes = [service["healthcheck"]["test"][1:]]
    return Container(service["entrypoint"], service["command"], service["environment"], probes)


def in_kubernetes():
    objects = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    [deployment] = [each for each in objects if each["kind"] == "Deployment"]
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    probes = []
    for name in ("startupProbe", "livenessProbe", "readinessProbe"):
        request = container[name]["httpGet"]
        url = f"http://127.0.0.1:{ports[request['port']]}{request['path']}"
        probes.append(["python", "-c", f"import urllib.request; urllib.request.urlopen({url!r})"])
    variables = {each["name"]: each.get("value") for each in container["env"]}
    return Container(container["command"], container["args"], variables, probes)


PLATFORMS = {"compose.yaml": in_compose, "kubernetes.yaml": in_kubernetes}


def test_all_files_name_the_same_commands():
    default = json.loads(re.search(r"^CMD (.*)$", DOCKERFILE, re.MULTILINE)[1])
    for container in (in_compose(), in_kubernetes()):
        assert [*container.entry_point, *container.command] == [*ENTRYPOINT, *default, "--http-tokens", TOKENS]
    for file in ("kubernetes.yaml", "partitions/compose.yaml"):
        assert own_command(file) == own_command("compose.yaml")


def test_the_nodes_have_the_tokens_file_that_the_instructions_create():
    folder, _, name = TOKENS.rpartition("/")
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert f"http-tokens:{folder}" in services["setup"]["volumes"]
    assert f"http-tokens:{folder}:ro" in services["n1"]["volumes"]

    text = (DEPLOY / "kubernetes.yaml").read_text()
    [deployment] = [each for each in yaml.safe_load_all(text) if each["kind"] == "Deployment"]
    pod = deployment["spec"]["template"]["spec"]
    [mount] = [each for each in pod["containers"][0]["volumeMounts"] if each["mountPath"] == folder]
    [volume] = [each for each in pod["volumes"] if each["name"] == mount["name"]]
    assert f"create secret generic {volume['secret']['secretName']} --from-file={name}=" in text


def test_the_image_takes_the_arguments_of_existing_manifests():
    assert ENTRYPOINT == ["actorkit", "demo"]


@pytest.mark.parametrize("file", ["Dockerfile", "workers/Dockerfile"])
def test_an_image_installs_locked_versions_from_files_that_exist(file):
    text = (DEPLOY / file).read_text()
    lines = re.findall(r"^COPY (?!--from)(.*)$", text, re.MULTILINE)
    copied = [source for line in lines for source in line.split()[:-1]]
    assert "requirements.lock" in copied
    assert [source for source in copied if not (PROJECT / source).exists()] == []
    assert "pip install --no-cache-dir --constraint requirements.lock '.[" in text


def test_the_image_has_every_file_of_the_wheel_and_serves_asgi():
    wheel = tomllib.loads((PROJECT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    copied = {source for line in re.findall(r"^COPY (.*)$", DOCKERFILE, re.MULTILINE) for source in line.split()[:-1]}
    assert copied >= {*wheel["only-include"], "pyproject.toml", "README.md", "LICENSE"}
    assert "[asgi," in DOCKERFILE


def status_of(url, **headers):
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=30) as response:
            return response.status
    except HTTPError as error:
        error.close()
        return error.code
    except URLError, ConnectionError:
        return None


@pytest.mark.slow
@pytest.mark.heavy_cases("*-demo", "kubernetes.yaml-own")
@pytest.mark.parametrize("application", ["own", "demo"])
@pytest.mark.parametrize("file", PLATFORMS)
def test_a_container_passes_its_probes_and_stops_cleanly(file, application, tmp_path):
    container = PLATFORMS[file]()
    app = shutil.copytree(DEPLOY / "app", tmp_path / "app")
    (tmp_path / "tokens").write_text("s3cret\n")
    command = [word.replace(TOKENS, str(tmp_path / "tokens")) for word in container.command]
    if application == "own":
        write_shop(app)
        (app / "actorkit.toml").write_text('modules = ["shop.domain"]\nshards = 8\n')
        command = own_command(file)
    with ExitStack() as held:
        free = {port: held.enter_context(socket.create_server(("127.0.0.1", 0))) for port in ("8080", "9180")}
        ports = {port: server.getsockname()[1] for port, server in free.items()}

    def here(text):
        """Stand in for the container's own network."""
        return re.sub(r"[\d.*]+:(8080|9180)", lambda found: f"127.0.0.1:{ports[found[1]]}", text)

    variables = IMAGE_VARIABLES | container.variables
    any_host = {"compose.yaml": "0.0.0.0:", "kubernetes.yaml": "*:"}[file]
    assert variables["ACTORKIT_OPERATIONS"].startswith(any_host), "the kubelet asks the pod's address"
    variables |= {"ACTORKIT_JOURNAL": f"sqlite:///{tmp_path}/journal.db", "ACTORKIT_LOCK_DIRECTORY": str(tmp_path)}
    variables |= {"ACTORKIT_PORT": "tcp://127.0.0.1:80", "ACTORKIT_SERVICE_HOST": "127.0.0.1"}
    env = environment() | {name: here(value) for name, value in variables.items()}
    # The file's host stays, because the metrics of a port on loopback need no token.
    env["ACTORKIT_OPERATIONS"] = f"{any_host}{ports['9180']}"
    env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
    log = tmp_path / "log"
    with log.open("w") as output:
        node = subprocess.Popen([*container.entry_point, *command], cwd=app, env=env, stdout=output, stderr=output)
    ready = here("http://127.0.0.1:9180/health/ready")

    def is_ready():
        assert node.poll() is None, log.read_text()
        return status_of(ready) == 200

    try:
        block_until(is_ready, within_s=120)
        for probe in container.probes:
            subprocess.run([here(word) for word in probe], env=env, check=True, timeout=60)
        metrics = here("http://127.0.0.1:9180/metrics")
        assert status_of(metrics) == 401
        token = subprocess.check_output(["actorkit", "journal", "token"], cwd=app, env=env, text=True, timeout=60)
        assert status_of(metrics, Authorization=f"Bearer {token.strip()}") == 200
        if application == "demo":
            assert status_of(here("http://127.0.0.1:8080/rpc/pools/p")) == 401
        node.terminate()
        assert node.wait(60) == 0
    finally:
        node.kill()
        node.wait()
    assert "unknown_variable" not in log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("text", "shards"), [(None, 256), ('shards = 8\njournal_password_file = "missing"\n', 8)])
def test_the_setup_of_compose_creates_the_journal_that_the_nodes_expect(postgres, tmp_path, text, shards):
    if text is not None:
        (tmp_path / "actorkit.toml").write_text(text)
    setup = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["setup"]
    script = setup["command"][0].replace("$$", "$").replace("/run/actorkit/", "").replace("/run/capacity/", "")
    variables = environment()
    variables["ACTORKIT_JOURNAL"] = f"{postgres.url}&password=own&schema={postgres.new_schema()}"
    variables["PATH"] = f"{Path(sys.executable).parent}:{variables['PATH']}"
    done = subprocess.run([*setup["entrypoint"], script], cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert f"has {shards} shards" in done.stdout, done.stderr
    assert (tmp_path / "token").read_text()
    tokens = (tmp_path / "tokens").read_text()
    assert re.fullmatch(r"[0-9a-f]{48}\n", tokens)
    if text is None:  # Each `up` runs the setup, and clients keep their token.
        subprocess.run([*setup["entrypoint"], script], cwd=tmp_path, env=variables, check=True)
        assert (tmp_path / "tokens").read_text() == tokens
