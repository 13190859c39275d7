"""The node as a process: its options, how it starts and fails to, how it stops and is killed."""

import asyncio
import json
import os
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import psutil
import pytest
from click.testing import CliRunner

from actorkit.cli.main import main
from examples.capacity_service.entity import Pool
from examples.capacity_service.process import command_line
from tests.capacity_service.ports import three_free_ports
from tests.capacity_service.processes import PROJECT, spawn
from tests.operations.notes import ask
from tests.processes.ports import free_port
from tests.replication.kit import cli

pytestmark = pytest.mark.slow

START_MAX_S = 60


class Ended(NamedTuple):
    """A process that has ended."""

    status: int
    out: str
    err: str

    @property
    def error_line(self) -> str:
        """The one line of stderr that is no log event."""
        (line,) = [line for line in self.err.splitlines() if not line.startswith("{")]
        return line


async def run(*arguments: str, cwd: Path, env: Mapping[str, str] | None = None) -> Ended:
    process = await spawn(*arguments, cwd=cwd, env=env)
    try:
        async with asyncio.timeout(START_MAX_S):
            out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode is not None
    return Ended(process.returncode, out.decode(), err.decode())


type RunHere = Callable[..., Ended]


@pytest.fixture
def run_here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> RunHere:
    """Like ``run``, but in this process. For commands that end before a node starts."""
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("ACTORKIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr("actorkit.logs.configure", lambda **_: None)
    monkeypatch.setattr("actorkit.cli.node.run", lambda _: pytest.fail("a node starts"))
    monkeypatch.setattr("atexit.register", lambda *_: None)
    monkeypatch.setattr(Pool, "settings", Pool.settings)  # The command sets it.

    def run_here(*arguments: str) -> Ended:
        status = command_line.main(arguments)
        printed = capsys.readouterr()
        return Ended(status, printed.out, printed.err)

    return run_here


def databases(directory: Path) -> list[Path]:
    return list(directory.glob("*.db"))


class Running:
    """A node that serves."""

    def __init__(
        self, process: asyncio.subprocess.Process, name: str, url: str, session: aiohttp.ClientSession
    ) -> None:
        self.process = process
        self.name = name
        self.url = url
        self.session = session

    async def post(self, call: str, body: object, **headers: str) -> tuple[int, Any]:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        async with self.session.post(f"{self.url}/rpc/{call}", json=body, headers=named) as response:
            return response.status, json.loads(await response.read())

    async def get(self, path: str) -> tuple[int, Any]:
        async with self.session.get(self.url + path) as response:
            return response.status, json.loads(await response.read())

    async def stop(self, number: int = signal.SIGTERM) -> Ended:
        self.process.send_signal(number)
        async with asyncio.timeout(START_MAX_S):
            out, err = await self.process.communicate()
        assert self.process.returncode is not None
        return Ended(self.process.returncode, (out or b"").decode(), (err or b"").decode())


@asynccontextmanager
async def node(*arguments: str, cwd: Path, env: Mapping[str, str] | None = None) -> AsyncIterator[Running]:
    process = await spawn("node", *arguments, cwd=cwd, env=env)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(START_MAX_S):
            line = (await process.stdout.readline()).decode().split()
        if line[1:3] != ["runs", "pool,"]:
            pytest.fail(f"it did not start: {(await process.communicate())[1].decode()}")
        async with aiohttp.ClientSession() as session:
            yield Running(process, line[0], line[-1], session)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


# ----------------------------------------------------------------------------------------------------------- options


async def test_the_command_line_wins_then_the_environment_then_the_file(tmp_path: Path) -> None:
    remoting = f"127.0.0.1:{free_port()}"
    (tmp_path / "node.toml").write_text(
        'name = "from-file"\nhttp = "127.0.0.1:0"\nlisten = "127.0.0.1:9001"\nshards = 4\n'
        'journal = "sqlite:///c.db"\nrequest_deadline_s = 3\n'
    )
    env = {"ACTORKIT_CONFIG": "node.toml", "ACTORKIT_NAME": "from-env", "ACTORKIT_REMOTING": "127.0.0.1:9002"}
    operations = f"127.0.0.1:{free_port()}"
    async with node("--remoting", remoting, "--operations", operations, cwd=tmp_path, env=env) as running:
        assert running.name == "from-env"
        token = await cli("journal", "token", f"sqlite:///{tmp_path}/c.db")
        bearer = {"Authorization": f"Bearer {token.stdout.strip()}"}
        (member,) = (await ask(operations, "/cluster/members", bearer)).json["members"]
        assert (member["name"], member["remoting"]) == ("from-env", remoting)
        assert member["http"] == running.url.removeprefix("http://")
        assert len((await ask(operations, "/cluster/shards", bearer)).json["shards"]) == 4
        assert (await running.stop()).status == 0
    assert [file.name for file in databases(tmp_path)] == ["c.db"]


async def test_operators_have_their_own_address_and_the_journal_lies_in_the_working_directory(tmp_path: Path) -> None:
    operations = f"127.0.0.1:{free_port()}"
    async with node("--http", "127.0.0.1:0", "--operations", operations, cwd=tmp_path) as running:
        for path in ("/health/live", "/health/ready", "/metrics"):
            async with running.session.get(f"http://{operations}{path}") as response:
                assert response.status in ((200, 503) if path == "/health/ready" else (200,))
        assert (await ask(operations, "/cluster/members")).status == 401
        assert (await running.post("pools", {"pool_id": "p", "capacity": 1}))[0] == 200
        assert (await running.stop()).status == 0
    assert (tmp_path / "capacity.db").exists()


@pytest.mark.heavy
async def test_names_differ_by_default(tmp_path: Path) -> None:
    names: set[str] = set()
    for _ in range(2):
        async with node("--http", "127.0.0.1:0", "--journal", "memory://", cwd=tmp_path) as running:
            names.add(running.name)
    assert len(names) == 2


# ------------------------------------------------------------------------------------------------- failing to start


def with_http(arguments: list[str]) -> list[str]:
    if "--http" in arguments:
        return arguments
    return ["--http", "127.0.0.1:0", *arguments]


def check_refusal(ended: Ended, says: str) -> None:
    assert ended.status != 0
    assert ended.out == ""
    assert ended.error_line.startswith("capacity_service: ")
    assert says in ended.error_line


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--http", "nonsense"], "--http"),
        (["--http", "127.0.0.1:99999"], "--http"),
        (["--remoting", "x"], "--listen"),
        (["--shards", "0"], "shards"),
        (["--shards", "many"], "whole number"),
        (["--journal", "nonsense"], "--journal"),
        (["--journal", "postgresql://[::1/x"], "journal URL"),
        (["--journal", "postgresql://127.0.0.1:x/x"], "127.0.0.1:x"),
        (["--journal", "postgresql://127.0.0.1:99999/x"], "127.0.0.1:99999"),
        (["--http-tokens", "missing.txt"], "missing.txt"),
        (["--http-tokens", "empty.txt"], "empty.txt"),
        (["--config", "missing.toml"], "missing.toml"),
        (["--config", "broken.toml"], "broken.toml"),
        (["--config", "unknown.toml"], "colour"),
        (["--config", "table.toml"], "http"),
        (["--config", "list.toml"], "http_tokens must be"),
        (["--config", "number.toml"], "http_tokens must be"),
        (["--config", "half.toml"], "half.toml: shards"),
        (["--config", "nan.toml"], "nan.toml: leave_delay_s"),
        (["--request-deadline-s", "nan"], "--request-deadline-s"),
        (["--released-memory-s", "nan"], "--released-memory-s"),
        (["--leave-delay-s", "NaN"], "--leave-delay-s"),
        (["--nonsense"], "--nonsense"),
        (["argument"], "argument"),
    ],
)
def test_a_wrong_option_is_named_in_one_line(
    tmp_path: Path, run_here: RunHere, arguments: list[str], says: str
) -> None:
    (tmp_path / "empty.txt").write_text("# no token\n")
    (tmp_path / "broken.toml").write_text("name =\n")
    (tmp_path / "unknown.toml").write_text('colour = "red"\n')
    (tmp_path / "table.toml").write_text("[http]\nport = 1\n")
    (tmp_path / "list.toml").write_text('http_tokens = ["missing.txt"]\n')
    (tmp_path / "number.toml").write_text("http_tokens = 5\n")
    (tmp_path / "half.toml").write_text("shards = 2.5\n")
    (tmp_path / "nan.toml").write_text("leave_delay_s = nan\n")
    ended = run_here("node", *with_http(arguments))
    check_refusal(ended, says)
    assert not databases(tmp_path)


