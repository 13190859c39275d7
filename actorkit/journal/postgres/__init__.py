"""The PostgreSQL store, which needs the ``postgres`` extra. Start with ``store``.

The SQL of each table has its own module (``events``, ``outbox``, ``runs``, ``snapshots``, ``members``, ``forms``),
named as in ``actorkit.journal.sqlite``. ``migrations`` and ``setup`` create and upgrade the tables.

The connection layer, from the bottom: ``address`` parses a URL, ``session`` is one connection, ``servers`` chooses the
host with the rules in ``succession``, and ``pool`` shares sessions. ``connections`` serves the journal from a pool, and
``engine`` serves the tables of projections.
"""

from actorkit.journal.postgres.store import PostgresJournal

__all__ = ["PostgresJournal"]
