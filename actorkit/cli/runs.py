"""``actorkit runs``: lists and shows the runs of workflows, and retries, cancels, terminates or rewinds them."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final, NamedTuple

import click
import msgspec

from actorkit import logs
from actorkit._util.terminal import printable
from actorkit.cli.opened import as_json, journal_option, print_table, table_of, with_journal
from actorkit.cli.options import Duration
from actorkit.errors import ConfigurationError
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Store
from actorkit.node import ActorSystem
from actorkit.queries import run_actions
from actorkit.queries.run_actions import Action
from actorkit.queries.run_activity import SLOT_WANTED, stored_activity
from actorkit.queries.run_timeline import read_run
from actorkit.queries.runs import RunFilter, matching_runs
from actorkit.workers import PoolStatus, list_pools
from actorkit.workflow.listing import PHASES, ListedRun
from actorkit.workflow.state import Phase

__all__ = ["runs"]

_SHOWN_MAX: Final = 1_000
_OLDER_MAX_H: Final = 24 * 365 * 50

_names = click.argument("names", metavar="[RUN]...", nargs=-1)


class _Filter(NamedTuple):
    """The options of the group."""

    journal: str
    runs: RunFilter
    as_json: bool


@click.group("runs", invoke_without_command=True)
@journal_option
@click.option("--workflow", metavar="NAME", help="Select runs of this workflow.")
@click.option(
    "--phase", "phases", type=click.Choice(PHASES), multiple=True, help="Select runs in this phase. May be repeated."
)
@click.option("--held", is_flag=True, help="Short for --phase held.")
@click.option("--failed", is_flag=True, help="Short for --phase refused --phase stuck.")
@click.option("--step", help="Select runs at this step, such as Wallet.hold.")
@click.option("--older-than", type=Duration(), help="Select runs that started at least this long ago: 90s, 12h, 30d.")
@click.option("--older", type=float, metavar="HOURS", hidden=True, help="Deprecated: use --older-than.")
@as_json
@click.pass_context
def runs(
    context: click.Context,
    journal: str,
    workflow: str | None,
    phases: tuple[str, ...],
    held: bool,
    failed: bool,
    step: str | None,
    older_than: timedelta | None,
    older: float | None,
    as_json: bool,
) -> None:
    """List and manage workflow runs.

    Without options it counts all runs by workflow and phase.

    The subcommands act on the runs that you name, such as transfer/t-17, or on all that match the options. All but
    `show` need a running node.
    """
    if older is not None and not 0 <= older <= _OLDER_MAX_H:
        raise click.BadParameter(f"Give a number of hours from 0 to {_OLDER_MAX_H:,}.", param_hint="--older")
    if older_than is not None:
        if older is not None:
            raise click.UsageError("--older is the former spelling of --older-than. Give only --older-than.")
        older = older_than / timedelta(hours=1)
    phases += ((Phase.HELD,) if held else ()) + ((Phase.REFUSED, Phase.STUCK) if failed else ())
    before = None if older is None else datetime.now(UTC) - timedelta(hours=older)
    wanted = RunFilter(workflow=workflow, phases=phases, step=step, started_before=before)
    context.obj = _Filter(journal, wanted, as_json)
    if context.invoked_subcommand is None:
        with_journal(journal, partial(_list, wanted, as_json) if wanted.is_set else partial(_count, as_json))


@runs.command("show")
@click.argument("name", metavar="RUN")
@as_json
@click.pass_obj
def show_run(wanted: _Filter, name: str, as_json: bool) -> None:
    """Show the progress of a RUN's steps, and why it waits.

    This reads the journal. A step's progress is stored about every 5 seconds, and less often in a very long step.
    """
    if wanted.runs.is_set:
        raise click.UsageError("`show` takes one run, such as transfer/t-17, and no options that select runs.")
    run = str(_pid_of(name))

    async def show(store: Store) -> None:
        if (timeline := await read_run(store, run)) is None:
            raise click.ClickException(f"There is no run {run}. It was never started, or retention has removed it.")
        now = await stored_activity(timeline, partial(_pools, store))
        if as_json or wanted.as_json:
            click.echo(json.dumps({"run": run, **msgspec.to_builtins(now)}))
            return
        facts = {"run": run, "phase": now.phase, "step": now.step, "waits for": ", ".join(now.waiting_for)}
        progress = {f"progress of {step}": json.dumps(each, ensure_ascii=False) for step, each in now.progress.items()}
        for label, text in {**facts, "reason": now.why, **progress}.items():
            if text:
                click.echo(printable(f"{label}: {text}"))

    with_journal(wanted.journal, show)


@runs.command("retry")
@_names
@click.pass_obj
def retry_runs(wanted: _Filter, names: tuple[str, ...]) -> None:
    """Retry held runs, as in `actorkit runs --held retry`."""
    _act_on(wanted, names, run_actions.retry, "queued for retry")


@runs.command("cancel")
@_names
@click.pass_obj
def cancel_runs(wanted: _Filter, names: tuple[str, ...]) -> None:
    """Cancel runs and compensate their steps."""
    _act_on(wanted, names, run_actions.cancel, "cancelled", notes_to_stderr=True)


@runs.command("terminate")
@_names
@click.option("--reason", default="", help="A reason to store with each run. Callers see it in the error.")
@click.pass_obj
def terminate_runs(wanted: _Filter, names: tuple[str, ...], reason: str) -> None:
    """End runs without running their code.

    Lists the compensations that were not run. A run that has any ends in the phase "stuck".
    """
    _act_on(wanted, names, partial(run_actions.terminate, reason=reason), "terminated")


@runs.command("rewind")
@_names
@click.option(
    "--to",
    "step",
    required=True,
    metavar="STEP",
    help="The step to go back to, such as charge, charge#2 or Wallet.hold.",
)
@click.option("--force", is_flag=True, help="Also drop entity commands and steps that have a compensation.")
@click.pass_obj
def rewind_runs(wanted: _Filter, names: tuple[str, ...], step: str, force: bool) -> None:
    """Rewind held runs to a step.

    The recorded outcomes from that step on are dropped and listed, and the run continues with the current code.
    """
    _act_on(wanted, names, partial(run_actions.rewind, step=step, force=force), "rewound")


async def _count(as_json: bool, store: Store) -> None:
    counts = sorted((await store.count_runs()).items())
    if as_json:
        rows = [{"workflow": workflow, "phase": phase, "runs": count} for (workflow, phase), count in counts]
        click.echo(json.dumps(rows))
        return
    table = table_of("workflow", "phase", "runs")
    for (workflow, phase), count in counts:
        table.add_row(workflow, phase, str(count))
    print_table(table)


async def _list(wanted: RunFilter, as_json: bool, store: Store) -> None:
    if as_json:
        click.echo("[", nl=False)
        separator = ""
        async for run in _matching(wanted, store):
            click.echo(separator + json.dumps(msgspec.to_builtins(run)), nl=False)
            separator = ",\n "
        click.echo("]")
        return
    table = table_of("run", "phase", "step", "attempts", "started", "reason")
    waits_for_pool = False
    async for run in _matching(wanted, store):
        if table.row_count == _SHOWN_MAX:
            table.caption = f"More than {_SHOWN_MAX:,} runs match. Narrow the selection, or use --json to get all."
            break
        begun = f"{run.started_at:%Y-%m-%d %H:%M:%S}Z"
        table.add_row(f"{run.workflow}/{run.id}", run.phase, run.step, str(run.tries or ""), begun, run.why)
        waits_for_pool |= SLOT_WANTED in run.why
    print_table(table)
    if waits_for_pool:
        for why in dict.fromkeys(each.why for pool in await _pools(store) for each in pool.unserved):
            click.echo(printable(why))


async def _pools(store: Store) -> list[PoolStatus]:
    return [pool async for pool in list_pools(store, limit=0)]


async def _matching(wanted: RunFilter, store: Store) -> AsyncIterator[ListedRun]:
    workflows = sorted({workflow for workflow, _ in await store.count_runs()})
    if wanted.workflow is not None and wanted.workflow not in workflows:
        known = ", ".join(workflows) or "none"
        raise click.ClickException(printable(f"Workflow {wanted.workflow!r} has no runs. Workflows with runs: {known}"))
    async for run in matching_runs(store, wanted):
        yield run


def _act_on(
    wanted: _Filter, names: tuple[str, ...], action: Action, done: str, *, notes_to_stderr: bool = False
) -> None:
    """Acts on the named runs or on the matching ones. Exits with status 1 and lists the runs for which that failed."""
    if bool(names) == wanted.runs.is_set:
        raise click.UsageError(
            "Either name runs, such as transfer/t-17, or select them with options, as in `actorkit runs --held retry`."
        )
    named = [_pid_of(name) for name in dict.fromkeys(names)]

    async def work(store: Store) -> None:
        pids = named or [PersistenceId(run.workflow, run.id) async for run in _matching(wanted.runs, store)]
        failures: list[str] = []
        # The log lines of this short-lived node are of no interest.
        logs.configure(level="ERROR")
        async with ActorSystem(wanted.journal, owns=False) as system:
            async for outcome in run_actions.act_on(system.runner, pids, action):
                if outcome.error:
                    failures.append(printable(f"{outcome.run}: {outcome.error}"))
                for note in outcome.notes:
                    click.echo(printable(f"{outcome.run}: {note}"), err=notes_to_stderr)
        click.echo(f"{len(pids) - len(failures)} {done}")
        if failures:
            raise click.ClickException("\n".join(["The command failed for these runs:", *failures]))

    with_journal(wanted.journal, work)


def _pid_of(name: str) -> PersistenceId:
    workflow, slash, id = name.partition("/")
    if not slash:
        raise click.UsageError(f"{name!r} is not a run name. Give WORKFLOW/ID, such as transfer/t-17.")
    try:
        return PersistenceId.checked(workflow, id)
    except ConfigurationError as error:
        raise click.UsageError(printable(f"{name!r:.100} is not a run name. {error}")) from error