@pytest.mark.heavy_except("*-192.0.2.1:8080")
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--http", "192.0.2.1:8080", "--http-access", "proxy"], "192.0.2.1:8080"),
        (["--operations", "192.0.2.1:9180"], "192.0.2.1:9180"),
        (["--remoting", "192.0.2.1:9080"], "192.0.2.1:9080"),
        (["--journal", "sqlite:////nowhere/at/all.db"], "/nowhere/at/all.db"),
    ],
)
async def test_a_node_that_cannot_start_says_why_in_one_line(tmp_path: Path, arguments: list[str], says: str) -> None:
    ended = await run("node", *with_http(arguments), cwd=tmp_path)
    check_refusal(ended, says)
    assert not databases(tmp_path) or "--journal" not in arguments


async def test_a_taken_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        ended = await run("node", "--http", address, cwd=tmp_path)
    assert ended.status != 0
    line = ended.error_line
    assert address in line
    assert "in use" in line
    assert not databases(tmp_path)


async def test_a_taken_port_for_other_nodes(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        ended = await run("node", "--http", "127.0.0.1:0", "--remoting", address, cwd=tmp_path)
    assert ended.status != 0
    line = ended.error_line
    assert re.search(f"{re.escape(address)}.*other nodes", line)
    assert "in use" in line


@pytest.mark.heavy
async def test_another_number_of_shards_than_the_journal_was_created_with(tmp_path: Path) -> None:
    common = ["--http", "127.0.0.1:0", "--journal", "sqlite:///c.db"]
    async with node(*common, "--shards", "4", cwd=tmp_path) as running:
        await running.stop()
    ended = await run("node", *common, "--shards", "8", cwd=tmp_path)
    assert ended.status != 0
    line = ended.error_line
    assert "4" in line
    assert "8" in line


async def test_a_file_that_is_no_journal(tmp_path: Path) -> None:
    (tmp_path / "c.db").write_text("this is not a database, " * 100)
    ended = await run("node", "--http", "127.0.0.1:0", "--journal", "sqlite:///c.db", cwd=tmp_path)
    assert ended.status != 0
    line = ended.error_line
    assert "c.db" in line


@pytest.mark.parametrize(
    "arguments", [["nonsense"], ["cluster", "--nodes", "0"], ["cluster", "--nodes", "3", "--base-http", "65534"]]
)
def test_what_there_is_not(run_here: RunHere, arguments: list[str]) -> None:
    ended = run_here(*arguments)
    assert ended.status != 0
    assert len(ended.err.splitlines()) == 1


def test_help(run_here: RunHere) -> None:
    ended = run_here("node", "--help")
    assert ended.status == 0
    for option in ("name", "http", "remoting", "operations", "journal", "shards", "http-tokens", "config"):
        assert f"--{option}" in ended.out
        assert f"ACTORKIT_{option.upper().replace('-', '_')}" in ended.out.replace("\n", "").replace(" ", "")


# ----------------------------------------------------------------------------------------------- stopping and dying


@pytest.mark.heavy
@pytest.mark.long_cases("2")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_stops_it_gracefully_under_load(tmp_path: Path, number: signal.Signals) -> None:
    acknowledged = 0
    async with node("--http", "127.0.0.1:0", cwd=tmp_path) as running:
        await running.post("pools", {"pool_id": "p", "capacity": 100_000})
        failures: list[object] = []
        enough = asyncio.Event()

        async def load() -> None:
            nonlocal acknowledged
            while True:
                try:
                    status, body = await running.post("reserve", {"pool_id": "p"})
                except aiohttp.ClientConnectorError:
                    return  # it takes no new connections any more
                except aiohttp.ClientError as error:
                    failures.append(error)
                    return
                if status != 200:
                    failures.append(body)
                    return
                acknowledged += 1
                if acknowledged > 50:
                    enough.set()

        tasks = [asyncio.create_task(load()) for _ in range(8)]
        await enough.wait()
        ended = await running.stop(number)
        await asyncio.gather(*tasks)
        assert ended.status == 0, ended.err
        assert not failures
        assert "Traceback" not in ended.err
    async with node("--http", "127.0.0.1:0", cwd=tmp_path) as running:
        assert (await running.get("/rpc/pools/p"))[1]["reserved"] == acknowledged


async def test_a_second_signal_ends_it_at_once(tmp_path: Path) -> None:
    async with node("--http", "127.0.0.1:0", "--request-deadline-s", "600", cwd=tmp_path) as running:
        host, port = running.url.removeprefix("http://").split(":")
        _, writer = await asyncio.open_connection(host, int(port))
        # A request that is never finished keeps it from stopping.
        writer.write(b"POST /rpc/reserve HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
        await writer.drain()
        # Once this is answered, the other request has been begun.
        assert (await running.get("/health/live"))[0] == 200
        running.process.send_signal(signal.SIGTERM)
        assert running.process.stderr is not None
        async with asyncio.timeout(START_MAX_S):
            while b"node.stopping" not in await running.process.stderr.readline():
                pass
        ended = await running.stop(signal.SIGTERM)
        assert ended.status not in (0, None)
        writer.close()


SIGNALLED_EARLY = """
import os, runpy, signal, sys

class Signals:
    def find_spec(self, name, path, target=None):
        if name == "examples.capacity_service.process.command_line":
            os.kill(os.getpid(), signal.SIGTERM)

sys.meta_path.insert(0, Signals())
runpy.run_module("examples.capacity_service", run_name="__main__")
"""


async def test_a_signal_ends_it_before_anything_else_is_imported(tmp_path: Path) -> None:
    """Process 1 of a container is not ended by a signal that nobody handles."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", SIGNALLED_EARLY, "node"), cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(PROJECT)}
    )
    async with asyncio.timeout(START_MAX_S):
        assert await process.wait() == 0


async def test_a_signal_ends_it_while_its_journal_does_not_answer(tmp_path: Path) -> None:
    asked = asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.set()
        await reader.read()
        writer.close()

    server = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    async with server, asyncio.timeout(START_MAX_S):
        journal = f"postgresql://somebody@127.0.0.1:{server.sockets[0].getsockname()[1]}/db"
        process = await spawn("node", "--http", "127.0.0.1:0", "--journal", journal, cwd=tmp_path)
        await asked.wait()
        process.terminate()
        out, err = await process.communicate()
    assert (process.returncode, out, err) == (0, b"", b"")


async def test_it_serves_on_when_whoever_reads_what_it_writes_has_gone(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    address = f"127.0.0.1:{free_port()}"
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "examples.capacity_service", "node", "--http", address),
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(PROJECT)},
        stdout=writing,
        stderr=writing,
    )
    os.close(writing)
    os.close(reading)
    async with asyncio.timeout(START_MAX_S), aiohttp.ClientSession() as session:
        running = Running(process, "", f"http://{address}", session)
        while True:
            try:
                if (await running.get("/health/ready"))[0] == 200:
                    break
            except aiohttp.ClientError:
                await asyncio.sleep(0.02)
        assert (await running.post("pools", {"pool_id": "p", "capacity": 1}))[0] == 200
        assert (await running.stop()).status == 0


@pytest.mark.heavy
@pytest.mark.verifies("a crash at any moment", "repeated `kill -9` under load")
async def test_kill_9_loses_nothing_that_was_acknowledged(tmp_path: Path) -> None:
    common = ["--http", "127.0.0.1:0", "--name", "n1"]
    granted: dict[str, Any] = {}
    numbers = iter(range(1_000_000))
    for life in range(3):
        async with node(*common, cwd=tmp_path) as running:
            if life == 0:
                await running.post("pools", {"pool_id": "p", "capacity": 1_000_000})
            enough = asyncio.Event()
            goal = len(granted) + 40

            async def load(running: Running, enough: asyncio.Event, goal: int) -> None:
                while True:
                    key = f"k{next(numbers)}"
                    try:
                        status, body = await running.post("reserve", {"pool_id": "p"}, Idempotency_Key=key)
                    except aiohttp.ClientError:
                        return
                    assert status == 200, body
                    granted[key] = body
                    if len(granted) >= goal:
                        enough.set()

            tasks = [asyncio.create_task(load(running, enough, goal)) for _ in range(4)]
            await enough.wait()
            running.process.kill()
            await asyncio.gather(*tasks)
            await running.process.wait()
    async with node(*common, cwd=tmp_path) as running:
        for key, body in granted.items():
            assert (await running.post("reserve", {"pool_id": "p"}, Idempotency_Key=key)) == (200, body)
            status, reservation = await running.get(f"/rpc/reservations/{body['reservation_id']}")
            assert (status, reservation["held"]) == (200, 1)
        reserved = (await running.get("/rpc/pools/p"))[1]["reserved"]
        # What was not acknowledged happened once or not at all: in each life, one request of each of the four.
        assert len(granted) <= reserved <= len(granted) + 3 * 4


async def test_a_cluster_of_one_with_tokens(tmp_path: Path) -> None:
    (tmp_path / "tokens.txt").write_text("s3cret\n")
    port = free_port()
    if port > 64_000:
        port -= 10_000
    options = ["--nodes", "1", "--base-http", str(port), "--journal", "memory://"]
    process = await spawn(*options, "--http-tokens", "tokens.txt", cwd=tmp_path)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(START_MAX_S), aiohttp.ClientSession() as session:
            line = (await process.stdout.readline()).decode().split()
            assert (line[0], line[-1]) == ("n1", f"http://127.0.0.1:{port}")
            running = Running(process, "n1", line[-1], session)
            assert (await running.post("availability", {}))[0] == 401
            assert (await running.post("availability", {}, Authorization="Bearer s3cret"))[0] == 200
    finally:
        process.send_signal(signal.SIGINT)
    async with asyncio.timeout(START_MAX_S):
        _, err = await process.communicate()
    assert f"--http-tokens {tmp_path}/tokens.txt" in err.decode()
    assert process.returncode == 0


async def test_a_cluster_ends_with_the_status_of_a_node_that_was_killed(tmp_path: Path) -> None:
    port = three_free_ports()
    process = await spawn("cluster", "--nodes", "1", "--base-http", str(port), "--journal", "memory://", cwd=tmp_path)
    assert process.stdout is not None
    async with asyncio.timeout(START_MAX_S):
        await process.stdout.readline()
        [node] = psutil.Process(process.pid).children()
        node.kill()
        _, err = await process.communicate()
    assert re.search("n1 .*status 137.*again", err.decode())
    assert process.returncode == 128 + signal.SIGKILL


@pytest.mark.heavy
async def test_a_cluster_of_three_forms_on_one_machine_and_stops_on_ctrl_c(tmp_path: Path) -> None:
    first = three_free_ports()
    process = await spawn("cluster", "--base-http", str(first), "--journal", "sqlite:///c.db", cwd=tmp_path)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(START_MAX_S):
            urls = {}
            while len(urls) < 3:
                name, verb, *_, url = (await process.stdout.readline()).decode().split()
                if verb == "runs":
                    urls[name] = url
        assert urls == {f"n{n + 1}": f"http://127.0.0.1:{first + n}" for n in range(3)}
        async with aiohttp.ClientSession() as session, asyncio.timeout(START_MAX_S):
            for number in range(3):
                url, status = f"http://127.0.0.1:{first + number}/health/ready", 503
                while status != 200:
                    async with session.get(url) as answer:
                        status = answer.status
                    await asyncio.sleep(0.02)
        journal = f"sqlite:///{tmp_path}/c.db"
        shown = await asyncio.to_thread(CliRunner().invoke, main, ["members", "--json", "--journal", journal])
        members = json.loads(shown.stdout)["members"]
        assert [(each["name"], each["status"]) for each in members] == [("n1", "up"), ("n2", "up"), ("n3", "up")]
        process.send_signal(signal.SIGINT)
        async with asyncio.timeout(START_MAX_S):
            _, err = await process.communicate()
        assert process.returncode == 0, err.decode()
    finally:
        if process.returncode is None:
            process.terminate()
            await process.communicate()
