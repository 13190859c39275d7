"""A table, and ways to run it and the ``actorkit projection`` command."""

import asyncio

from click.testing import CliRunner

from actorkit.cli.main import main
from actorkit.projection import Projections, Table, key, on
from tests.projection.boxes import Box, Put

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
