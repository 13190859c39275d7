"""One table of values, each tried from a flag, the file and the environment, on every command that reads it."""

import asyncio
import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner
from structlog.testing import capture_logs

from actorkit import ActorSystem, SystemSettings, system_from_config
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError
from actorkit.http import Api
from actorkit.journal.sqlite import SqliteJournal
from actorkit.sharding.settings import ShardingSettings

SECRET = "hunter2"
RECORD = json.dumps({"username": "nodes", "password": SECRET, "host": "127.0.0.1", "port": 1})
POSTGRES = f"postgresql://nodes:{SECRET}@127.0.0.1:1/shop"
SOURCES = ("flag", "file", "variable")

NODE = ("node", "json")
WORKER = ("worker", "json", "--serve", "cpu")
DEMO = ("demo", "node")
PROGRAM = ("system_from_config",)
STARTS = (NODE, WORKER, DEMO, PROGRAM)
CHECKS = tuple((*each, "--check") for each in (NODE, WORKER, DEMO))
MEMBERS = (*STARTS, *CHECKS)
NODES = tuple(each for each in MEMBERS if each[0] != "worker")
POOLS = tuple(each for each in MEMBERS if each[0] != "demo")
API = (*NODE, "--api", "tests.cli.test_bad_values:api")
SERVERS = (API, DEMO, (*API, "--check"), (*DEMO, "--check"))
APPLICATION = (*NODE, "--api", "tests.cli.test_bad_values:application")
HOSTS = (APPLICATION, (*APPLICATION, "--check"))
OPERATORS = (
    *((name,) for name in ("console", "members", "runs", "schedules", "shards", "workers")),
    *(("journal", name) for name in ("check", "init", "token", "upgrade")),
    ("messages", "list"),
    ("drain", "n1"),
    ("entities", "pool"),
    ("history", "pool/a"),
    ("diff", "--before", "main"),
    ("journal", "backup", "copy.db"),
)
EVERY = (*MEMBERS, *OPERATORS)

REFUSED = [
    ("journal", RECORD, "no known scheme", EVERY),
    ("journal", "sqlite:///${SHOP}.db", "does not expand", EVERY),
    ("journal", "sqlite:///$(SHOP)/shop.db", "does not expand", EVERY),
    ("journal", "sqlite:///$SHOP.db", "does not expand", EVERY),
    ("journal", "sqlite:///$shop.db", "does not expand", EVERY),
    ("journal", "sqlite:///{{ shop }}.db", "does not expand", EVERY),
    ("journal", 'sqlite:///shop.db"', "a quote", EVERY),
    ("journal", "sqlite:///shop.db # production", "a comment", EVERY),
    ("journal", "${DATABASE_URL}", "no known scheme", EVERY),
    ("journal", f"Server=db;Pass={SECRET}", "no known scheme", EVERY),
    ("journal", f"postgresql://{RECORD}", "not usable", EVERY),
    ("journal", f"{POSTGRES}?sslmode=required", "verify-full", EVERY),
    ("journal", f"{POSTGRES}?ssl_min_protocol_version=1.3", "TLSv1.3", EVERY),
    ("journal", f"postgresql://nodes:{SECRET}@${{HOST}}/shop", "no host name", EVERY),
    ("listen", "tcp://127.0.0.1:9080", "host:port", MEMBERS),
    ("listen", "9080", "host:port", MEMBERS),
    ("listen", "${POD_IP}:9080", "host:port", MEMBERS),
    ("listen", "127.0.0.256:9080", "host:port", MEMBERS),
    ("listen", RECORD, "host:port", MEMBERS),
    ("operations", "http://127.0.0.1:9180", "host:port", MEMBERS),
    ("operations", "127.0.0.1:9180 # health", "host:port", MEMBERS),
    ("http", "http://127.0.0.1:8080", "host:port", SERVERS),
    ("http", POSTGRES, "host:port", SERVERS),
    ("shards", RECORD, "whole number", NODES),
    ("console", SECRET, "on, read-only, off", NODES),
    ("leave_delay_s", "nan", "seconds", NODES),
    ("grace_s", "nan", "seconds", POOLS),
    ("log_level", SECRET, "debug, info", MEMBERS),
    ("tls_key", f"-----BEGIN PRIVATE KEY-----\n{SECRET}", "readable file", MEMBERS),
    ("tls_key", "actorkit.toml", "together", MEMBERS),
    # A start finds these when it opens the journal or the port.
    ("journal", "sqlite:///.", "directory", CHECKS),
    ("listen", "127.0.0.1:9180", "same port", CHECKS),
    ("body_max_bytes", "0", "bytes from 1", HOSTS),
    ("body_max_bytes", RECORD, "64 MiB", HOSTS),
    ("body_timeout_s", "0", "seconds above 0", HOSTS),
    ("body_timeout_s", "nan", "seconds above 0", HOSTS),
    ("body_timeout_s", "10s", "seconds above 0", HOSTS),
    ("root_path", "shop", "begins with a slash", HOSTS),
    ("root_path", "/${PREFIX}", "plain path", HOSTS),
    ("root_path", POSTGRES, "plain path", HOSTS),
]

