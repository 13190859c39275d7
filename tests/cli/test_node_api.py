"""``actorkit node --api``, also with a TypeScript client that is generated from its OpenAPI document."""

import asyncio
import json
import shutil
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, nullcontext
from http.client import HTTPConnection
from pathlib import Path

import aiohttp
import pytest
from click.testing import CliRunner
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit.cli.api_server import ApiServer
from actorkit.cli.main import main
from actorkit.cli.node import _serve, _warn_of_other_systems
from actorkit.cli.serving import CommandSystem, Lifetime
from actorkit.operations.readiness import Readiness
from actorkit.remoting.security import host_and_port
from tests.cli import cart_api
from tests.cli.processes import ACTORKIT, started
from tests.support.programs import directory_of, node_environment
from tests.support.waiting import PATIENCE_S, block_until, until

MODULE = "tests.cli.cart_api"
JOURNAL = ("--journal", "sqlite:///carts.db")
NODE = [*ACTORKIT, "node", MODULE, "--api", f"{MODULE}:api", "--http", "127.0.0.1:0", "--shards", "8", *JOURNAL]
HEADERS = {"Authorization": "Bearer ann", "Content-Type": "application/json"}


def address_of(node):
    line = node.stdout.readline()
    assert "serves its API at http://" in line, node.stderr.read()
    return line.split("http://")[1].strip()


@contextmanager
def request(address, method, path, body=None, headers=HEADERS):
    with closing(HTTPConnection(address, timeout=100)) as connection:
        connection.request(method, path, body and json.dumps(body), headers)
        with connection.getresponse() as response:
            yield response


def status_of(address, method, path, body=None, headers=HEADERS):
    with request(address, method, path, body, headers) as response:
        return response.status


@pytest.mark.slow
def test_a_node_serves_an_api_and_ends_its_streams_when_it_stops(tmp_path):
    with started(NODE, tmp_path) as node:
        address = address_of(node)
        put = "POST", "/web-cart/c/put", {"item": {"sku": "tea", "units": 2}}
        block_until(lambda: status_of(address, "GET", "/web-cart/summary") == 200)
        assert status_of(address, *put, {"Content-Type": "application/json"}) == 403
        members = CliRunner().invoke(main, ["members", "--json", "--journal", f"sqlite:///{tmp_path}/carts.db"])
        assert [member["http"] for member in json.loads(members.stdout)["members"]] == [address]
        with request(address, "GET", "/web-cart/summary", None, HEADERS | {"Accept": "text/event-stream"}) as stream:
            assert status_of(address, *put) == 200
            assert any(b'"units":2' in line for line in stream)
            node.terminate()
            stream.read()  # It raises IncompleteRead if the stream is cut off.
        _, log = node.communicate()
    assert node.returncode == 0
    assert [line for line in map(json.loads, log.splitlines()) if line["level"] == "error"] == []


def is_refused(address):
    try:
        socket.create_connection(host_and_port(address)).close()
    except ConnectionRefusedError:
        return True
    return False


@pytest.mark.parametrize("becomes_ready", [True, False])
async def test_the_port_refuses_connections_until_the_node_is_ready(monkeypatch, becomes_ready):
    lifetimes = []
    reason = "it is loading its views"

    def lifetime(*arguments):
        lifetimes.append(Lifetime(*arguments))
        return lifetimes[0]

    monkeypatch.setattr("actorkit.cli.node.Lifetime", lifetime)
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", lambda *_: None)
    monkeypatch.setattr(Readiness, "why_not", lambda _: reason)
    system = CommandSystem("memory://", operations="127.0.0.1:0", shards=1)
    server = ApiServer(cart_api.api(system), system)
    address = server.bind("127.0.0.1:0")
    assert is_refused(address)
    serving = asyncio.create_task(_serve(system, None, server, nullcontext(), [], 0, 0))
    try:
        await until(lambda: system.ready == reason)
        async with aiohttp.request("GET", system.console_url.replace("console", "health/live")) as answer:
            assert answer.status == 200
        assert is_refused(address)
        if becomes_ready:
            reason = None
            await until(lambda: system.ready is None)
            assert not is_refused(address)
    finally:
        lifetimes[0].stopping.set()
        await serving
    assert is_refused(address)


