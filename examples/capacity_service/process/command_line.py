"""The command line: ``actorkit demo``, or ``python -m examples.capacity_service`` in a clone."""

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import click
lazy from sqlalchemy.exc import SQLAlchemyError

from actorkit import logs
from actorkit.cli.node_options import check_journal
from actorkit.cli.node_options import env_option as option
from actorkit.errors import ActorkitError
from actorkit.log_writer import LogWriter
from examples.capacity_service.options import Seconds
from examples.capacity_service.process.local_cluster import run_local_cluster
from examples.capacity_service.process.node import journal_option, node, read_tokens, tokens_option
from examples.capacity_service.process.program import IN_A_CLONE, Program
from examples.capacity_service.replay.command import replay
lazy from examples.capacity_service.analytics import run as run_analytics

_LOG_LEVELS = click.Choice(("debug", "info", "warning", "error", "critical"), case_sensitive=False)
_LOG_LEVEL_HELP = "The lowest level that is logged. Lines are JSON unless stderr is a terminal."


@click.group()
def cli() -> None:
    """The capacity service: sells a limited capacity without ever overselling it.

    Without a command it runs `cluster`, which starts three nodes with HTTP on ports 8080 to 8082.
    """


@cli.command()
@option("--nodes", type=click.IntRange(1, 100), default=3, help="The number of nodes.")
@option(
    "--base-http",
    type=click.IntRange(1, 65535),
    default=8080,
    help="The first node's HTTP port. The other nodes use the ports after it.",
)
@journal_option
@tokens_option
@option("--log-level", type=_LOG_LEVELS, default="warning", help=_LOG_LEVEL_HELP)
@click.pass_obj
def cluster(
    program: Program | None, nodes: int, base_http: int, journal: str, http_tokens: Path | None, log_level: str
) -> None:
    """Start several nodes as processes on this machine.

    Ctrl-C or SIGTERM stops them all gracefully. A second signal stops them at once.
    """
    check_journal(journal)
    if http_tokens is not None:
        read_tokens(http_tokens)
        # The nodes inherit the variable, and the hints for the replay and for a restart show it.
        os.environ["ACTORKIT_HTTP_TOKENS"] = str(http_tokens.absolute())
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
@journal_option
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
    except SQLAlchemyError as error:
        raise click.ClickException(str(error)) from error


cli.add_command(node)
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
    except (ActorkitError, OSError) as error:
        click.echo(f"{program.error_prefix}: {' '.join(str(error).split())}", err=True)
        return 1
    except click.Abort:
        return 130
