"""``actorkit limits``: shows which runs hold permits and which wait."""

from __future__ import annotations

import json
from datetime import datetime

import click
import msgspec

from actorkit._util.terminal import printable
from actorkit.cli.opened import as_json, journal_option, print_table, table_of, with_journal
from actorkit.journal.protocols import Store
from actorkit.limits import LimitStatus, PermitStatus, list_limits, read_limit
from actorkit.workflow.state import Phase

__all__ = ["limits"]


@click.command()
@click.argument("name", required=False)
@click.option("--key", help="Show only this key of the limit NAME.")
@click.option(
    "--limit", type=click.IntRange(0), default=20, show_default=True, help="The most holders, waiters and keys to list."
)
@as_json
@journal_option
def limits(name: str | None, key: str | None, limit: int, as_json: bool, journal: str) -> None:
    """List concurrency and rate limits.

    With a NAME, show who holds that limit's permits and who waits. This reads the journal, so no node has to be
    running. A limit appears once a run has used it.
    """
    if name is None and key is not None:
        raise click.UsageError("--key needs the name of a limit, as in `actorkit limits gpu --key acme`.")

    async def show(store: Store) -> None:
        if name is None:
            found = [status async for status in list_limits(store, limit=limit)]
        elif (one := await read_limit(store, name, key=key, limit=limit)) is not None:
            found = [one]
        else:
            raise click.ClickException(f"No run has used a limit named {name!r}. `actorkit limits` lists all limits.")
        if as_json:
            click.echo(json.dumps(msgspec.to_builtins(found if name is None else found[0])))
            return
        _print_summary(found)
        if name is not None:
            _print_details(found[0])
        for status in found:
            _print_notes(status)

    with_journal(journal, show)


def _print_summary(found: list[LimitStatus]) -> None:
    table = table_of("limit", "total", "each key", "holding", "waiting")
    for each in found:
        table.add_row(each.name, str(each.total), str(each.each_key), f"{each.holding:,}", f"{each.waiting:,}")
    print_table(table)


def _print_details(status: LimitStatus) -> None:
    if any(each.key for each in status.keys):
        table = table_of("key", "holding", "waiting")
        for each in status.keys:
            table.add_row(each.key, f"{each.holding:,}", f"{each.waiting:,}")
        print_table(table)
    _print_permits("holder", status.holders, status.holding)
    _print_permits("waiter", status.waiters, status.waiting)
    if status.expiries:
        table = table_of("expired permit", "key", "granted", "expired")
        for expiry in status.expiries:
            table.add_row(expiry.run, expiry.key, _shown(expiry.granted), _shown(expiry.expired))
        print_table(table)


def _print_permits(title: str, permits: list[PermitStatus], count: int) -> None:
    if permits:
        table = table_of(title, "key", "priority", "since")
        for each in permits:
            table.add_row(each.run, each.key, str(each.priority), _shown(each.since))
        print_table(table)
    if count > len(permits):
        click.echo(f"{count - len(permits):,} more {title}s are not shown. Raise --limit to see them.")


def _print_notes(status: LimitStatus) -> None:
    for each in status.holders:
        if each.phase == Phase.HELD:
            until = "it is fixed or terminated" if each.expires is None else f"it expires at {_shown(each.expires)}"
            note = f"{each.run} is held, and keeps its permit of {status.name} until {until}"
            click.echo(printable(f"{note}: {each.why}"))
    if status.expiries:
        newest = status.expiries[0]
        note = f"Expired permits of {status.name}: {status.expired:,}. The newest was that of {newest.run}"
        click.echo(printable(f"{note}, at {_shown(newest.expired)}."))


def _shown(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M:%S}Z"
