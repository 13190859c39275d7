"""Settings of persistent actors."""

from __future__ import annotations

from actorkit._compat.settings import RetiredPersistenceSettings

__all__ = ["PersistenceSettings"]


class PersistenceSettings(RetiredPersistenceSettings, frozen=True, kw_only=True):
    """Settings of persistent actors. Every limit has a reason; raise one only with the memory that it costs."""

    deadline_default_s: float = 5.0
    """The deadline of a call that gives none."""

    calls_max: int = 50_000
    """Calls of one entity that wait for the journal: to be handled, or to be answered. One more is answered
    ``Overloaded``. About 1 KiB each."""

    answers_max_bytes: int = 64 << 20
    """Answers of queries of all entities that cannot leave yet, since they rest on events that are not stored. One
    more is answered ``Overloaded``."""

    openings_max: int = 512
    """Entities that come into memory with one read of the journal, where their streams are short. More: more of them a
    second, and longer turns of the loop."""

    recoveries_max: int = 64
    """Entities with longer streams that rebuild their state at the same time; the others wait. More: faster after a
    start, with more memory and less left for the entities that are up."""

    recovery_page_events: int = 5_000
    """Events that recovery reads at once; between pages other work runs."""

    clocks_differ_max_s: float = 60.0
    """A command that the framework sends again is looked for among the entity's events from so long before its caller
    had begun it: more than clocks go wrong meanwhile. A jump of a clock counts as a second, however far it goes."""

    snapshot_every_events: int = 1_000
    """A snapshot is taken after this many events (more where the state is large, since a snapshot's cost grows with it:
    at least its size in bytes / 100). Fewer: quicker recovery for more writing; 0: none."""

    snapshot_after_recovery_s: float = 0.5
    """A recovery that took longer is followed by a snapshot, so that the next one is quicker."""

    snapshots_keep: int = 2
    """Snapshots of one entity that are kept; the older ones stand in where the newest turns out corrupt."""

    snapshots_max_waiting: int = 256
    """Snapshots that wait to be stored; beyond that the oldest waiting one is dropped, since all are expendable."""

    keys_window_s: float = 26 * 3600
    """The time for which an idempotency key is remembered, by event time: the promised 24 h and a margin of 2 h."""

    keys_max: int = 100_000
    """Keys that one entity remembers; beyond that new ones are answered ``Overloaded`` rather than old ones
    forgotten."""

    keys_in_memory: int = 4_096
    """Newest keys of one entity that are held in memory; older ones are looked up in the store, one read for each new
    key. About 300 bytes each, and the outcome."""

    keys_in_memory_max_bytes: int = 4 << 20
    """Size of the outcomes that one entity holds in memory for its keys; as above."""

    keys_of_all_max_bytes: int = 128 << 20
    """The same for all entities together, keys included. Beyond that an entity with a new key keeps only those in
    memory that are not stored yet."""