FOR_ANOTHER_MACHINE = [
    ("journal", "sqlite:///missing/shop.db", "no directory"),
    ("journal", f"{POSTGRES}?sslmode=verify-full&sslrootcert=missing.pem", "sslrootcert"),
    ("listen", "192.0.2.1:9080", "no address of this machine"),
]

ACCEPTED = [
    ("journal", "sqlite:///other.db ", "other.db", None),
    ("journal", "sqlite:///other.db\r", "other.db", None),
    ("journal", '"sqlite:///other.db"\r', "other.db", None),
    ("journal", "sqlite:///%24%7BSHOP%7D.db", "${SHOP}.db", None),
    ("name", "'n1'\r", "n1", None),
    ("listen", ' "127.0.0.1:9080" ', "127.0.0.1:9080", None),
    ("advertise", "127.0.0.1", "127.0.0.1:0", None),
    ("advertise", "::1", "[::1]:0", None),
    ("advertise", "127.0.0.1:9080", "127.0.0.1:9080", "random"),
    ("advertise", "fd00::1:5", "[fd00::1]:5", "brackets"),
    ("advertise", "${POD_IP}:9080", None, "cannot dial"),
    ("advertise", ":9080", None, "cannot dial"),
    ("advertise", "0.0.0.0:9080", None, "cannot dial"),
    ("advertise", "9080", None, "cannot dial"),
    ("advertise", RECORD, None, "cannot dial"),
]


def api(system):
    return Api(system, entities={}, authorize=lambda call: None)


async def application(scope, receive, send):
    pass


@dataclass
class Outcome:
    status: int
    output: str
    log: list
    arguments: dict
    """Those of the last ``ActorSystem``."""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a command with one value from one source, up to the moment at which a member would start."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    for name in [name for name in os.environ if name.startswith(("ACTORKIT_", "PG"))]:
        monkeypatch.delenv(name)
    monkeypatch.setattr("actorkit.logs.configure", lambda **_: None)
    monkeypatch.setattr("actorkit.cli.node._entity_types", list)
    monkeypatch.setattr("atexit.register", lambda *_: None)
    monkeypatch.setattr("actorkit.cli.preflight._is_foreign", lambda host: host == "192.0.2.1")
    monkeypatch.setattr("actorkit.cli.node._serve", AsyncMock())
    monkeypatch.setattr("actorkit.cli.api_server.ApiServer.bind", lambda _, address: address)
    monkeypatch.setattr("actorkit.cli.node.run", asyncio.run)
    monkeypatch.setattr("actorkit.cli.worker.run", lambda serving: serving.close())
    monkeypatch.setattr("examples.capacity_service.entity.Pool.settings", None)  # A node sets it.
    built = {}
    construct = ActorSystem.__init__

    def recording(system, journal, **arguments):
        built.update(arguments, journal=journal)
        construct(system, journal, **arguments)

    monkeypatch.setattr(ActorSystem, "__init__", recording)

    def run(command, source, key, value):
        values = {"journal": "sqlite:///shop.db"}
        variables = {}
        flags = {}
        if source == "file":
            values[key] = value
        elif source == "variable":
            variables[f"ACTORKIT_{key.upper()}"] = value
        else:
            flags[key] = value
        Path("actorkit.toml").write_text("".join(f"{name} = {json.dumps(text)}\n" for name, text in values.items()))
        built.clear()
        with capture_logs() as log:
            if command == PROGRAM:
                status, output = _in_a_program(flags, variables)
            else:
                typed = [f"--{name.replace('_', '-')}={text}" for name, text in flags.items()]
                result = CliRunner().invoke(main, [*command, "--config", "actorkit.toml", *typed], env=variables)
                assert isinstance(result.exception, SystemExit | None), result.exception
                status = result.exit_code
                output = result.output
        assert SECRET not in output + str(log)
        return Outcome(status, output, log, dict(built))

    return run


