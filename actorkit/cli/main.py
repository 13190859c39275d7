"""All commands in one place."""

from __future__ import annotations

import errno
from typing import Any

import click

from actorkit import __version__
from actorkit._util.terminal import printable
from actorkit.cli.console import console
from actorkit.cli.demo import demo
from actorkit.cli.diff import diff
from actorkit.cli.entities import entities, history
from actorkit.cli.erasure import erase, erasures
from actorkit.cli.journal import journal
from actorkit.cli.limits import limits
from actorkit.cli.messages import messages
from actorkit.cli.node import node
from actorkit.cli.nodes import drain, members, shards, top
from actorkit.cli.projections import letters, projection
from actorkit.cli.runs import runs
from actorkit.cli.schedules import schedules
from actorkit.cli.trace import trace
from actorkit.errors import ActorkitError

__all__ = ["main"]


class _Commands(click.Group):
    """Ends with one line after an error of ours, and where what is printed cannot be written, as on a full disk."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.ClickException as error:
            if (safe := printable(error.message, keep_newlines=True)) == error.message:
                raise
            escaped = click.UsageError(safe) if isinstance(error, click.UsageError) else click.ClickException(safe)
            raise escaped from error
        except ActorkitError as error:
            raise click.ClickException(printable(str(error), keep_newlines=True)) from error
        except OSError as error:
            if error.errno == errno.EPIPE:
                raise  # whoever reads has had enough, which click knows
            raise click.ClickException(printable(str(error))) from error


@click.group(cls=_Commands)
@click.version_option(__version__, prog_name="actorkit", message="%(prog)s %(version)s")
def main() -> None:
    """Run actorkit nodes, and inspect and operate a cluster.

    Commands find the cluster through its journal. Give the journal's URL with --journal or ACTORKIT_JOURNAL.
    """


for command in (
    node,
    demo,
    console,
    members,
    shards,
    drain,
    top,
    entities,
    history,
    trace,
    messages,
    runs,
    schedules,
    limits,
    projection,
    letters,
    journal,
    diff,
    erase,
    erasures,
):
    main.add_command(command)
