"""A node starts only if a mistake in its configuration cannot open it to everybody."""

import asyncio
import json

import pytest
from aiohttp.test_utils import make_mocked_request

from actorkit.http import Allow
from actorkit.problems import Problem
from examples.capacity_service.http.access import Access, BearerTokens
from examples.capacity_service.process.command_line import main
from tests.capacity_service.processes import PROJECT


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    """Return a function that runs ``node --check``, and returns its error, or ``None``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("actorkit.logs.configure", lambda **_: None)
    monkeypatch.setattr("actorkit.cli.node.run", asyncio.run)
    monkeypatch.setattr("atexit.register", lambda *_: None)
    (tmp_path / "tokens").write_text("s3cret\n")

    def check(*arguments, **variables):
        with monkeypatch.context() as changed:
            for name, value in variables.items():
                changed.setenv(name, value)
            status = main(["node", "--check", *arguments])
        error = capsys.readouterr().err
        return error if status else None

    return check


@pytest.mark.parametrize("address", ["0.0.0.0:8080", "*:8080", "[::]:8080"])
def test_a_node_beyond_loopback_needs_tokens_or_a_proxy(check, address):
    assert "--http-access proxy" in check("--http", address)
    assert "--http-tokens" in check(ACTORKIT_HTTP=address, ACTORKIT_HTTP_TOKENS="")
    assert check("--http", address, "--http-tokens", "tokens") is None
    assert check("--http", address, "--http-access", "proxy") is None


@pytest.mark.parametrize("address", ["127.0.0.1:8080", "127.0.0.2:8080", "localhost:8080", "[::1]:8080"])
def test_a_node_on_loopback_needs_no_tokens(check, address):
    assert check("--http", address) is None


def test_without_tokens_or_a_proxy_the_application_refuses_other_machines():
    request = make_mocked_request("POST", "/rpc/pools", {"Host": "localhost"}).clone(remote="192.0.2.1")
    with pytest.raises(Problem, match="only from its own machine"):
        Access().check(request)
    assert isinstance(Access(behind_proxy=True).check(request), Allow)


def test_the_file_or_a_variable_can_say_that_a_proxy_authenticates(check, tmp_path):
    (tmp_path / "node.toml").write_text('http_access = "proxy"\n')
    assert check("--http", "*:8080", "--config", "node.toml") is None
    assert check("--http", "*:8080", ACTORKIT_HTTP_ACCESS="proxy") is None


@pytest.mark.parametrize(
    ("name", "known"),
    [
        ("ACTORKIT_HTTP_TOKEN", "ACTORKIT_HTTP_TOKENS"),
        ("ACTORKIT_HTTP_TOKENS_FILE", "ACTORKIT_HTTP_TOKENS"),
        ("actorkit_http_tokens", "ACTORKIT_HTTP_TOKENS"),
        ("ACTORKIT_JORUNAL", "ACTORKIT_JOURNAL"),
        ("ACTORKIT_SHARDING_CALLS_MAX", "ACTORKIT_SHARDING__CALLS_MAX"),
    ],
)
def test_a_misspelled_variable_is_refused(check, name, known):
    error = check(**{name: "s3cret"})
    assert f"{name} " in error
    assert known in error
    assert "s3cret" not in error


def test_the_variables_of_other_commands_and_of_kubernetes_are_not_refused(check):
    surface = json.loads((PROJECT / "tests/compatibility/surface.json").read_text())
    variables = [name for name in surface if " $ACTORKIT_" in name]
    own = {name.partition("$")[2] for name in variables if name.startswith("cli capacity_service node ")}
    others = {name.partition("$")[2] for name in variables} - own
    assert "ACTORKIT_SLOTS" in others
    assert check(**dict.fromkeys(others, "1"), ACTORKIT_HTTP_PORT="tcp://127.0.0.1:80") is None


@pytest.mark.parametrize("line", [" read", "sell", "READ", "read sell"])
def test_a_role_is_no_token(line):
    with pytest.raises(ValueError, match="token 2 is missing"):
        BearerTokens.parse(f"s3cret\n{line}\n")
