"""The SQLite store. Start with ``store``.

The SQL of each table has its own module (``events``, ``outbox``, ``runs``, ``snapshots``, ``members``, ``forms``),
named as in ``actorkit.journal.postgres``. ``migrations`` defines the tables, and ``upgrade`` migrates older files.
"""

from actorkit.journal.sqlite.store import SqliteJournal

__all__ = ["SqliteJournal"]
