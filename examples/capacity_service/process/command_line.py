"""The command line: ``actorkit demo``, or ``python -m examples.capacity_service`` in a clone."""

import asyncio
import atexit
import gc
import io
import re
import secrets
import signal
import socket
import sys
from collections.abc import Sequence
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource
lazy from sqlalchemy.exc import SQLAlchemyError

from actorkit import logs
from actorkit import run as run_loop
from actorkit.cli.node_options import (
    ConfigError,
    MemberCommand,
    check_http,
    check_journal,
    member_config_option,
    member_options,
    place_of,
    pop_member_options,
    report_checked,
    unknown_variables,
)
from actorkit.cli.node_options import env_option as option
from actorkit.errors import ActorkitError
from actorkit.log_writer import LogWriter
from examples.capacity_service.options import Seconds
from examples.capacity_service.process.local_cluster import run_local_cluster
from examples.capacity_service.process.node import CannotStart, Node, run_until_signal
from examples.capacity_service.process.program import IN_A_CLONE, Program
from examples.capacity_service.process.settings import Address, NodeSettings
from examples.capacity_service.replay.command import replay
lazy from examples.capacity_service.analytics import run as run_analytics

_JOURNAL_HELP = (
    "The journal's URL: sqlite:///RELATIVE, sqlite:////ABSOLUTE or postgresql://HOST/DATABASE. Nodes with the same "
    "journal form one cluster."
)
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_MISSPELLED_RATIO = 0.8
"""An unknown variable that is this similar to a known one is refused. The variables of other commands differ more."""
_LOG_LEVELS = click.Choice(("debug", "info", "warning", "error", "critical"), case_sensitive=False)
_LOG_LEVEL_HELP = "The lowest level that is logged. Lines are JSON unless stderr is a terminal."


@click.group()
def cli() -> None:
    """The capacity service: sells a limited capacity without ever overselling it.

    Without a command it runs `cluster`, which starts three nodes with HTTP on ports 8080 to 8082.
    """


def _default_name() -> str:
    host = re.sub(r"[^A-Za-z0-9_.-]", "-", socket.gethostname())[:50]
    return f"{host or 'node'}-{secrets.token_hex(3)}"


def _checked_name(name: str | None) -> str:
    if name is None:
        return _default_name()
    if _NAME.fullmatch(name) is None:
        raise ConfigError(f"{place_of('name')} must have 1 to 64 characters out of A-Z a-z 0-9 _ . -")
    return name


@cli.command(cls=MemberCommand)
@member_config_option
@option("--http", metavar="HOST:PORT", default="127.0.0.1:8080", help="The address on which to serve HTTP clients.")
@option("--journal", metavar="URL", default="sqlite:///capacity.db", help=_JOURNAL_HELP)
@option(
    "--shards",
    type=click.IntRange(1, 65536),
    default=256,
    help="The number of shards. It is fixed when the journal is created, and must be the same on all nodes.",
)
@option(
    "--http-tokens",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A file with one bearer token per line. Clients must send one of them. Without this option, the node "
    "listens only on loopback.",
)
@option(
    "--http-access",
    type=click.Choice(("auto", "proxy")),
    default="auto",
    help="With proxy, the node may listen beyond loopback without --http-tokens. Choose it only if all requests come "
    "through a proxy that authenticates them.",
)
@option(
    "--leave-delay-s",
    type=Seconds(0, 3600),
    default=0.0,
    help="Seconds for which a stopping node reports that it is not ready, for load balancers, before it hands off "
    "its shards.",
)
@option(
    "--request-deadline-s",
    type=Seconds(0, 3600, min_open=True),
    default=5.0,
    help="Seconds after which a request is answered with status 503 (not executed) or 504 (outcome unknown).",
)
@option(
    "--released-memory-s",
    type=Seconds(0, min_open=True, max=10 * 365 * 86_400),
    default=86_400.0,
    help="The minimum number of seconds for which released reservations are remembered.",
)
@option(
    "--keys-max",
    type=click.IntRange(0),
    default=0,
    help="The maximum number of idempotency keys that a pool takes in a day. 0 sets no limit.",
)
@option(
    "--console",
    type=click.Choice(("on", "read-only", "off")),
    default="on",
    help="Whether the operations port serves the web console at /console.",
)
@member_options
@click.pass_obj
def node(program: Program | None, /, log_level: str, check: bool, **options: Any) -> None:
    """Run one node until SIGTERM or SIGINT.

    On a signal the node hands off its shards and exits with status 0. A second signal stops it at once. Options and
    settings are read as `actorkit node` reads them, also from the environment and from the file of --config.
    """
    # A node that cannot start says one line and no more, so what it logs while it starts is held back until it has.
    early = io.StringIO()
    logs.configure(json=not sys.stderr.isatty(), level=log_level, stream=early)
    settings = _node_settings(options, program or IN_A_CLONE)
    if check:
        _check(settings)
        click.echo(early.getvalue(), err=True, nl=False)
        report_checked()
        return

    def announce(started: Node) -> None:
        # Whoever reads may have gone, which is no reason to stop.
        written = LogWriter(sys.stderr)
        written.write(early.getvalue())
        written.drain()
        logs.configure(json=not sys.stderr.isatty(), level=log_level)
        LogWriter(sys.stdout).write(f"{settings.name} serves http://{started.http_address}\n")

    # At its exit, Python would free the views object by object. In a deploy, the next node waits seconds for that.
    atexit.register(gc.freeze)
    try:
        run_loop(run_until_signal(settings, announce))
    except CannotStart as error:
        raise click.ClickException(str(error)) from error


