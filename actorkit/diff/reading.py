"""Opens a journal that must not be changed."""

from __future__ import annotations

from actorkit._util.redaction import redact
from actorkit.errors import ConfigurationError
from actorkit.journal.protocols import KeptStore
from actorkit.journal.sqlite import SqliteJournal
from actorkit.journal.standby import StandbyStore
from actorkit.journal.urls import journal_from_url

__all__ = ["open_for_reading"]


async def open_for_reading(url: str) -> KeptStore:
    """Neither creates nor migrates the journal. A PostgreSQL standby will do. Raises ``ConfigurationError``."""
    store = journal_from_url(url)
    if not isinstance(store, KeptStore):
        raise ConfigurationError(f"{redact(url)} is an in-memory journal. Give a sqlite:// or postgresql:// URL.")
    if isinstance(store, StandbyStore):
        store.allow_standby()
    await store.find()
    if isinstance(store, SqliteJournal) and store.outdated_schema() is not None:
        raise ConfigurationError(f"{redact(url)} has an older schema. Run `actorkit journal upgrade` on a copy of it.")
    await store.open(None)
    return store