def _in_a_program(arguments, variables):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        try:
            system_from_config("actorkit.toml", **arguments)
        except ConfigurationError as error:
            return 2, str(error)
    return 0, ""


def ways(key, commands):
    """Yield each command with each source. A program has arguments in place of flags, and only for the system."""
    for command in commands:
        for source in SOURCES:
            is_argument = command == PROGRAM and source == "flag"
            if not is_argument or key in ("journal", "name", "listen", "advertise", "operations"):
                yield command, source


def place(source, key):
    return {
        "flag": f"--{key.replace('_', '-')}",
        "file": f"actorkit.toml: {key}",
        "variable": f"ACTORKIT_{key.upper()}",
    }[source]


def cases(table, fast):
    for number, row in enumerate(table):
        marks = [pytest.mark.thorough] * (number not in fast)
        yield pytest.param(*row, id=f"{row[0]}-{number}", marks=marks)


@pytest.mark.parametrize(("key", "value", "expected", "commands"), list(cases(REFUSED, fast=(1, 14))))
def test_a_bad_value_is_refused_alike(run, key, value, expected, commands):
    messages = set()
    for command, source in ways(key, commands):
        outcome = run(command, source, key, value)
        assert outcome.status == 2, (command, source, outcome.output)
        assert place(source, key) in outcome.output, command
        assert expected in outcome.output, command
        assert os.listdir() == ["actorkit.toml"]
        message = outcome.output.removeprefix("Error: ").removeprefix("actorkit demo: ")
        messages.add("PLACE".join(message.strip().rsplit(place(source, key), 1)))
    assert len(messages) == 1


@pytest.mark.parametrize(("key", "value", "meant", "warning"), list(cases(ACCEPTED, fast=(0, 7))))
def test_an_untidy_value_means_the_same_everywhere(run, key, value, meant, warning):
    for command, source in ways(key, MEMBERS):
        outcome = run(command, source, key, value)
        assert outcome.status == 0, (command, source, outcome.output)
        found = outcome.arguments[key]
        if key == "journal":
            found = found.file.name
        assert found == meant, (command, source)
        warnings = [each for each in outcome.log if each["log_level"] == "warning"]
        assert len(warnings) == bool(warning), (command, source)
        for each in warnings:
            assert each["place"] == place(source, key)
            assert warning in each["why"]


@pytest.mark.parametrize(("key", "value", "expected"), list(cases(FOR_ANOTHER_MACHINE, fast=(0,))))
def test_check_only_warns_of_what_this_machine_lacks(run, key, value, expected):
    for command, source in ways(key, CHECKS):
        outcome = run(command, source, key, value)
        assert outcome.status == 0, (command, source, outcome.output)
        [warning] = [line for line in outcome.output.splitlines() if line.startswith("Warning: ")]
        assert place(source, key) in warning
        assert expected in warning


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("key", "value", "meant"), [("body_max_bytes", "64 MiB", 64 << 20), ("body_timeout_s", "0.5", 0.5)]
)
def test_a_limit_of_bodies_is_written_like_a_setting(run, monkeypatch, key, value, meant):
    given = []
    monkeypatch.setattr("actorkit.cli.api_server.Host", lambda system, options, rules: given.append(options))
    monkeypatch.setattr("actorkit.cli.api_server._asgi_server", lambda app, host: None)
    for source in SOURCES:
        assert run((*APPLICATION, "--check"), source, key, value).status == 0
        assert getattr(given.pop(), key) == meant


@pytest.mark.thorough
@pytest.mark.parametrize("command", [(*NODE, "--check"), (*API, "--check")])
def test_an_option_that_does_not_apply_is_refused_unless_it_is_a_variable(run, command):
    for key, value in [("root_path", "./data"), ("body_max_bytes", "10")]:
        outcome = run(command, "variable", key, value)
        assert outcome.status == 0
        assert [each["place"] for each in outcome.log] == [place("variable", key)]
    for source in ("flag", "file"):
        outcome = run(command, source, "body_max_bytes", "10")
        assert outcome.status == 2
        assert f"{place(source, 'body_max_bytes')} applies to" in outcome.output


@pytest.mark.thorough
def test_check_shows_a_connection_string_whatever_its_first_parameter_is(run):
    outcome = run((*NODE, "--check"), "flag", "journal", f"application_name=x host=127.0.0.1 password={SECRET}")
    assert "application_name=x host=127.0.0.1 password=***" in outcome.output


