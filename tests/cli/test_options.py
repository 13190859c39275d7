"""Options for the same thing have the same name in every command."""

from datetime import UTC, datetime, timedelta

import click
import pytest
from click.testing import CliRunner

from actorkit.cli.main import main
from actorkit.cli.options import Duration
from examples.capacity_service.process.command_line import cli as demo

PLACES = ["--journal", "sqlite:///j.db", "--database", "sqlite:///d.db"]


def parsed(path, arguments):
    command = main
    for name in path.split():
        command = command.commands[name]
    return command.make_context(path, arguments).params


def commands(command=main, path="actorkit"):
    yield path, command
    for name, below in getattr(command, "commands", {}).items():
        yield from commands(below, f"{path} {name}")


@pytest.mark.parametrize(
    ("path", "arguments", "standard", "second"),
    [
        ("drain", ["n1", "--journal", "sqlite:///j.db"], "--timeout-s", "--within-s"),
        ("projection verify", ["a:B", *PLACES], "--every-s", "--every"),
        ("projection verify", ["a:B", *PLACES], "--delay-s", "--delay"),
        ("projection verify", ["a:B", *PLACES], "--lag-max-s", "--lag-max"),
        ("journal lag", ["a", "b"], "--lag-max-s", "--max-s"),
    ],
)
def test_a_second_spelling_means_the_same(path, arguments, standard, second):
    assert parsed(path, [*arguments, standard, "7"]) == parsed(path, [*arguments, second, "7"])
    assert parsed(path, [*arguments, standard, "7"]) != parsed(path, [*arguments])


@pytest.mark.parametrize(
    ("name", "rest"),
    [
        ("init", ["--shards", "4"]),
        ("backup", ["copy.db"]),
        ("restore", ["copy.db"]),
        ("drop-snapshots", ["pool"]),
        ("forget", ["pool", "Reserved"]),
        ("require", ["--standby"]),
    ],
)
def test_a_journal_argument_can_be_given_as_an_option(name, rest):
    url = "sqlite:///j.db"
    expected = parsed(f"journal {name}", [url, *rest])
    assert expected["url"] == url
    for given in (["--journal", url, *rest], [*rest, "--journal", url], [*rest, f"--journal={url}"]):
        assert parsed(f"journal {name}", given) == expected


@pytest.mark.parametrize(
    ("name", "standard", "second", "value"),
    [
        ("node", "--listen", "--remoting", "127.0.0.1:7"),
        ("analytics", "--every-s", "--every", "7"),
        ("replay", "--timeout-s", "--patience", "7"),
    ],
)
def test_the_demo_has_the_same_option_names(name, standard, second, value):
    def params(*given):
        found = demo.commands[name].make_context(name, list(given)).params
        return {key: found[key] for key in found.keys() & {"listen", "every", "patience"}}

    assert params(standard, value) == params(second, value) != params()


@pytest.mark.parametrize("variable", ["ACTORKIT_LISTEN", "ACTORKIT_REMOTING"])
def test_each_spelling_of_an_option_has_its_variable(variable, monkeypatch):
    monkeypatch.setenv(variable, "127.0.0.1:8")
    assert demo.commands["node"].make_context("node", []).params["listen"] == "127.0.0.1:8"


def test_older_than_takes_a_duration(monkeypatch):
    seen = []
    monkeypatch.setattr("actorkit.cli.runs.with_listing", lambda url, work: seen.append(work.args[0].started_before))
    earliest = datetime.now(UTC) - timedelta(hours=1.5)
    assert CliRunner().invoke(main, ["runs", "--journal", "x", "--older-than", "90m"]).exit_code == 0
    [before] = seen
    assert earliest <= before <= datetime.now(UTC) - timedelta(hours=1.5)


@pytest.mark.parametrize(("text", "seconds"), [("90s", 90), ("15m", 900), ("1.5H", 5400), (" 30 d", 30 * 86_400)])
def test_a_duration_has_a_unit(text, seconds):
    assert Duration().convert(text, None, None) == timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["", "12", "-1h", "nanh", "1w", "9" * 400 + "d"])
def test_anything_else_is_not_a_duration(text):
    with pytest.raises(click.BadParameter):
        Duration().convert(text, None, None)


def test_every_command_and_option_has_help():
    missing = [path for path, command in commands() if not command.help]
    missing += [
        f"{path} {option.opts[0]}"
        for path, command in commands()
        for option in command.params
        if isinstance(option, click.Option) and not option.help
    ]
    assert missing == []


def test_every_help_works_without_a_journal(monkeypatch):
    monkeypatch.delenv("ACTORKIT_JOURNAL", raising=False)
    for path, _ in commands():
        result = CliRunner().invoke(main, [*path.split()[1:], "--help"], prog_name="actorkit")
        assert result.exit_code == 0, result.output
        assert result.output.startswith(f"Usage: {path} ")


def test_a_subcommands_help_works_after_other_arguments_and_nothing_else_does(monkeypatch):
    monkeypatch.delenv("ACTORKIT_JOURNAL", raising=False)
    arguments = ["runs", "--workflow", "order", "fork", "order/1"]
    assert "Usage: main runs fork " in CliRunner().invoke(main, [*arguments, "--help"]).output
    refused = CliRunner().invoke(main, arguments)
    assert refused.exit_code == 2
    assert "--journal" in refused.output


@pytest.mark.parametrize("arguments", [["node", "shop"], ["worker", "shop", "--serve", "cpu"]])
def test_an_empty_variable_turns_the_operations_port_off(monkeypatch, arguments):
    def operations(*more):
        return parsed(arguments[0], [*arguments[1:], "--journal", "sqlite:///j.db", *more])["operations"]

    monkeypatch.delenv("ACTORKIT_OPERATIONS", raising=False)
    assert operations() == "127.0.0.1:9180"
    monkeypatch.setenv("ACTORKIT_OPERATIONS", "")
    assert operations() == ""
    assert operations("--operations", "127.0.0.1:7") == "127.0.0.1:7"
