"""A projection, a journal and settings for the tests that delete entities."""

import sqlalchemy as sa

from actorkit import Deleted, SystemSettings
from actorkit.errors import ConfigurationError
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.settings import PersistenceSettings
from actorkit.projection import Cause, Projection, on
from tests.sharding.retention.kit import Noted
from tests.support.tuning import tuned

OFTEN = SystemSettings(persistence=tuned(PersistenceSettings, snapshot_every_events=2, recovery_page_events=10))


class Search(Projection, name="retention_search"):
    words = sa.Table("retention_words", sa.MetaData(), sa.Column("notebook", sa.Text), sa.Column("word", sa.Text))

    @on(Noted)
    async def noted(self, event: Noted, cause: Cause, db) -> None:
        await db.execute(self.words.insert().values(notebook=cause.entity, word=event.text))

    @on(Deleted)
    async def deleted(self, event: Deleted, cause: Cause, db) -> None:
        await db.execute(self.words.delete().where(self.words.c.notebook == cause.entity))


async def reminders_of(store):
    page = await store.read_due(range(store.shards), until_us=1 << 62, limit=100, skip=())
    return sorted((due.stream.partition("/")[2], due.name) for due in page.items)


class RefusesRemoval(MemoryJournal):
    refuses = True

    async def use_feature(self, feature):
        if self.refuses and feature in ("deletion", "retention"):
            raise ConfigurationError("an older node lacks that feature")
        await super().use_feature(feature)
