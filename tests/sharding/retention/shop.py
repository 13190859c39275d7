"""A journal in which retention has left gaps."""

import shutil
import sqlite3
from contextlib import asynccontextmanager, closing
from datetime import timedelta

from actorkit import ActorSystem, Run, workflow
from actorkit.journal.urls import journal_from_url
from actorkit.projection import Projections, ProjectionSettings
from tests.projection.boxes import ask
from tests.sharding.retention.kit import MovableClock, Notebook, Sizes


@workflow(name="retention.chore", keep=timedelta(days=1))
async def chore(run: Run, notebook: str = "") -> None:
    if notebook:
        await run.get(Notebook, notebook).note(run.id)


class Shop:
    def __init__(self, directory):
        self.directory, self.file, self.clock = directory, directory / "journal.db", MovableClock()
        self.url, self.tables = f"sqlite:///{self.file}", f"sqlite:///{directory}/tables.db"

    def node(self, url=None):
        return ActorSystem(url or self.url, shards=1, entities=[Notebook], clock=self.clock)

    async def work(self, *ids, notebook="n", url=None):
        async with self.node(url) as system:
            for id in ids:
                await system.get(chore, id)(notebook)

    async def expire(self, url=None):
        self.clock.skip(days=2)
        async with self.node(url) as system:
            await system.served()
            await system.retention.sweep()

    def back_up(self):
        return f"sqlite:///{shutil.copy(self.file, self.directory / 'backup.db')}"

    def lose(self, rows):
        with closing(sqlite3.connect(self.file)) as db, db:
            assert db.execute(f"DELETE FROM {rows}").rowcount

    async def project(self, declared):
        settings = ProjectionSettings(events_max=4)
        async with self.node() as system, Projections(system, self.tables, [declared], settings=settings) as tables:
            await tables.caught_up(declared)
            if declared is Sizes:
                return (await ask(tables, "SELECT coalesce(sum(notes), 0) FROM retention_sizes"))[0][0]
            return len(await ask(tables, "SELECT * FROM retention_words"))


@asynccontextmanager
async def opened(url):
    store = journal_from_url(url)
    await store.open(None)
    try:
        yield store
    finally:
        await store.close()
