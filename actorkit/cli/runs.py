"""``actorkit runs``: the runs of workflows."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import NamedTuple

import click

from actorkit import logs
from actorkit.cli.opened import journal_option, print_table, shown_time, table_of, with_journal
from actorkit.errors import Rejected
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import RunEntry, Store
from actorkit.node import ActorSystem
from actorkit.workflow.history import Phase

__all__ = ["runs"]

_PAGE = 1_000
_FOR_PEOPLE = (Phase.REFUSED, Phase.STUCK)
_SHOWN_MAX = 1_000
_ANSWERS_AT_ONCE = 100

_runs = click.argument("names", metavar="[RUN]...", nargs=-1)
_held = click.option("--held", is_flag=True, help="Those that cannot go on with the code of now.")
_failed = click.option("--failed", is_flag=True, help="Those that were refused, and those that could not be undone.")
_step = click.option("--step", help="Only those at this step, such as Wallet.hold.")
_older = click.option("--older", type=float, metavar="HOURS", help="Only those that have begun so long ago.")


@click.group("runs", invoke_without_command=True)
@journal_option
@_held
@_failed
@_step
@_older
@click.pass_context
def runs(context: click.Context, journal: str, held: bool, failed: bool, step: str | None, older: float | None) -> None:
    """Shows the runs of workflows.

    These are the ones that are asked for, or else how many there are.
    """
    context.obj = _Wanted(journal, _phases(held, failed), step, older)
    if context.invoked_subcommand is None:
        with_journal(journal, partial(_show_runs, context.obj))


@runs.command("retry")
@_runs
@click.pass_obj
def retry_runs(wanted: _Wanted, names: tuple[str, ...]) -> None:
    """Has held runs tried again: these, as transfer/t-17, or all that match, as in `actorkit runs --held retry`."""
    _tell_runs(wanted, names, "go_on", "to be tried again")


@runs.command("cancel")
@_runs
@click.pass_obj
def cancel_runs(wanted: _Wanted, names: tuple[str, ...]) -> None:
    """Has runs end, and what they have done undone: these, or all that match."""
    _tell_runs(wanted, names, "cancel", "cancelled")


class _Wanted(NamedTuple):
    """The runs that are asked for."""

    journal: str
    phases: tuple[str, ...]
    step: str | None
    older_h: float | None

    @property
    def chooses(self) -> bool:
        return bool(self.phases) or self.step is not None or self.older_h is not None


def _phases(held: bool, failed: bool) -> tuple[str, ...]:
    return ((Phase.HELD,) if held else ()) + (_FOR_PEOPLE if failed else ())


async def _show_runs(wanted: _Wanted, store: Store) -> None:
    if not wanted.chooses:
        table = table_of("workflow", "phase", "runs")
        for (workflow, phase), count in sorted((await store.count_runs()).items()):
            table.add_row(workflow, phase, str(count))
        print_table(table)
        return
    table = table_of("run", "phase", "step", "tries", "begun", "why")
    async for run in _matching(wanted, store):
        if table.row_count == _SHOWN_MAX:
            table.caption = f"There are more than these {_SHOWN_MAX:,}: choose by --step or --older."
            break
        table.add_row(run.stream, run.phase, run.step, str(run.tries or ""), shown_time(run.begun_us), run.why)
    print_table(table)


async def _matching(wanted: _Wanted, store: Store) -> AsyncIterator[RunEntry]:
    until_us = None if wanted.older_h is None else int((time.time() - wanted.older_h * 3600) * 1e6)
    for workflow, phase in sorted(await store.count_runs()):
        if wanted.phases and phase not in wanted.phases:
            continue
        after: tuple[str, int, str] | None = None
        while page := await store.read_runs(
            workflow, phase, step=wanted.step, until_us=until_us, after=after, limit=_PAGE
        ):
            for run in page:
                yield run
            after = page[-1].step, page[-1].begun_us, page[-1].stream


def _tell_runs(wanted: _Wanted, names: tuple[str, ...], command: str, done: str) -> None:
    """Has runs do something, and says which ones have refused. Their nodes have to be up."""
    if bool(names) == wanted.chooses:
        raise click.UsageError(
            "give runs, such as transfer/t-17, or say which ones, as in `actorkit runs --held retry`"
        )
    for name in names:
        if "/" not in name:
            raise click.UsageError(f"{name!r} names no run: give the workflow, too, as in transfer/t-17")

    async def work(store: Store) -> None:
        streams = names or [run.stream async for run in _matching(wanted, store)]
        refused: list[str] = []
        # That this node comes and goes concerns nobody.
        logs.configure(level="ERROR")
        async with ActorSystem(wanted.journal, owns=False) as system:
            for begin in range(0, len(streams), _ANSWERS_AT_ONCE):
                asked = streams[begin : begin + _ANSWERS_AT_ONCE]
                answers = await asyncio.gather(
                    *(_tell(system, stream, command) for stream in asked),
                    return_exceptions=True,
                )
                refused += [f"{name}: {error}" for name, error in zip(asked, answers, strict=True) if error is not None]
        click.echo(f"{len(streams) - len(refused)} {done}")
        if refused:
            raise click.ClickException("\n".join(["not these:", *refused]))

    with_journal(wanted.journal, work)


async def _tell(system: ActorSystem, stream: str, command: str) -> None:
    pid = PersistenceId.parse(stream)
    phase = (await system.runner.tell(pid, "status")).phase
    if phase not in (Phase.RUNNING, Phase.WAITING, Phase.HELD):
        raise Rejected(f"it has ended: it is {phase}" if phase else "there is no run of this id")
    await system.runner.tell(pid, command)
    if command == "cancel" and phase == Phase.HELD:
        click.echo(f"{stream} is held: it hears of that once its code lets it go on", err=True)