@pytest.mark.thorough
def test_a_command_without_the_option_needs_no_configuration_file(run):
    result = CliRunner().invoke(main, ["demo", "analytics", "--once"], env={"ACTORKIT_CONFIG": "missing.toml"})
    assert "There is no journal" in result.output


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["shop.db ", "${SHOP}.db"])
def test_a_journal_that_an_earlier_release_made_under_an_odd_name_stays_in_use(run, name):
    Path(name).touch()
    Path("shop.db").touch()
    for command, source in ways("journal", MEMBERS):
        outcome = run(command, source, "journal", f"sqlite:///{name}")
        assert outcome.arguments["journal"].file.name == name
    for source in SOURCES:
        assert run(("journal", "init"), source, "journal", f"sqlite:///{name}").status == 0
    assert Path(name).stat().st_size > 0
    assert Path("shop.db").stat().st_size == 0


@pytest.mark.thorough
@pytest.mark.parametrize("blank", ["", "\r", '""'])
def test_a_blank_variable_is_unset_but_turns_the_operations_port_off(run, blank):
    for command in STARTS:
        assert run(command, "variable", "journal", blank).arguments["journal"].file.name == "shop.db"
        assert run(command, "variable", "tls_key", blank).arguments["tls"] is None
    for command in STARTS:
        assert run(command, "variable", "operations", blank).arguments["operations"] == ""
    assert run(DEMO, "flag", "operations", blank).arguments["operations"] == ""


@pytest.mark.thorough
@pytest.mark.parametrize(
    "key", ["name", "advertise", "database", "modules", "api", "task", "schedules", "dependencies"]
)
def test_check_shows_no_record_of_a_secret_store(run, key):
    run(("node", "--check", *["json"] * (key != "modules")), "variable", key, RECORD)


@pytest.mark.thorough
def test_the_local_cluster_quotes_no_wrong_variable():
    result = CliRunner().invoke(main, ["demo"], env={"ACTORKIT_LOG_LEVEL": SECRET})
    assert result.exit_code == 2
    assert SECRET not in result.output


def test_the_demo_reads_the_settings_and_logs_what_it_does_not_read(run):
    outcome = run(DEMO, "variable", "persistence__keys_max", '"7"\r')
    assert outcome.arguments["settings"].persistence.keys_max == 7
    assert [each["variable"] for each in run(DEMO, "variable", "api", "shop:api").log] == ["ACTORKIT_API"]


async def test_a_program_builds_its_system_from_the_file_and_the_environment(tmp_path, monkeypatch):
    file = tmp_path / "actorkit.toml"
    file.write_text(
        f'journal = "sqlite:///{tmp_path}/shop.db"\nmodules = ["missing"]\nname = "file"\nadvertise = "127.0.0.1"\n'
        "[node]\nshards = 2\n[sharding]\ncalls_max = 6\n[worker]\nserve = ['gpu']\n"
    )
    monkeypatch.setenv("ACTORKIT_CONFIG", str(file))
    monkeypatch.setenv("ACTORKIT_SHARDING__ENTITIES_MAX", "7")
    monkeypatch.delenv("ACTORKIT_OPERATIONS", raising=False)
    with capture_logs() as log:
        system = system_from_config(name="argument")
    assert [each["options"] for each in log] == [[f"{file}: modules"]]
    async with system:
        assert system.node.name == "argument"
        assert system.store.shards == 2
        assert system.settings.sharding.calls_max == 6
        assert system.settings.sharding.entities_max == 7
        assert system.console_url == ""
        assert not system.clustering.remoting.address.endswith(":0")


def test_a_programs_own_store_and_settings_are_kept(run):

    with pytest.raises(ConfigurationError, match="ACTORKIT_JOURNAL"):
        system_from_config()
    Path("actorkit.toml").write_text("[sharding]\ncalls_max = 6\n")
    store = SqliteJournal("own.db")
    own = SystemSettings(sharding=ShardingSettings(calls_max=5, entities_max=7))
    system = system_from_config(Path("actorkit.toml"), journal=store, settings=own)
    assert system.store is store
    assert system.settings.sharding == ShardingSettings(calls_max=6, entities_max=7)


def test_a_short_lease_in_the_file_still_outlasts_two_lost_heartbeats(run):
    Path("actorkit.toml").write_text("[cluster]\nlease_s = 0.6\n")
    cluster = system_from_config("actorkit.toml", journal="memory://").settings.cluster
    assert cluster.lease_s == 0.6
    assert cluster.announce_s == pytest.approx(0.2)
