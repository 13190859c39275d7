"""``actorkit journal``: what a journal has, its backups, and what mends it."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import TypeVar

import click
import msgspec

from actorkit.cli.opened import (
    as_json,
    migrate_sqlite,
    print_table,
    progress_shown,
    shown_time,
    store_of,
    table_of,
    with_journal,
    with_store,
)
from actorkit.cli.replication import check_standby, diff, lag, require
from actorkit.journal.copying import copy_journal
from actorkit.journal.protocols import KeptStore, Store
from actorkit.journal.sqlite import SqliteJournal
from actorkit.journal.sqlite.backup import back_up
from actorkit.journal.sqlite.backup import restore as put_back
from actorkit.journal.survey import Survey, survey
from actorkit.journal.urls import journal_from_url, redact
from actorkit.operations.access import operator_token
from actorkit.persistence.forms import described
from actorkit.persistence.known_forms import MODULE

__all__ = ["journal"]

T = TypeVar("T")

_SNAPSHOTS_AT_ONCE = 100
"""Nodes wait for as long as it takes to delete so many."""

_journal_url = click.argument("url", metavar="JOURNAL")


def _only_journal_url(command: Callable[..., None]) -> Callable[..., None]:
    """Lets a URL that is the only argument also be given as to all other commands: by option, or in the environment."""

    @click.argument("url", metavar="[JOURNAL]", required=False)
    @click.option("--journal", envvar="ACTORKIT_JOURNAL", show_envvar=True, help="In place of JOURNAL.")
    @wraps(command)
    def with_url(url: str | None, journal: str | None, **options: object) -> None:
        if not url and not journal:
            raise click.UsageError("name the JOURNAL by its URL, such as sqlite:///capacity.db")
        command(url or journal, **options)

    return with_url


@click.group()
def journal() -> None:
    """Looks at what a journal has, and mends it.

    JOURNAL is its URL, such as sqlite:///capacity.db.
    """


@journal.command()
@_journal_url
@click.option("--shards", type=int, help="How many shards a new journal gets, for good; else 256.")
def init(url: str, shards: int | None) -> None:
    """Makes the journal, unless it is there.

    Nodes do that by themselves where they may: this is for where they may not.
    """

    async def work(store: KeptStore) -> None:
        await store.open(shards)
        click.echo(f"it has {store.shards} shards")

    with_store(url, work)


@journal.command()
@_only_journal_url
def upgrade(url: str) -> None:
    """Migrate the journal to this version of actorkit.

    On PostgreSQL, nodes of the previous version may keep running. On SQLite, stop them first; a copy of the file is
    kept as FILE.schema-N.bak.
    """

    async def work(store: KeptStore) -> None:
        await store.find()
        await migrate_sqlite(store)
        await store.upgrade()

    with_store(url, work)
    _check(url)


@journal.command()
@_only_journal_url
def check(url: str) -> None:
    """Tells if this program can use the journal.

    It exits with status 1 if the journal is missing or has another version, if the role lacks a right,
    or if the journal requires a standby and has none.
    """
    store = store_of(url)
    if isinstance(store, SqliteJournal) and (schema := store.outdated_schema()) is not None:
        click.echo(f"The journal has schema {schema}. It is migrated when it is next opened, or by `journal upgrade`.")
        return
    _check(url)


def _check(url: str) -> None:
    async def say(store: Store) -> None:
        click.echo("it fits")
        await check_standby(store)

    with_journal(url, say)


@journal.command("copy")
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
@click.option("--in-use", is_flag=True, help="Copy the most of it while nodes run, and the rest by another run.")
def copy_to(source: str, target: str, in_use: bool) -> None:
    """Copies a journal, as from SQLite to PostgreSQL.

    Whatever ends this command, the same command goes on. In the end it compares the copy with the journal, which stays
    as it is. Snapshots are not copied: they are made anew.
    """

    with progress_shown() as progress:

        async def work(store: KeptStore) -> None:
            into = store_of(target)
            try:
                finished = await copy_journal(store, into, in_use=in_use, progress=progress)
            finally:
                await into.close()
            click.echo(
                "the copy has all that the journal has"
                if finished
                else "the most of it is copied: stop its nodes, and run this again for the rest"
            )

        with_journal(source, work)


@journal.command()
@_only_journal_url
@as_json
def stats(url: str, as_json: bool) -> None:
    """Shows how much there is of each entity type.

    It reads the whole journal. Nodes may run meanwhile.
    """
    found = _surveyed(url)
    if as_json:
        click.echo(msgspec.json.encode({"records": found.records, "types": found.types}))
        return
    table = table_of("type", "entities", "events", "content", "first event", "last event")
    for type, each in sorted(found.types.items()):
        counts = f"{each.entities:,}", f"{each.events:,}", f"{each.content_bytes / 1e6:,.1f} MB"
        table.add_row(type, *counts, shown_time(each.first_us), shown_time(each.last_us))
    print_table(table)


@journal.command()
@_only_journal_url
def verify(url: str) -> None:
    """Reads the whole journal, and says what in it cannot be.

    It ends with 1 if events are missing, doubled, out of order or unreadable. Nodes may run meanwhile.
    """
    found = _surveyed(url)
    if found.faults:
        raise click.ClickException("\n".join([f"{len(found.faults)} faults:", *found.faults]))
    click.echo(f"{found.records:,} records: all there, in order, and readable")


def _surveyed(url: str) -> Survey:
    results: list[Survey] = []
    with progress_shown() as progress:

        async def work(store: Store) -> None:
            results.append(await survey(store, progress))

        with_journal(url, work)
    return results[0]


@journal.command()
@_journal_url
@click.argument("file", type=click.Path(path_type=Path))
def backup(url: str, file: Path) -> None:
    """Writes all that a journal in SQLite has to a FILE.

    It is as of one moment, and nodes may run meanwhile.
    """
    with progress_shown() as progress:
        _with_file(url, "pg_dump --schema=actorkit", lambda journal: back_up(journal, file, progress))
    click.echo(f"{file} has all that was answered before")


@journal.command()
@_journal_url
@click.argument("file", type=click.Path(path_type=Path))
def restore(url: str, file: Path) -> None:
    """Puts a backup in the place of a journal in SQLite.

    No node may use it. What the journal had is kept beside it, under another name.
    """
    former = _with_file(url, "psql", lambda journal: put_back(journal, file))
    click.echo(f"restored; what was there is now {former}" if former else "restored")


def _with_file(url: str, instead: str, work: Callable[[Path], T]) -> T:
    store = journal_from_url(url)
    if not isinstance(store, SqliteJournal):
        raise click.ClickException(
            f"This command is for SQLite journals. For PostgreSQL, use {instead}; see docs/how-to/back-up.md."
        )
    try:
        return work(store.file)
    except sqlite3.Error as error:
        raise click.ClickException(str(error)) from error


@journal.command()
@_only_journal_url
def token(url: str) -> None:
    """Prints the token by which nodes know who operates them.

    It is for their operations ports: Authorization: Bearer TOKEN.
    """

    async def say(store: Store) -> None:
        click.echo(operator_token(store.secret))

    with_journal(url, say)


@journal.command("drop-snapshots")
@_journal_url
@click.argument("type", default="")
def drop_snapshots(url: str, type: str) -> None:
    """Deletes the snapshots of an entity TYPE, or of all.

    Nothing is lost: entities are made from all of their events when they are next needed, which takes longer once.
    Nodes may run meanwhile.
    """

    async def work(store: Store) -> None:
        count = 0
        while deleted := await store.delete_snapshots(type, limit=_SNAPSHOTS_AT_ONCE):
            count += deleted
        click.echo(f"{count} deleted")

    with_journal(url, work)


@journal.command()
@_only_journal_url
def forms(url: str) -> None:
    """Shows what the stored events are like.

    The classes of a program are held against this when it starts. A name with a dot before it, and version 0, is that
    of a method: what it takes and gives.
    """

    async def read(store: Store) -> None:
        table = table_of("type", "event", "version", "fields", "release")
        for type, event, version, form, release in sorted((await store.read_forms()).forms):
            if event != MODULE:
                table.add_row(type, event, str(version), described(form), str(release))
        print_table(table)

    with_journal(url, read)


@journal.command()
@_journal_url
@click.argument("type")
@click.argument("event", required=False)
def forget(url: str, type: str, event: str | None) -> None:
    """Forgets the form of the events of a TYPE.

    With EVENT, only of those of that name; that of a method has a dot before it.

    Programs then start without classes that fit them. The events stay, and entities that have some are unavailable. A
    node that still stores such events goes on without saying so until it is started again.
    """

    async def work(store: Store) -> None:
        known = {form.event for form in (await store.read_forms()).forms if form.type == type} - {MODULE}
        if not known or not (count := await store.forget_forms(type, event)):
            raise click.ClickException(f"no such events are known: `actorkit journal forms {redact(url)}` lists them")
        click.echo(f"{count} forgotten")

    with_journal(url, work)


for command in (require, lag, diff):
    journal.add_command(command)
