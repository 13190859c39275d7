"""``actorkit projection`` and ``actorkit dead-letters``: what follows from events, and what it cannot take."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable
from typing import Any

import click
from prometheus_client import start_http_server

from actorkit import logs
from actorkit._util.terminal import printable
from actorkit.cli.modules import import_user_module
from actorkit.cli.opened import journal_option, print_table, progress_shown, store_of, table_of
from actorkit.errors import ActorkitError
from actorkit.journal.protocols import Store
from actorkit.remoting.security import host_and_port

__all__ = ["letters", "projection"]

_database = click.option(
    "--database",
    envvar="ACTORKIT_DATABASE",
    show_envvar=True,
    required=True,
    help="Where the tables are, such as sqlite:///reports.db.",
)
_name = click.argument("name")
_version = click.option("--version", type=int, help="Else the newest.")
_LOOK_S = 0.25
_STILL_S = 30.0
"""The time without progress after which nobody seems to be filling a projection."""


def _with_database(url: str, work: Callable[[Any, Any], Awaitable[None]], *, creates: bool = False) -> None:
    """Runs ``work`` with the engine, and the module of what is kept beside the tables."""
    try:
        from sqlalchemy.exc import SQLAlchemyError

        from actorkit.projection import kept
        from actorkit.projection.engine import engine_of
        from actorkit.projection.migrations import migrate
    except ModuleNotFoundError as error:
        raise click.ClickException(f"tables need {error.name}: pip install 'actorkit[tables]'") from error

    async def run() -> None:
        engine = engine_of(url)
        try:
            if not creates:
                if not await kept.has_projections(engine):
                    raise click.ClickException(f"{engine.url!r} has no projections")
                await migrate(engine)
            await work(engine, kept)
        finally:
            await engine.dispose()

    logs.configure(level="WARNING")
    try:
        asyncio.run(run())
    except (ActorkitError, SQLAlchemyError, OSError) as error:
        raise click.ClickException(str(error).partition("\n")[0]) from error


def _with_both(database: str, journal: str, work: Callable[[Any, Any, Store], Awaitable[None]]) -> None:
    """Runs ``work`` as ``_with_database`` does, and with a journal that exists."""

    async def opened(engine: Any, kept: Any) -> None:
        store = store_of(journal)
        try:
            await store.find()
            await store.open(None)
            await work(engine, kept, store)
        finally:
            await store.close()

    _with_database(database, opened)


@click.group()
def projection() -> None:
    """Tables that follow from events, and others that are told."""


def _declared(name: str) -> Any:
    """Imports what ``module:Name`` means."""
    module, _, attribute = name.partition(":")
    try:
        found = getattr(import_user_module(module), attribute)
    except (ImportError, ValueError, AttributeError) as error:
        raise click.UsageError(
            f"{name} is not there ({error}): expected MODULE:NAME, such as pools:Occupancy"
        ) from error
    from actorkit.projection import AtLeastOnce, Projection

    return found() if {Projection, AtLeastOnce} & set(getattr(found, "__mro__", ())) else found


@projection.command("run")
@click.argument("names", nargs=-1, required=True, metavar="MODULE:NAME...")
@_database
@journal_option
def run_projections(names: tuple[str, ...], database: str, journal: str) -> None:
    """Keeps projections up to date, apart from the nodes.

    Until SIGINT or SIGTERM. Nodes may do the same meanwhile: each event counts once.
    """

    async def work(engine: Any, kept: Any) -> None:
        from actorkit.projection import Projections

        stopped = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
        async with Projections(journal, database, [_declared(name) for name in names]):
            click.echo(f"{', '.join(names)} follow the journal")
            await stopped.wait()

    _with_database(database, work, creates=True)


@projection.command()
@_name
@_version
@_database
@journal_option
def wait(name: str, version: int | None, database: str, journal: str) -> None:
    """Shows how far a projection is, and for how long yet.

    It ends when everything is taken that is stored by then.
    """

    async def show(engine: Any, kept: Any, store: Store) -> None:
        import sqlalchemy as sa

        cursor, letter, state = kept.CURSOR, kept.LETTER, kept.STATE
        found = await _version_of(engine, kept, name, version)
        taken = sa.select(cursor.c.shard, cursor.c.position).where(cursor.c.name == name, cursor.c.version == found)
        aside = sa.select(sa.func.count()).where(letter.c.name == name, letter.c.version == found)
        paused = sa.select(state.c.version).where(
            state.c.name == name, state.c.version == found, state.c.state == "paused"
        )
        last, since_s = -1, time.monotonic()
        with progress_shown() as progress:
            while True:
                heads = {each.shard: each.head for each in await store.status()}
                async with engine.connect() as db:
                    positions = {row.shard: row.position for row in await db.execute(taken)}
                    is_paused = (await db.execute(paused)).first() is not None
                    missing = (await db.execute(aside.where(letter.c.state.in_(kept.WAITING)))).scalar_one()
                done = sum(min(positions.get(shard, 0), head) for shard, head in heads.items())
                progress("records", done, sum(heads.values()))
                if done == sum(heads.values()):
                    break
                if is_paused:
                    raise click.ClickException(f"{name} {found} is paused: actorkit projection resume {name}")
                if done > last:
                    last, since_s = done, time.monotonic()
                elif time.monotonic() > since_s + _STILL_S:
                    raise click.ClickException(f"{name} {found} stands still: is there a process that fills it?")
                await asyncio.sleep(_LOOK_S)
        if missing:
            click.echo(f"{name} {found} has everything but what follows {missing} events that were put aside")
            return
        click.echo(f"{name} {found} has everything")

    _with_both(database, journal, show)


@projection.command("list")
@_database
def list_projections(database: str) -> None:
    """Shows what there is: its state, and what was put aside."""

    async def show(engine: Any, kept: Any) -> None:
        import sqlalchemy as sa

        state, letter, cursor = kept.STATE, kept.LETTER, kept.CURSOR
        async with engine.connect() as db:
            states = (await db.execute(sa.select(state).order_by(state.c.name, state.c.version))).all()
            aside = sa.select(letter.c.name, letter.c.version, sa.func.count()).where(letter.c.state.in_(kept.WAITING))
            letters = {
                tuple(row[:2]): row[2] for row in await db.execute(aside.group_by(letter.c.name, letter.c.version))
            }
            taken = sa.select(cursor.c.name, cursor.c.version, sa.func.sum(cursor.c.position))
            positions = {
                tuple(row[:2]): row[2] for row in await db.execute(taken.group_by(cursor.c.name, cursor.c.version))
            }
        table = table_of("projection", "version", "state", "shown", "records passed", "put aside")
        for row in states:
            done, count = positions.get((row.name, row.version), 0), letters.get((row.name, row.version), 0)
            shown = "yes" if row.shown and row.tables else ""
            table.add_row(row.name, str(row.version), row.state, shown, f"{int(done):,}", str(count))
        print_table(table)

    _with_database(database, show)


async def _version_of(engine: Any, kept: Any, name: str, version: int | None) -> int:
    """The version that is meant: the newest unless one is given. Ends with one line where it is not there."""
    import sqlalchemy as sa

    async with engine.connect() as db:
        found: list[int] = list(await db.scalars(sa.select(kept.STATE.c.version).where(kept.STATE.c.name == name)))
    if not found or version not in (None, *found):
        what = f"version {version} of" if found else "projection"
        raise click.ClickException(f"there is no {what} {name}: `actorkit projection list` has all")
    return version or max(found)


async def _set(engine: Any, kept: Any, name: str, version: int | None, **values: Any) -> int:
    """Changes what is kept of a projection, and returns its version."""
    import sqlalchemy as sa

    table, found = kept.STATE, await _version_of(engine, kept, name, version)
    async with engine.begin() as db:
        await db.execute(sa.update(table).where(table.c.name == name, table.c.version == found).values(**values))
    return found


async def _tables(db: Any, kept: Any, name: str, version: int) -> list[Any]:
    """The SQL tables of one version of a projection, under the names that they were created with."""
    import sqlalchemy as sa

    tables = sa.select(kept.STATE.c.tables).where(kept.STATE.c.name == name, kept.STATE.c.version == version)
    return [sa.Table(f"{shown}_{version}", sa.MetaData()) for shown in (await db.execute(tables)).scalar() or ()]


@projection.command()
@_name
@_version
@_database
def pause(name: str, version: int | None, database: str) -> None:
    """Stops a projection, until it is resumed."""

    async def work(engine: Any, kept: Any) -> None:
        click.echo(f"{name} {await _set(engine, kept, name, version, state='paused')} is paused within a second")

    _with_database(database, work)


@projection.command()
@_name
@_version
@_database
def resume(name: str, version: int | None, database: str) -> None:
    """Goes on with a projection that was paused."""

    async def work(engine: Any, kept: Any) -> None:
        # What no release takes any more is forgotten, and those that run say again what they take.
        found = await _set(engine, kept, name, version, state="filling", events=[])
        click.echo(f"{name} {found} goes on within a second")

    _with_database(database, work)


@projection.command()
@_name
@_version
@_database
def rebuild(name: str, version: int | None, database: str) -> None:
    """Empties the tables of a projection and fills them anew.

    To have the old rows shown until the new ones are there, raise the version instead. Whoever is told at least once is
    told everything again. Events that were dropped are tried anew, and stay in the list of dead letters.
    """

    async def work(engine: Any, kept: Any) -> None:
        import sqlalchemy as sa

        found = await _version_of(engine, kept, name, version)
        async with engine.connect() as db:
            tables = await _tables(db, kept, name, found)
        if not tables:
            click.confirm(f"{name} will tell everybody everything that ever was. Go on?", abort=True, err=True)
        await _set(engine, kept, name, found, state="filling", journal="")
        async with engine.begin() as db:
            cursor, letter = kept.CURSOR, kept.LETTER
            its = letter.c.name == name, letter.c.version == found
            await db.execute(sa.delete(cursor).where(cursor.c.name == name, cursor.c.version == found))
            await db.execute(sa.delete(letter).where(*its, letter.c.state.in_(kept.WAITING)))
            await db.execute(sa.update(letter).where(*its).values(state="dropped before"))
            for table in tables:
                await db.execute(sa.delete(table))
        click.echo(f"{name} {found} is filled anew: `actorkit projection wait {name}` shows how far it is")

    _with_database(database, work)


@projection.command()
@_name
@click.option("--version", type=int, required=True, help="Of the table.")
@_database
def drop(name: str, version: int, database: str) -> None:
    """Deletes a version that no program fills any more.

    If it is shown, the newest other one that is complete is shown from then on.
    """

    async def work(engine: Any, kept: Any) -> None:
        import sqlalchemy as sa

        await _version_of(engine, kept, name, version)
        async with engine.begin() as db:
            mine, versions = kept.STATE.c.name == name, kept.STATE.c.version
            shown = (await db.execute(sa.select(versions).where(mine, kept.STATE.c.shown))).scalar()
            if shown == version:
                complete = sa.select(sa.func.max(versions)).where(mine, kept.STATE.c.state == "complete")
                other = (await db.execute(complete.where(versions != version))).scalar()
                if other is None:
                    raise click.ClickException(f"{name} {version} is shown as {name}, and no other version is complete")
                await kept.show(db, name, other)
            for table in await _tables(db, kept, name, version):
                await db.run_sync(table.drop, checkfirst=True)
            for table in (kept.CURSOR, kept.LETTER, kept.STATE):
                await db.execute(sa.delete(table).where(table.c.name == name, table.c.version == version))
        click.echo(f"{name} {version} is gone")

    _with_database(database, work)


@projection.command()
@click.argument("table", metavar="MODULE:NAME")
@click.option("--every", type=click.FloatRange(min=0, min_open=True), help="Again after so many seconds, for ever.")
@click.option(
    "--delay",
    type=click.FloatRange(0, 86_400),
    default=5.0,
    show_default=True,
    help="Seconds that the table is given to catch up.",
)
@click.option("--metrics", metavar="HOST:PORT", help="Shows Prometheus there what was found, with --every.")
@_database
@journal_option
def verify(table: str, every: float | None, delay: float, metrics: str | None, database: str, journal: str) -> None:
    """Makes all rows of a table anew from the journal, and compares.

    It ends with 1 where some differ. Nodes may run meanwhile.
    """

    async def compare(engine: Any, kept: Any, store: Store) -> None:
        from actorkit.projection import Table
        from actorkit.projection.verifying import verify_table

        declared = _declared(table)
        if not isinstance(declared, type) or not issubclass(declared, Table):
            raise click.UsageError(f"{table} is no Table: what follows from methods with SQL cannot be made anew aside")
        if metrics is not None:
            host, port = host_and_port(metrics)
            start_http_server(port, host)
        while True:
            with progress_shown() as progress:
                compared, left_out, wrong = await verify_table(store, engine, declared, progress, delay_max_s=delay)
            without = f"; {left_out} left out, of which events were put aside" if left_out else ""
            click.echo(f"{compared} entities compared, {len(wrong)} rows differ{without}")
            if wrong and every is None:
                raise click.ClickException("\n".join(map(printable, wrong[:100])))
            for line in wrong[:100]:
                click.echo(printable(line), err=True)
            if every is None:
                return
            await asyncio.sleep(every)

    _with_both(database, journal, compare)


# ------------------------------------------------------------------------------------------------------- dead letters


@click.group("dead-letters")
def letters() -> None:
    """Events that a table could not take.

    Later ones of the same entity wait behind them, and all others go on.
    """


@letters.command("list")
@_database
def list_letters(database: str) -> None:
    """Shows them, oldest first."""

    async def show(engine: Any, kept: Any) -> None:
        import sqlalchemy as sa

        table = table_of("id", "projection", "entity", "event", "state", "error")
        async with engine.connect() as db:
            for row in await db.execute(sa.select(kept.LETTER).order_by(kept.LETTER.c.id)):
                event = f"{row.sequence} {row.event}"
                stream = row.stream.decode()
                table.add_row(str(row.id), f"{row.name} {row.version}", stream, event, row.state, row.error)
        print_table(table)

    _with_database(database, show)


@letters.command()
@click.argument("id", type=int)
@_database
def show(id: int, database: str) -> None:
    """Shows all of one: what the event has, and where it went wrong."""

    async def work(engine: Any, kept: Any) -> None:
        import msgspec
        import sqlalchemy as sa

        async with engine.connect() as db:
            row = (await db.execute(sa.select(kept.LETTER).where(kept.LETTER.c.id == id))).first()
        if row is None:
            raise click.ClickException(f"there is no dead letter {id}")
        stream = printable(row.stream.decode())
        click.echo(f"{stream}, event {row.sequence}: {row.event}, version {row.event_version}, {row.state}")
        click.echo(printable(f"{msgspec.msgpack.decode(row.payload)}\n{row.trace}", keep_newlines=True))

    _with_database(database, work)


def _tell(database: str, ids: tuple[int, ...], every: bool, state: str, done: str) -> None:
    if bool(ids) == every:
        raise click.UsageError("give the ids, as `actorkit dead-letters list` shows them, or --all")

    async def work(engine: Any, kept: Any) -> None:
        import sqlalchemy as sa

        letter = kept.LETTER
        changed = sa.update(letter).where(letter.c.state == "parked").values(state=state)
        async with engine.begin() as db:
            count = (await db.execute(changed if every else changed.where(letter.c.id.in_(ids)))).rowcount
        if not count:
            raise click.ClickException("there is no such dead letter that waits: `actorkit dead-letters list` has all")
        click.echo(f"{count} {done} within a second, by the nodes that run")

    _with_database(database, work)


_ids = click.argument("ids", type=int, nargs=-1)
_every = click.option("--all", "every", is_flag=True, help="All that there are.")


@letters.command()
@_ids
@_every
@_database
def retry(ids: tuple[int, ...], every: bool, database: str) -> None:
    """Has events taken again, with all that has come since."""
    _tell(database, ids, every, "retry", "are tried again")


@letters.command("drop")
@_ids
@_every
@_database
def drop_letters(ids: tuple[int, ...], every: bool, database: str) -> None:
    """Leaves events out, and goes on with what has come since.

    They stay in the list, as dropped.
    """
    _tell(database, ids, every, "drop", "are left out")
