"""The SQLite store. Start with ``store``.

The SQL of each table has its own module (``events``, ``outbox``, ``runs``, ``snapshots``, ``members``, ``forms``),
named as in ``actorkit.journal.postgres``. ``schema`` creates and checks the file, and ``migrations`` upgrades it.
"""

from actorkit.journal.sqlite.store import SqliteJournal

__all__ = ["SqliteJournal"]