async def test_a_request_is_served_if_its_connection_was_accepted_before_the_stop(monkeypatch):
    async with ActorSystem("memory://", operations="") as system:
        server = ApiServer(cart_api.api(system), system)
        address = server.bind("127.0.0.1:0")
        await server.start()
        server.listen()
        reader, writer = await asyncio.open_connection(*host_and_port(address))
        with monkeypatch.context() as patch, closing(writer):
            patch.setattr("actorkit.cli.api_server._LAST_REQUESTS_S", PATIENCE_S)
            stopping = asyncio.create_task(server.stop())
            await until(lambda: is_refused(address))
            writer.write(b"POST /web-cart/c/read HTTP/1.1\r\nHost: shop\r\nAuthorization: Bearer ann\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
            stopping.cancel()
        await server.stop()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--api", MODULE], "MODULE:NAME"),
        (["--api", f"{MODULE}:missing"], "no function or application named 'missing'"),
        (["--api", f"{MODULE}:api_of_nothing"], "def api(system)"),
        (["--api", f"{MODULE}:api_of_another_system"], "no Api of the system"),
        (["--api", f"{MODULE}:api", "--http", "8080"], "host:port"),
        (["--api", f"{MODULE}:api", "--http", "TAKEN"], "Address already in use"),
        (["--http", "127.0.0.1:0"], "--api"),
        (["--body-max-bytes", "10"], "--api"),
        (["--api", f"{MODULE}:api", "--root-path", "shop"], "begins with a slash"),
        (["--task", f"{MODULE}:missing"], "Check --task"),
        (["--task", f"{MODULE}:api"], "consume(system, fence)"),
        (["--task", f"{MODULE}:api", "--task", f"{MODULE}:api"], "--task NAME="),
        (["--task", f"={MODULE}:api"], "--task NAME="),
        (["--task", f"feed={MODULE}:missing"], "Check --task"),
    ],
)
def test_a_mistake_ends_the_command_before_the_journal_is_opened(tmp_path, monkeypatch, arguments, expected):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr("actorkit.logs.configure", lambda **_: None)
    # Other tests have defined entity classes with equal names.
    monkeypatch.setattr("actorkit.cli.node._entity_types", list)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        given = [each.replace("TAKEN", f"127.0.0.1:{taken.getsockname()[1]}") for each in arguments]
        result = CliRunner().invoke(main, ["node", MODULE, *given, *JOURNAL])
    assert result.exit_code in (1, 2)
    assert expected in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_a_module_with_a_system_of_its_own_gets_a_warning(monkeypatch):
    with capture_logs() as logs:
        _warn_of_other_systems(MODULE)
        monkeypatch.setattr(cart_api, "system", ActorSystem(), raising=False)
        _warn_of_other_systems(MODULE)
    assert [line["variable"] for line in logs] == [f"{MODULE}.system"]


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.skipif(
    not (directory_of("typescript") / "node_modules" / ".bin" / "tsc").exists(),
    reason="the npm packages are missing; run `python -m tests.support.programs`",
)
def test_a_generated_typescript_client_fills_carts_through_a_killed_node(tmp_path):
    def run(*command):
        done = subprocess.run(command, cwd=tmp_path, env=node_environment(), capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (tmp_path / "node_modules").symlink_to(directory_of("typescript") / "node_modules")
    (tmp_path / "package.json").write_text('{"type": "module"}')
    shutil.copy(Path(__file__).with_name("cart_client.ts"), tmp_path)
    with started(NODE, tmp_path) as first:
        addresses = [address_of(first)]
        with started(NODE, tmp_path) as second:
            with request(addresses[0], "GET", "/openapi.json") as response:
                (tmp_path / "openapi.json").write_bytes(response.read())
            run("openapi-typescript", "openapi.json", "--default-non-nullable=false", "--output", "api.ts")
            run("tsc", "--strict", "--skipLibCheck", "--target", "es2022", "--module", "node16", "cart_client.ts")
            addresses.append(address_of(second))
            seen = json.loads(run("node", "cart_client.js", str(first.pid), *(f"http://{each}" for each in addresses)))
        assert first.wait() == -9
    assert seen["lost"] > 0
    assert seen["carts"] == [[f"sku-{number}" for number in range(20)]] * 8
