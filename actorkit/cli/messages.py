"""`actorkit messages`: messages and reminders that their receivers rejected."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import click
import msgspec

from actorkit.cli.opened import journal_option, print_table, shown_time, table_of, with_journal
from actorkit.journal.protocols import RefusedCall, Store
from actorkit.persistence.encoding import UNDECODABLE
from actorkit.persistence.records import decode_outcome, decode_stored_call

__all__ = ["messages"]

_PAGE = 1_000
_CELL_MAX_CHARS = 2_000
_ids = click.argument("ids", type=int, nargs=-1)
_every = click.option("--all", "every", is_flag=True, help="Select all rejected messages.")


@click.group()
def messages() -> None:
    """Manage rejected messages and reminders.

    These commands are safe to run while nodes are running. Nodes deliver a retried message within ten seconds.
    """


@messages.command("list")
@journal_option
def list_messages(journal: str) -> None:
    """List the rejected messages, oldest first."""

    async def read(store: Store) -> None:
        table = table_of("id", "time", "from", "to", "call", "rejection")
        for refused in await _refused(store):
            table.add_row(*_described(refused))
        print_table(table)

    with_journal(journal, read)


@messages.command()
@journal_option
@_ids
@_every
def retry(journal: str, ids: tuple[int, ...], every: bool) -> None:
    """Deliver the messages with these IDS again.

    They are delivered before newer messages to the same receiver.
    """
    _for_each(journal, ids, every, lambda store, number: store.retry_refused(number), "queued for redelivery")


@messages.command()
@journal_option
@_ids
@_every
def drop(journal: str, ids: tuple[int, ...], every: bool) -> None:
    """Delete the messages with these IDS."""
    _for_each(journal, ids, every, lambda store, number: store.drop_refused(number), "dropped")


def _for_each(
    journal: str, ids: tuple[int, ...], every: bool, act: Callable[[Store, int], Awaitable[bool]], done: str
) -> None:
    if bool(ids) == every:
        raise click.UsageError("Give either message ids or --all. `actorkit messages list` shows the ids.")

    async def work(store: Store) -> None:
        wanted = [refused.id for refused in await _refused(store)] if every else list(ids)
        unknown = [id for id in wanted if not await act(store, id)]
        click.echo(f"{len(wanted) - len(unknown)} {done}")
        if unknown:
            raise click.ClickException(
                f"There is no rejected message with id {', '.join(map(str, unknown))}. `actorkit messages list` shows "
                "the ids."
            )

    with_journal(journal, work)


async def _refused(store: Store) -> list[RefusedCall]:
    found: list[RefusedCall] = []
    while page := await store.read_refused(after=found[-1].id if found else 0, limit=_PAGE):
        found += page
    return found


def _described(refused: RefusedCall) -> Sequence[str]:
    call, refusal = decode_stored_call(refused.call), decode_outcome(refused.refusal).rejection()
    what = f"{call.handler}({_arguments(call.arguments)})"
    why = "" if refusal is None else f"{refusal.code}: {refusal.reason}".removesuffix(": ")
    return str(refused.id), shown_time(refused.time_us), *map(_shortened, (refused.sender, refused.target, what, why))


def _arguments(encoded: bytes) -> str:
    try:
        arguments: dict[str, Any] = msgspec.msgpack.decode(encoded)
        return ", ".join(f"{name}={value!r}" for name, value in arguments.items())
    except (*UNDECODABLE, TypeError):
        return f"{len(encoded):,} bytes"


def _shortened(text: str) -> str:
    """Laying out a table takes seconds for each megabyte in a cell."""
    return text if len(text) <= _CELL_MAX_CHARS else f"{text[:_CELL_MAX_CHARS]}… ({len(text):,} characters)"
