"""A table, and ways to run it and the ``actorkit projection`` command."""

import asyncio

import pytest
from click.testing import CliRunner

from actorkit.cli.main import main
from actorkit.projection import Projections, ProjectionStopped, Table, key, on
from actorkit.projection.database.records import lock_version, read_versions, save_version
from tests.projection.boxes import Box, Put
from tests.support.waiting import PATIENCE_S

SHOWN = "SELECT version FROM actorkit_projection WHERE shown"


def table(name="items", version=1, indexes=(), **fields):
    """A table of ``field=(type, default)``. An event adds to ``n``, and "delete" deletes the row."""

    @on(Put)
    def put(self, event):
        self.n += type(self.n)(event.number)
        if event.what == "delete":
            self.delete()

    fields = {"id": (str, key()), **fields, "n": fields.get("n", (int, 0))}
    body = {field: default for field, (_, default) in fields.items()}
    body |= {"__annotations__": {field: each[0] for field, each in fields.items()}, "put": put}
    return type(Table)("Items", (Table,), body, name=name, version=version, indexes=indexes, entity=Box)


async def cli(url, *arguments):
    return await asyncio.to_thread(CliRunner().invoke, main, ["projection", *arguments, "--database", url])


async def run(system, url, declared, *statements):
    """Catches up, runs the statements, and returns the rows of the last."""
    async with Projections(system, url, [declared]) as tables:
        await tables.caught_up(declared)
        async with tables.engine.begin() as db:
            results = [await db.exec_driver_sql(each) for each in statements]
            return results[-1].all() if results and results[-1].returns_rows else None


def projectors_of(tables):
    """The projectors whose versions queries read."""
    return [each.read for each in tables._lineages.values()]


def projector_of(tables, name):
    return next(each for each in projectors_of(tables) if each.output.name == name)


async def decide(system, url, declared, *command):
    """Runs a projection until it stops for removed events, and then gives the operator's command."""
    async with Projections(system, url, [declared]) as tables:
        with pytest.raises(ProjectionStopped, match=f"actorkit projection {command[0]} "):
            await tables.caught_up(declared, deadline_s=PATIENCE_S)
    result = await cli(url, *command)
    assert result.exit_code == 0, result.output


async def records_in(engine):
    async with engine.connect() as db:
        return await db.run_sync(read_versions)


async def change_record(engine, change):
    """Changes the record of the only version."""
    (only,) = await records_in(engine)
    async with engine.begin() as db:
        stored = await db.run_sync(lock_version, only.name, only.version)
        change(stored)
        await db.run_sync(save_version, stored)
