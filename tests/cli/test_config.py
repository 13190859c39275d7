"""The configuration file and the ``ACTORKIT_`` variables, up to the moment at which a member would start."""

import asyncio
import json
import math
import os
import sys
from functools import reduce
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from actorkit import SystemSettings
from actorkit.cli.config import Config
from actorkit.cli.config_file import ConfigError, read_entries, variable_of
from actorkit.cli.config_values import settings_in
from actorkit.cli.main import main
from actorkit.cli.serving import CommandSystem
from actorkit.journal.settings import PostgresSettings, SqliteSettings
from actorkit.sharding.settings import ShardingSettings

START = 'journal = "sqlite:///shop.db"\nmodules = ["json"]\n'
SECRET = "hunter2"
FILE = Path("actorkit.toml")


class Member:
    """Runs a command, and keeps what it would have started."""

    def __init__(self):
        self.arguments = None

    def __call__(self, text, *arguments, command="node", **variables):
        if isinstance(text, str):
            text = text.encode()
        FILE.write_bytes(text)
        self.arguments = None
        with capture_logs() as self.log:
            return CliRunner().invoke(main, [command, "--config", str(FILE), *arguments], env=variables)

    def settings(self, text="", **variables):
        result = self(START + text, **variables)
        assert result.exit_code == 0, result.output
        return self.arguments["settings"]