def _check_variables() -> None:
    """Refuse a misspelled variable: without ``ACTORKIT_HTTP_TOKENS``, for example, the node would ask for no token."""
    for name, known in unknown_variables().items():
        if known is None:
            continue
        matcher = SequenceMatcher(a=known.removeprefix("ACTORKIT_"), b=name.upper().removeprefix("ACTORKIT_"))
        if matcher.ratio() >= _MISSPELLED_RATIO:
            raise ConfigError(f"The environment variable {name} is unknown. Rename it to {known}, or unset it.")


def _node_settings(options: dict[str, Any], program: Program) -> NodeSettings:
    _check_variables()
    member = pop_member_options(options)
    member["console"] = options.pop("console")
    check_http()
    system = member.pop("settings")
    if click.get_current_context().get_parameter_source("keys_max") is ParameterSource.DEFAULT:
        options["keys_max"] = system.persistence.keys_max
    return NodeSettings(
        name=_checked_name(member.pop("name")),
        http=Address.parse(options.pop("http")),
        journal=member.pop("journal"),
        system=system,
        member=member,
        program=program.hint(),
        **options,
    )


def _check(settings: NodeSettings) -> None:
    try:
        Node(settings)
    except CannotStart as error:
        raise click.ClickException(str(error)) from error


@cli.command()
@option("--nodes", type=click.IntRange(1, 100), default=3, help="The number of nodes.")
@option(
    "--base-http",
    type=click.IntRange(1, 65535),
    default=8080,
    help="The first node's HTTP port. The other nodes use the ports after it.",
)
@option("--journal", metavar="URL", default="sqlite:///capacity.db", help=_JOURNAL_HELP)
@option("--log-level", type=_LOG_LEVELS, default="warning", help=_LOG_LEVEL_HELP)
@click.pass_obj
def cluster(program: Program | None, nodes: int, base_http: int, journal: str, log_level: str) -> None:
    """Start several nodes as processes on this machine.

    Ctrl-C or SIGTERM stops them all gracefully. A second signal stops them at once.
    """
    check_journal(journal)
    log = LogWriter(sys.stderr)
    running = run_local_cluster(
        nodes, base_http, journal, lambda line: log.write(f"{line}\n"), program or IN_A_CLONE, log_level
    )
    try:
        status = asyncio.run(running)
    except ValueError as error:
        raise click.ClickException(str(error)) from error
    raise SystemExit(status)


@cli.command()
@option("--journal", metavar="URL", default="sqlite:///capacity.db", help=_JOURNAL_HELP)
@click.option(
    "--database", metavar="URL", default="sqlite:///analytics.db", help="The URL of the database for the table."
)
@click.option(
    "--parquet",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("states"),
    help="The directory for the daily Parquet files.",
)
@click.option(
    "--every-s",
    "--every",
    "every",
    type=Seconds(1, 86_400),
    default=60.0,
    help="Seconds between updates of the Parquet files.",
)
@click.option("--once", is_flag=True, help="Exit once the existing events have been written.")
def analytics(journal: str, database: str, parquet: Path, every: float, once: bool) -> None:
    """Export every pool state to a table and to Parquet.

    Runs until SIGTERM or SIGINT. It is safe to run while nodes are running.
    """
    # The first use of the name imports the packages that only this command needs: see docs/tutorials/analytics.md.
    try:
        export = run_analytics
    except ModuleNotFoundError as error:
        raise click.ClickException(
            f"This command needs the package {error.name}. Install it with: pip install 'sqlalchemy[asyncio]' duckdb"
        ) from error
    logs.configure(level="WARNING")
    check_journal(journal)
    try:
        asyncio.run(export(journal, database, parquet, every, once, click.echo))
    except (ActorkitError, SQLAlchemyError, OSError) as error:
        raise click.ClickException(str(error)) from error


cli.add_command(replay)


def main(arguments: Sequence[str] | None = None, program: Program = IN_A_CLONE) -> int:
    """Errors are one line on stderr, and a status other than 0."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    if not given or (given[0].startswith("-") and given[0] != "--help"):
        given.insert(0, "cluster")
    if given[0] == "replay":
        # Signals end the servers with status 0, but an interrupted replay has not passed.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    try:
        return int(cli.main(given, prog_name=program.name, standalone_mode=False, obj=program) or 0)
    except click.ClickException as error:
        click.echo(f"{program.error_prefix}: {' '.join(error.format_message().split())}", err=True)
        return error.exit_code
    except click.Abort:
        return 130
