"""The SQLite store.

Start with ``store``, which opens the journal and builds its parts on one ``database``.

Each part is one class beside its SQL, in a file that has the same name in ``actorkit.journal.postgres``:

- ``log`` reads records, ``links`` indexes them by their cause, and ``append`` stores a batch.
- ``tails`` reads many snapshots with their later events. On PostgreSQL, ``log`` does that.
- ``outbox`` reads messages, reminders and dead letters. ``outbox_changes`` applies a batch to them.
- ``runs``, ``snapshots``, ``members``, ``leases``, ``promises``, ``schemas`` and ``meta`` serve those tables.
- ``removal``, ``oldest``, ``gap_pages``, ``removal_facts`` and ``removed_ids`` serve retention.
- ``archive`` is the archive's index.
- ``browsing`` has the operator's searches, and ``rows`` serves ``actorkit journal copy``.

These modules write to the file safely:

- ``writer`` is the thread that runs transactions on a ``connection``, under the fair file ``lock``.
- ``checkpoint`` empties the write-ahead log, ``errors`` translates failures, and ``statements`` batches rows.
- ``process`` starts a child process for appends under load. It runs ``process_main``, and exchanges ``frames``.

These modules manage the file as a whole:

- ``migrations`` defines the tables, ``setup`` creates and checks them, and ``upgrade`` migrates an older file.
- ``backup`` backs up and restores a journal, and ``files`` replaces a file atomically.
"""

from actorkit.journal.sqlite.store import SqliteJournal

__all__ = ["SqliteJournal"]