@pytest.fixture
def member(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    for name in [name for name in os.environ if name.startswith("ACTORKIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr("actorkit.logs.configure", lambda **_: None)
    # Other tests have defined entity classes with equal names.
    monkeypatch.setattr("actorkit.cli.node._entity_types", list)
    member = Member()

    def system(**arguments):
        member.arguments = arguments
        return CommandSystem(**arguments)

    for command in ("node", "worker"):
        monkeypatch.setattr(f"actorkit.cli.{command}.CommandSystem", system)
    monkeypatch.setattr("actorkit.cli.node._serve", AsyncMock())
    monkeypatch.setattr("actorkit.cli.node.run", asyncio.run)
    monkeypatch.setattr("actorkit.cli.worker.run", lambda serving: serving.close())
    return member


def test_steps_may_get_no_time_to_stop_but_sharded_actors_need_some_to_save(member):
    assert member.settings("[workflows]\nstop_timeout_s = 0").workflows.stop_timeout_s == 0
    assert "above 0" in member(START + "[sharded]\nstop_timeout_s = 0").output


def test_a_node_takes_its_options_and_settings_from_the_file(member):
    text = 'name = "n1"\nshards = 8\n[sharding]\npassivate_after_s = 600\n[sqlite]\npayload_max_bytes = "512 KiB"\n'
    assert member.settings(text) == SystemSettings(sharding=ShardingSettings(passivate_after_s=600))
    assert member.arguments["name"] == "n1"
    assert member.arguments["shards"] == 8
    assert member.arguments["journal"].capabilities.payload_max_bytes == 512 << 10
    assert member.log == []


def test_the_command_line_beats_the_environment_which_beats_the_file(member):
    text = START + 'name = "file"\n'
    member(text, "--name", "typed", ACTORKIT_NAME="variable")
    assert member.arguments["name"] == "typed"
    member(text, ACTORKIT_NAME="variable")
    assert member.arguments["name"] == "variable"
    member(text, ACTORKIT_NAME="")
    assert member.arguments["name"] == "file"


def test_a_variable_replaces_one_setting_and_leaves_the_rest_of_its_table(member):
    text = "[sharding]\npassivate_after_s = 600\nentities_max = 5\ncalls_max = 6\n"
    found = member.settings(text, ACTORKIT_SHARDING__ENTITIES_MAX="7", ACTORKIT_SHARDING__CALLS_MAX="")
    assert found.sharding == ShardingSettings(passivate_after_s=600, entities_max=7, calls_max=6)


def test_the_environment_alone_is_enough(member):
    variables = {"ACTORKIT_MODULES": "json csv", "ACTORKIT_JOURNAL": "memory://", "ACTORKIT_CLUSTER__LEASE_S": "9"}
    assert CliRunner().invoke(main, ["node"], env=variables).exit_code == 0
    assert member.arguments["settings"].cluster.lease_s == 9


def test_a_variable_that_means_off_when_empty_beats_the_file(member):
    member(START + 'operations = "127.0.0.1:7"\n', ACTORKIT_OPERATIONS="")
    assert member.arguments["operations"] == ""


def test_nodes_and_workers_share_a_file(member):
    text = START + 'shards = 8\nname = "any"\n[cluster]\nlease_s = 9\n[worker]\nserve = ["gpu=2"]\nname = "w"\n'
    text += "[node.sharding]\ncalls_max = 4\n"
    shown = member(text, "--check", command="worker").output
    assert "serve = gpu=2  (actorkit.toml)" in shown
    assert member.arguments["name"] == "w"
    assert member.arguments["settings"].cluster.lease_s == 9
    assert member.arguments["settings"].sharding.calls_max != 4
    assert "serve" not in member(text, "--check").output
    assert member.arguments["name"] == "any"
    assert member.arguments["settings"].sharding.calls_max == 4


def test_other_commands_take_the_journal_from_the_file(member):
    # Only nodes and workers know all keys.
    FILE.write_text(START + 'http_tokens = "tokens"\n')

    def output(*arguments, **variables):
        result = CliRunner().invoke(main, arguments, env=variables)
        assert result.exit_code == 0, result.output
        return result.stdout

    assert "4 shards" in output("journal", "init", "--shards", "4", "--config", str(FILE))
    assert "2 shards" in output("journal", "init", "sqlite:///other.db", "--shards", "2", ACTORKIT_CONFIG=str(FILE))
    assert len(json.loads(output("shards", "--json", ACTORKIT_CONFIG=str(FILE)))["shards"]) == 4
    other = output("shards", "--json", "--config", str(FILE), ACTORKIT_JOURNAL="sqlite:///other.db")
    assert len(json.loads(other)["shards"]) == 2
    assert "ready" in output("journal", "check", "--config", str(FILE))
    output("runs", "--config", str(FILE))
    output("journal", "backup", "copy.db", ACTORKIT_CONFIG=str(FILE))
    assert Path("copy.db").exists()
    assert CliRunner().invoke(main, ["journal", "restore", "copy.db", "--config", str(FILE)]).exit_code == 2


@pytest.mark.parametrize(
    ("text", "key", "expected"),
    [
        ("jurnal = 1", "jurnal", "Did you mean journal?"),
        ('tasks = ["a:b"]', "tasks", "Did you mean task?"),
        ("passivate_after_s = 1", "passivate_after_s", "Did you mean sharding.passivate_after_s?"),
        ("[shardng]\n\npassivate_after_s = 1", "shardng.passivate_after_s", "Did you mean sharding.passivate_after_s?"),
        ("[sharding]\nlease_s = 9", "sharding.lease_s", "Did you mean cluster.lease_s?"),
        ('[sharding]\napi = "a:b"', "sharding.api", "above the first"),
        ("sharding = 5", "sharding", "[sharding]"),
        ("[[sharding]]\ncalls_max = 1", "sharding", "[sharding]"),
        ('serve = ["gpu"]', "serve", "[worker]"),
        ("check = true", "check", "unknown"),
        ('operations = "127.0.0.1:0"\noperations_access = "token"', "operations_access", "remove the key"),
        ("leave-delay-s = 1", "leave-delay-s", "Did you mean leave_delay_s?"),
        ('remoting = "127.0.0.1:7"', "remoting", "takes no value"),
        ("shards = 2.5", "shards", "whole number from 1 to 65536"),
        ("shards = true", "shards", "whole number"),
        ("leave_delay_s = nan", "leave_delay_s", "seconds"),
        ("name = 5", "name", "text"),
        ("task = [\n  1,\n]", "task", "list"),
        ('console = "yes"', "console", "on, read-only, off"),
        ('listen = "9080"', "listen", "host:port"),
        ('api = "json:missing"', "api", "no function"),
        ('api = "nowhere:api"', "api", "no module nowhere"),
        ('projections = "json:loads"', "projections", "--database"),
        ('tls_key = "actorkit.toml"', "tls_key", "together"),
        ('[sharding]\npassivate_after_s = "10m"', "sharding.passivate_after_s", "seconds"),
        ("[sharding]\npassivate_after_s = -1", "sharding.passivate_after_s", "from 0"),
        ("[sharding]\npassivate_after_s = nan", "sharding.passivate_after_s", "from 0"),
        ("[sharding]\ncalls_max = 0", "sharding.calls_max", "from 1"),
        ("[sharding]\ncalls_max = true", "sharding.calls_max", "whole number"),
        ('[sharding]\ncalls_max = "10.000"', "sharding.calls_max", "whole number"),
        ("[sharding]\ncalls_max = 10.000", "sharding.calls_max", "whole number"),
        ('[sharding]\nentities_max_bytes = "1 GB"', "sharding.entities_max_bytes", "64 MiB"),
        ("postgres = { archive = { waiting_max = 1.5 } }", "postgres.archive.waiting_max", "whole number"),
        ("[workflows]\ninterruptions_max = 2", "workflows.interruptions_max", "at least 3"),
        ('[workflows]\npools = "all"', "workflows.pools", "auto, workers, local"),
        ('[actors.supervision]\ndecider = "stop"', "actors.supervision.decider", "Python"),
    ],
)
def test_a_mistake_in_the_file_is_named_with_its_key(member, text, key, expected):
    result = member(START + text)
    assert result.exit_code in (1, 2)
    assert f"actorkit.toml: {key}" in result.stderr
    assert expected in result.stderr
    assert list(Path().iterdir()) == [FILE]


@pytest.mark.parametrize("text", ["name = n1", "name = \u201cn1\u201d", "modules = []"])
def test_invalid_toml_is_named_with_its_line(member, text):
    result = member(f"{START}{text}\n")
    assert result.exit_code == 2
    assert "actorkit.toml is not valid TOML" in result.stderr
    assert "line 3" in result.stderr


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("ACTORKIT_SHARDS", "many"),
        ("ACTORKIT_JOURNAL", "shop.db"),
        ("ACTORKIT_REMOTING", "9080"),
        ("ACTORKIT_SHARDING__CALLS_MAX", "1,000"),
        ("ACTORKIT_SHARDING__SHED_LOAD", "maybe"),
        ("ACTORKIT_POSTGRES__ARCHIVE__WAITING_MAX", "-1"),
    ],
)
def test_a_wrong_variable_is_named(member, variable, value):
    result = member(START + "shards = 8", **{variable: value})
    assert result.exit_code in (1, 2)
    assert variable in result.stderr
    assert "actorkit.toml" not in result.stderr


def test_a_wrong_option_is_not_blamed_on_the_file_and_a_right_one_hides_a_wrong_variable(member):
    result = member(START + "shards = 8", "--shards", "many", ACTORKIT_SHARDS="8")
    assert "--shards" in result.stderr
    assert "actorkit.toml" not in result.stderr
    assert member(START, "--shards", "8", ACTORKIT_SHARDS="many").exit_code == 0


def test_an_unknown_variable_is_logged_and_the_node_starts(member):
    member.settings(ACTORKIT_SHARDING_CALLS_MAX="5", ACTORKIT_ZZZ=SECRET, ACTORKIT_DATABASE="sqlite:///reports.db")
    assert {each["variable"]: each["did_you_mean"] for each in member.log} == {
        "ACTORKIT_SHARDING_CALLS_MAX": "ACTORKIT_SHARDING__CALLS_MAX",
        "ACTORKIT_ZZZ": None,
    }
    assert SECRET not in str(member.log)


@pytest.mark.parametrize("service", ["ACTORKIT", "ACTORKIT_OPERATIONS", "ACTORKIT_HTTP", "ACTORKIT_SHARDING_"])
def test_the_variables_of_a_kubernetes_service_mean_nothing(member, service):
    names = [
        "PORT",
        "SERVICE_HOST",
        "SERVICE_PORT",
        "SERVICE_PORT_HTTP",
        "PORT_80_TCP",
        "PORT_80_TCP_ADDR",
        "PORT_53_UDP_PROTO",
    ]
    assert member.settings(**{f"{service}_{name}": "tcp://127.0.0.1:80" for name in names}) == SystemSettings()
    assert member.log == []


@pytest.mark.parametrize(
    "text",
    [
        f'journal = "postgresql://u:{SECRET}@127.0.0.1:1/shop"',
        f'journal = "host=127.0.0.1 password={SECRET}"',
        f'journal = "postgres:/u:{SECRET}@127.0.0.1:1/shop"',
        f'journal = ["postgresql://u:{SECRET}@127.0.0.1:1/shop"]',
        f"journal = postgresql://u:{SECRET}@127.0.0.1:1/shop",
        f'journal = "memory://"\ndatabase = "postgresql://u:{SECRET}@127.0.0.1:1/shop"',
        f'journal = "memory://"\npassword = "{SECRET}"',
        f'journal = "memory://"\ntls_key = "-----BEGIN PRIVATE KEY-----{SECRET}"',
        f'journal = "memory://"\npostgres.connections_max = "{SECRET}"',
        f'journal = "postgresql://127.0.0.1:1/shop"\njournal_password_file = "{SECRET}"',
        f'journal = "postgresql://127.0.0.1:1/shop"\njournal_password_function = "{SECRET}"',
        f'journal = "memory://"\njournal_password_file = "{SECRET}"',
    ],
)
@pytest.mark.thorough
def test_no_secret_is_printed(member, text):
    for arguments in (["json", "--check"], ["--help"]):
        result = member(text, *arguments)
        assert isinstance(result.exception, SystemExit | None)
        assert result.output
        assert SECRET not in result.output + str(member.log)


SAVED = START + '# Grüße\nname = "n1"\ntask = [\n]\n\n[sharding]\ncalls_max = 5\n'


@pytest.mark.parametrize(
    "data",
    [
        SAVED.replace("\n", "\r\n").encode("utf-8-sig"),
        SAVED.replace("\n", "\r").encode(),
        SAVED.rstrip().encode(),
    ],
    ids=["bom-crlf", "cr", "no-last-newline"],
)
def test_files_as_people_save_them_read_alike(member, data):
    shown = member(data, "--check").output
    assert "name = n1  (actorkit.toml)" in shown
    assert "sharding.calls_max = 5  (actorkit.toml)" in shown


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32", "cp1252"])
def test_another_encoding_is_refused_with_the_remedy(member, encoding):
    result = member(SAVED.encode(encoding))
    assert result.exit_code == 2
    assert "UTF-8" in result.stderr
    Path("password").write_text(f"{SECRET}ü", encoding)
    result = member(f'journal = "{BARE}"\njournal_password_file = "password"', "json")
    assert result.exit_code == 2
    assert "UTF-8" in result.stderr
    assert SECRET not in result.stderr


def test_a_file_that_cannot_be_read_is_named(member):
    assert "line 3" in member((START + 'name = "Köln"').encode("cp1252")).stderr
    for name in ("missing.toml", "."):
        result = CliRunner().invoke(main, ["node"], env={"ACTORKIT_CONFIG": name})
        assert result.exit_code == 2
        assert str(Path(name).absolute()) in result.stderr


@pytest.mark.parametrize(
    ("key", "written", "expected"),
    [
        ("sharding.calls_max", "1e6", 1_000_000),
        ("sharding.calls_max", "10_000", 10_000),
        ("sharding.entities_max_bytes", "5.36870912e+08", 512 << 20),
        ("sharding.shed_load", "false", False),
        ("sharding.calls_max", "inf", sys.maxsize),
        ("sharding.passivate_after_s", "inf", math.inf),
        ("sharding.entities_max_bytes", '"1.5Gi"', 3 << 29),
        ("persistence.snapshot_every_events", "0", 0),
        ("actors.handler_limit_s", '"none"', None),
        ("remoting.wire.message_max_bytes", "2_000_000", 2_000_000),
    ],
)
def test_a_value_means_the_same_in_the_file_and_in_a_variable(member, key, written, expected):
    from_file = member.settings(f"{key} = {written}")
    assert from_file == member.settings(**{variable_of(key.split(".")): written.strip('"') + "\n"})
    value = reduce(getattr, key.split("."), from_file)
    assert value == expected
    assert type(value) is type(expected)


def test_a_new_setting_needs_no_edit(member):
    class Inner(msgspec.Struct, frozen=True):
        pause_s: float | None = 1.0

    class Outer(msgspec.Struct, frozen=True):
        inner: Inner = Inner()

    assert Config({}, {"ACTORKIT_INNER__PAUSE_S": "2"}).settings(Outer()) == Outer(Inner(2.0))


def test_every_setting_but_a_function_can_be_set():
    groups = [SystemSettings(), PostgresSettings(), SqliteSettings()]
    found = [(key, setting) for group in groups for key, setting in settings_in(group)]
    assert [key for key, setting in found if not setting.expected] == [("actors", "supervision", "decider")]
    for key, setting in found:
        if isinstance(setting.default, int | float):
            assert setting.default >= setting.minimum, key


# The other settings have rules that involve several fields.
NUMBERS = [
    key
    for key, setting in settings_in(SystemSettings())
    if setting.kind in (int, float) and key[0] != "cluster" and not {"supervision", "message_max_bytes"} & set(key)
]
LAYERS = st.dictionaries(st.sampled_from(NUMBERS), st.integers(3, 10**12), max_size=6)
GENERATED = settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


@pytest.mark.thorough
@GENERATED
@given(
    LAYERS, LAYERS, st.booleans(), st.sampled_from(["\n", "\r\n"]), st.sampled_from(["utf-8", "utf-8-sig"]), st.data()
)
def test_generated_layers_merge_like_dicts(member, in_file, in_environment, with_tables, end, encoding, data):
    lines = START.splitlines()
    table = ()
    for key, value in sorted(in_file.items(), key=lambda item: item[0][:-1]):
        lines += data.draw(st.lists(st.sampled_from(["", "# [cluster]", "  # a = '''"]), max_size=2))
        if with_tables and key[:-1] != table:
            table = key[:-1]
            lines.append(f"[{'.'.join(table)}]  # a table")
        lines.append(f"{'.'.join(key[len(table) :])} = {value:_}")
    variables = {variable_of(key): str(value) for key, value in in_environment.items()}
    shown = member(end.join(lines).encode(encoding), "--check", **variables).output
    for key, setting in settings_in(SystemSettings()):
        expected = (in_file | in_environment).get(key, setting.default)
        assert reduce(getattr, key, member.arguments["settings"]) == expected
    for key in in_file.keys() - in_environment.keys():
        assert f"{'.'.join(key)} = {in_file[key]}  (actorkit.toml)" in shown


PIECES = ["[", "]", "[[", "]]", "{", "}", "a", "b", "a-b", "a_b", ".", " = ", "1", '"', "'''", "\n", ",", "#", "\0"]
STATEMENTS = ["[a]", "[[b]]", "[b.c]", "[a.d]", "e = [\n[1],\n]", "f = '''\n[a]\n'''", "g.h = {i = {}}", "j = 1.000"]


@pytest.mark.thorough
@settings(GENERATED, max_examples=400)
@given(st.lists(st.sampled_from(PIECES)).map("".join) | st.lists(st.sampled_from(STATEMENTS)).map("\n".join))
def test_any_text_is_read_or_refused_with_the_files_name(member, text):
    FILE.write_text(text)
    try:
        places = [each.place for each in read_entries(FILE).values()]
    except ConfigError as error:
        places = [error.message]
    assert all(place.startswith(str(FILE)) for place in places)


def operator(*arguments, **variables):
    return CliRunner().invoke(main, [*arguments, "--config", str(FILE)], env=variables)


@pytest.mark.parametrize(
    ("text", "arguments", "variables", "expected"),
    [
        ("shards = 8", [], {}, 8),
        ("shards = 8\n[node]\nshards = 4", [], {}, 4),
        ("[node]\nshards = 4", [], {"ACTORKIT_SHARDS": "16"}, 16),
        ("shards = 8", ["--shards", "2"], {"ACTORKIT_SHARDS": "16"}, 2),
        ("shards = 8", ["sqlite:///other.db"], {}, 256),
    ],
)
def test_a_journal_is_created_with_the_shards_that_its_nodes_expect(member, text, arguments, variables, expected):
    FILE.write_text(START + text)
    assert f"has {expected} shards" in operator("journal", "init", *arguments, **variables).stdout


def test_a_wrong_number_of_shards_creates_no_journal(member):
    FILE.write_text(START + 'shards = "many"')
    assert "actorkit.toml: shards" in operator("journal", "init").stderr
    assert not Path("shop.db").exists()


BARE = "postgresql://u@127.0.0.1:1/shop"
WITH_OWN = "postgresql://u:own@127.0.0.1:1/shop"


@pytest.mark.parametrize(
    ("text", "variables", "expected"),
    [
        (f'journal = "{WITH_OWN}"\njournal_password_file = "first"', {}, "first"),
        ('journal_password_file = "first"', {"ACTORKIT_JOURNAL": BARE}, "first"),
        # The Compose and Kubernetes files give such a URL, and mount no password file.
        ('journal_password_file = "missing"', {"ACTORKIT_JOURNAL": WITH_OWN}, None),
        ('journal_password_function = "os:getcwd"', {"ACTORKIT_JOURNAL": WITH_OWN}, None),
        ("", {"ACTORKIT_JOURNAL": WITH_OWN, "ACTORKIT_JOURNAL_PASSWORD_FILE": "second"}, "second"),
        (
            f'journal = "{BARE}"\njournal_password_function = "os:getcwd"',
            {"ACTORKIT_JOURNAL_PASSWORD_FILE": "second"},
            "second",
        ),
    ],
)
@pytest.mark.thorough
def test_the_highest_layer_gives_the_password(member, monkeypatch, text, variables, expected):
    for name in ("first", "second"):
        Path(name).write_text(name)
    sources = []
    store = Config.store

    def recording_store(config, url, password):
        sources.append(password)
        return store(config, "memory://", None)

    monkeypatch.setattr(Config, "store", recording_store)
    assert member(text, "json", **variables).exit_code == 0
    operator("members", **variables)
    assert [each and each() for each in sources] == [expected, expected]

    member(text, "json", "--journal", WITH_OWN, **variables)
    assert sources[2] is None


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('database = "sqlite:///${STAGE}.db"', "does not expand"),
        ('http = "127.0.0.1:0"', "api ="),
        ("grace_s = nan", "a number"),
        ("persistence.deadline_default_s = inf", "finite"),
        ("cluster.lease_s = inf", "finite"),
        ("persistence.deadline_default_s = 0", "above 0"),
        ("sharding.drain_timeout_s = 0", "above 0"),
        ("readmodel.round_s = 0", "above 0"),
    ],
)
def test_a_value_that_cannot_do_what_it_says_is_refused(member, line, expected):
    result = member(START + line, "--check")
    assert result.exit_code == 2
    assert f"actorkit.toml: {line.partition(' ')[0]}" in result.stderr
    assert expected in result.stderr


