"""``actorkit projection`` and ``actorkit dead-letters``: what follows from events, and what it cannot take."""

from __future__ import annotations

import asyncio
import signal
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
        raise click.ClickException(printable(str(error).partition("\n")[0])) from error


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

    Runs until SIGINT or SIGTERM, and then exits with status 1 if dead letters remain or a projection is stopped. Nodes
    may run the same projections: each event counts once.
    """

    async def work(engine: Any, kept: Any) -> None:
        from actorkit.projection import Projections

        stopped = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
        declared = [_declared(name) for name in names]
        async with Projections(journal, database, declared) as projections:
            click.echo(f"{', '.join(names)} follow the journal")
            await stopped.wait()
            problems = [await projections.problem(each, deadline_s=0) for each in declared]
        if any(problems):
            lines = [f"{name}: {printable(problem)}" for name, problem in zip(names, problems, strict=True) if problem]
            raise click.ClickException("\n".join(lines))

    _with_database(database, work, creates=True)


@projection.command()
@_name
@_version
@_database
@journal_option
def wait(name: str, version: int | None, database: str, journal: str) -> None:
    """Shows a projection's progress until it has caught up.

    Exits with status 1 if it is stopped or paused, has dead letters, or its version cannot be shown.
    """

    async def show(engine: Any, kept: Any, store: Store) -> None:
        from actorkit.projection.watching import wait_for

        found = await _version_of(engine, kept, name, version)
        with progress_shown() as progress:
            await wait_for(store, engine, name, found, progress)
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
            now = "stopped" if kept.Followed.parse(row.journal).stopped else row.state
            table.add_row(row.name, str(row.version), now, shown, f"{int(done):,}", str(count))
        print_table(table)
        for row in states:
            if row.problem:
                click.echo(printable(f"{row.name} {row.version}: {row.problem}."))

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


async def _state_of(engine: Any, kept: Any, name: str, version: int | None) -> Any:
    import sqlalchemy as sa

    table, found = kept.STATE, await _version_of(engine, kept, name, version)
    async with engine.connect() as db:
        return (await db.execute(sa.select(table).where(table.c.name == name, table.c.version == found))).one()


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
        state = await _state_of(engine, kept, name, version)
        if kept.Followed.parse(state.journal).stopped:
            raise click.ClickException(printable(f"{name} {state.version} is stopped: {state.problem}."))
        # What no release takes any more is forgotten, and those that run say again what they take.
        found = await _set(engine, kept, name, version, state="filling", events=[])
        click.echo(f"{name} {found} goes on within a second")

    _with_database(database, work)


@projection.command()
@_name
@_version
@click.option("--yes", is_flag=True, help="Do not ask before events are delivered again.")
@_database
def rebuild(name: str, version: int | None, yes: bool, database: str) -> None:
    """Empties the tables of a projection and fills them anew.

    To have the old rows shown until the new ones are there, raise the version instead. Whoever is told at least once is
    told everything again. Events that were dropped are tried anew, and stay in the list of dead letters.
    """

    async def work(engine: Any, kept: Any) -> None:
        from actorkit.projection import admin

        state = await _state_of(engine, kept, name, version)
        found = state.version
        if not state.tables and not yes:
            click.confirm(f"{name} will deliver every event of the journal again. Go on?", abort=True, err=True)
        async with kept.exclusive(engine) as db:
            await db.run_sync(admin.rebuild, name, found)
        click.echo(f"{name} {found} is filled anew: `actorkit projection wait {name}` shows how far it is")

    _with_database(database, work)


@projection.command()
@_name
@click.option("--version", type=int, required=True, help="Of the table.")
@click.option("--force", is_flag=True, help="Also if it is the only version. This frees its names.")
@_database
def drop(name: str, version: int, force: bool, database: str) -> None:
    """Deletes a version that no program fills any more.

    If it is shown, the newest other one that is complete is shown from then on.
    """

    async def work(engine: Any, kept: Any) -> None:
        from actorkit.projection import admin

        await _version_of(engine, kept, name, version)
        async with kept.exclusive(engine) as db:
            sharers = await db.run_sync(admin.drop, name, version, force=force)
        click.echo(f"{name} {version} is gone")
        for other in sharers:
            click.echo(f"{other} shared a table with it: run `actorkit projection rebuild {other}`")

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
@click.option("--lag-max", type=float, help="For a topic: the seconds that an event may have taken to get there.")
@_database
@journal_option
def verify(
    table: str,
    lag_max: float | None,
    every: float | None,
    delay: float,
    metrics: str | None,
    database: str,
    journal: str,
) -> None:
    """Compares a table or a Kafka topic with the journal.

    Exits with status 1 if rows differ or dead letters remain. Nodes may run meanwhile.
    """

    async def compare(engine: Any, kept: Any, store: Store) -> None:
        from actorkit.projection import Table
        from actorkit.projection.verifying import verify_table

        declared = _declared(table)
        if hasattr(declared, "make_output"):
            if every is not None or metrics is not None:
                raise click.UsageError("--every and --metrics apply to tables only")
            return await _verify_topic(store, engine, declared, lag_max)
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
            if left_out:
                wrong.insert(0, f"{left_out} entities wait behind dead letters. See `actorkit dead-letters list`")
            if wrong and every is None:
                raise click.ClickException("\n".join(map(printable, wrong[:100])))
            for line in wrong[:100]:
                click.echo(printable(line), err=True)
            if every is None:
                return None
            await asyncio.sleep(every)

    _with_both(database, journal, compare)


async def _verify_topic(store: Store, engine: Any, sink: Any, lag_max_s: float | None) -> None:
    from actorkit.projection.reading import heads_of
    from actorkit.projection.verifying_topics import verify_topic
    from actorkit.projection.watching import wait_for

    heads, faults = await heads_of(store), list[str]()
    try:
        await wait_for(store, engine, sink.projection_name, 1, lambda what, done, total: None)
    except ActorkitError as error:
        faults.append(str(error))
    report = await verify_topic(store, sink, heads)
    click.echo(f"{report.events} events compared, the longest delay was {report.delay_max_s:.2f} s")
    if lag_max_s is not None and report.delay_max_s > lag_max_s:
        faults.append(f"the delay exceeds {lag_max_s:g} s")
    if faults or report.faults:
        raise click.ClickException("\n".join(map(printable, faults + report.faults)))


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
