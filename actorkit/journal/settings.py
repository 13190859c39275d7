"""Settings of journals, with units, formulas and costs."""

from __future__ import annotations

import msgspec

__all__ = ["PostgresSettings", "SqliteSettings", "WriterSettings"]


class WriterSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The group-commit writer of a process."""

    batch_max_appends: int = 4096
    """The most appends in one commit. More amortises a flush better, but a commit lasts longer (about 10 µs each)."""
    batch_max_bytes: int = 8 << 20
    """The most content in one commit; a single larger append still goes, alone. To keep their order, the messages of
    one delivery (at most 64) may take a commit beyond this bound and the one before."""
    queue_max_appends: int = 65_536
    """The most appends that wait for the next commits; beyond that, ``Overloaded``. About 1 s of work at full speed."""
    queue_max_bytes: int = 64 << 20
    """The most content that may wait; this bounds the writer's memory."""
    append_timeout_s: float = 10.0
    """The time that a commit may take until its appends count as uncertain. Longer than the store's own time limits."""
    overdue_max_batches: int = 4
    """The most batches that may be without an answer after their timeout; beyond that, nothing more is sent to the
    store."""
    close_timeout_s: float = 5.0
    """The time that closing waits for what is queued; then the rest is given up."""


class SqliteSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A journal in one SQLite file."""

    busy_timeout_s: float = 5.0
    """The time that one call waits for other processes: first for the lock beside the file, then for SQLite's own
    lock."""
    gate_max_s: float = 0.25
    """The time that a process waits for the one that is next in line before it goes around it, which may have been
    stopped. Shorter: less delay by that, for less fairness where writes last long. Well below
    ``ClusterSettings.lease_s``."""
    payload_max_bytes: int = 1 << 20
    """The largest payload, metadata or outcome of one record. Large records hold up everything behind them."""
    jobs_max: int = 1024
    """The most writes that wait for the writer's thread; beyond that, ``JournalUnavailable``."""
    reads_max: int = 10_000
    """The most reads that are under way or waiting; beyond that, ``JournalUnavailable``."""
    replay_max_bytes: int = 4 << 20
    """The most payload that a replay reads at once; a single larger one still is, alone. It holds three such pages."""
    streams_cached_max: int = 100_000
    """The most streams whose numbers the writer remembers, at about 250 bytes each; others cost one look-up per
    batch."""
    checkpoint_pages: int = 16_000
    """The size of the log file, roughly, in pages of 4 KiB, at which its content moves to the database. Fewer: the same
    pages are written more often (4,000 cost a tenth of the throughput); more: a larger file, a longer start after a
    crash."""
    wal_max_bytes: int = 256 << 20
    """Beyond this size the log file is cut, for which readers are waited for. Twice ``checkpoint_pages`` or more."""
    truncate_timeout_s: float = 0.2
    """The time that cutting the log file waits for readers while appends wait; then it is tried again later."""
    cache_max_kib: int = 64 << 10
    """The writer's page cache."""
    process_after_appends: int | None = 1_000
    """The number of appends, in commits of 16 or more, after which a separate process stores appends. That makes about
    twice as many a second and costs about 30 MiB. 0: from the start; ``None``: never (as where no process can be
    started)."""


class PostgresSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A journal in PostgreSQL."""

    connections_max: int = 4
    """The connections that a journal opens on demand; reads use all but one. Appends and heartbeats go first, and open
    up to two more if they have to wait. More: more reads at once, for 5 to 10 MiB each on the server."""
    idle_timeout_s: float = 5.0
    """The time after which an unused connection is closed."""
    connect_timeout_s: float = 3.0
    """The time limit for connecting, unless the URL has a ``connect_timeout``."""
    answer_timeout_s: float = 8.0
    """The time limit for getting a connection, and for a statement, whose connection is then given up. Less than
    ``WriterSettings.append_timeout_s``, so that the connection is a new one when the writer goes on."""
    long_timeout_s: float = 3600.0
    """The time limit for a migration, and for a query on tables while the server is seen to be working on it."""
    lock_timeout_s: float = 4.0
    """The time that the server waits for a lock, such as that of a shard whose last append waits for a standby. Less
    than ``answer_timeout_s``: then it is known that nothing was stored."""
    waiting_max: int = 10_000
    """The most statements that wait for a connection; beyond that, ``JournalUnavailable``."""
    payload_max_bytes: int = 1 << 20
    """The largest payload, metadata or outcome of one record. Large records hold up everything behind them."""
    replay_max_bytes: int = 4 << 20
    """The most payload that a replay reads at once; a single larger one still is, alone."""
    streams_cached_max: int = 100_000
    """The most streams whose numbers are remembered, at about 250 bytes each; others cost one look-up per batch."""
