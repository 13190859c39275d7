"""The PostgreSQL store, which needs the ``postgres`` extra. Start with ``store``.

The SQL of each table has its own module (``events``, ``outbox``, ``runs``, ``snapshots``, ``members``, ``forms``),
named as in ``actorkit.journal.sqlite``. ``migrations`` creates and upgrades the tables.
"""

from actorkit.journal.postgres.store import PostgresJournal

__all__ = ["PostgresJournal"]
