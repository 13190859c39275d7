"""The PostgreSQL store, which needs the ``postgres`` extra.

Start with ``single``, which builds the parts. ``store`` is the public class. It uses ``partitions`` if its URL names a
journal over several databases.

Each part is one class beside its SQL, in a module with the same name as in ``actorkit.journal.sqlite``: ``log``,
``outbox``, ``runs``, ``snapshots``, ``leases``, ``members``, ``schemas``, ``removal``, ``removed_ids``, ``gap_pages``,
``removal_facts``, ``oldest``, ``promises``, ``meta``, ``archive``, ``browsing`` and ``rows`` (copies). Only this engine
has ``inbox`` and ``standby``.

``append`` stores a batch, which ``plan`` works out and ``packing`` encodes. ``setup`` creates and upgrades a journal
from ``migrations`` and ``functions``. ``links`` is the lineage index.

All parts run their statements through ``connections``, and encode names with ``names``. The PostgreSQL client is
``actorkit._base.postgres``.
"""

from actorkit.journal.postgres.store import PostgresJournal

__all__ = ["PostgresJournal"]