@pytest.mark.parametrize("table", ["remoting", "node.remoting", "worker.remoting"])
def test_all_removed_settings_are_named_at_once(member, table):
    text = f"{START}persistence.convoys = false\n[{table}]\nconnect_timeout_s = 9\n"
    result = member(text, "--check", ACTORKIT_SQLITE__ARCHIVE__READS_MAX="2")
    assert result.exit_code == 2
    assert "no longer settings" in result.stderr
    assert "actorkit.toml: persistence.convoys" in result.stderr
    assert f"actorkit.toml: {table}.connect_timeout_s" in result.stderr
    assert "ACTORKIT_SQLITE__ARCHIVE__READS_MAX" in result.stderr
    assert "Did you mean" not in result.stderr


def test_an_operators_command_names_a_removed_setting_too(member):
    FILE.write_text('journal = "sqlite:///shop.db"\npostgres.long_timeout_s = 86400\n')
    result = CliRunner().invoke(main, ["journal", "init", "--config", str(FILE)])
    assert result.exit_code == 2
    assert "actorkit.toml: postgres.long_timeout_s" in result.stderr
    assert list(Path().iterdir()) == [FILE]


def test_the_removed_directory_of_lock_files_names_its_variable(member):
    """An empty value has turned the files off, so it must not count as unset."""
    for result in (member(START + 'postgres.lock_directory = ""'), member(START, ACTORKIT_POSTGRES__LOCK_DIRECTORY="")):
        assert result.exit_code == 2
        assert "ACTORKIT_LOCK_DIRECTORY" in result.stderr


def test_a_port_number_is_not_taken_for_a_variable_of_kubernetes(member):
    member.settings(ACTORKIT_HTTP_PORT="9000")
    assert [each["variable"] for each in member.log] == ["ACTORKIT_HTTP_PORT"]
