"""Services that an entity needs from the process that it lives in. The composition root supplies them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from actorkit._util.clock import Clock, Randomness
from actorkit._util.histogram import Histogram
from actorkit.errors import JournalFailed
from actorkit.journal.protocols import Append, Appended, Store
from actorkit.journal.writer import GroupCommit
from actorkit.persistence.calls import Call
from actorkit.persistence.features import JournalFeatures
from actorkit.persistence.key_reads import KeyReads
from actorkit.persistence.known_schemas import KnownSchemas
from actorkit.persistence.settings import PersistenceSettings
from actorkit.persistence.snapshot_writer import SnapshotWriter
from actorkit.persistence.stamps import Stamps

if TYPE_CHECKING:
    import asyncio

__all__ = ["Counters", "EntityServices", "ShardOwnership"]


class ShardOwnership(Protocol):
    """The shard that an entity belongs to."""

    number: int
    epoch: int
    """The epoch under which it is owned; grows when the owner raises it itself."""
    tenure: int
    """The epoch since which nobody else can have owned it."""
    direct: bool
    """True if calls may go straight to its entities."""

    def lease_is_valid(self) -> bool:
        """True if the lease holds now, by a fresh reading of a clock that counts suspend time."""
        ...

    def wait_for_lease(self, then: Callable[[], None]) -> None:
        """Has ``then`` called once, later: when the lease holds, or is lost and all entities have ended."""
        ...

    def raise_epoch(self, above: int) -> None:
        """Has the epoch raised, unless it is above that one already. Once the lease holds again, an append that is in
        doubt can never be stored any more."""
        ...


class Counters(msgspec.Struct, gc=False):
    """Counts of what entities have done in this process, since its start."""

    commands: int = 0
    queries: int = 0
    rejected: int = 0
    messages_refused: int = 0
    deduplicated: int = 0
    handler_failures: int = 0
    settlements: int = 0
    recoveries: int = 0
    recovery_failures: int = 0
    events_replayed: int = 0
    snapshots_ignored: int = 0
    effects_failed: int = 0
    runs_expired: int = 0
    records_removed: int = 0
    command_seconds: Histogram = msgspec.field(default_factory=Histogram)
    """The time from the start of a call to the end of its commit, for each command that stores something."""


@dataclass(kw_only=True, slots=True)
class EntityServices:
    """The services that all entities of a process share."""

    loop: asyncio.AbstractEventLoop
    clock: Clock
    randomness: Randomness
    store: Store
    writer: GroupCommit
    settings: PersistenceSettings
    drives: Callable[[Call[Any]], bool]
    """True unless the call is a step of a workflow that another node may run by now."""
    begin_task: Callable[[Coroutine[Any, Any, None], str], None]
    """Runs something in a task that nobody waits for; under this name it is logged if it crashes."""
    snapshots: SnapshotWriter
    publish: Callable[[int, str, str, str, int, Any], None]
    """(shard, entity type, name of the published method, entity id, sequence, value or ``None``)"""
    decided: Callable[[Append, Appended], None]
    """Called when an append with messages, reminders or a note of a run is stored."""
    check_channel: Callable[[int, str, str], None]
    """(shard of the sender, sender, receiver): raises ``Overloaded`` where too many messages wait between them."""
    fatal: Callable[[JournalFailed], None]
    counters: Counters
    features: JournalFeatures
    live_run: Callable[[str], object] = lambda _: None
    """The run of a workflow with this stream, if it is being executed here."""
    run_version: Callable[[str, int, int], int] = lambda _, own, asked: min(own, asked)
    """(workflow, its version here, the caller's version): the version that a new run gets."""
    has_old_owners: Callable[[], bool] = lambda: False
    """True if a node of 0.2.0 or earlier may take over a run."""
    members: Callable[[], Sequence[Any]] = tuple
    """The members of the cluster as this node sees them. Declared schedules read their labels."""
    drivers: dict[int, int] = field(default_factory=dict[int, int])
    """The epoch under which the runs of each shard are driven, as the newest of their steps gives it."""
    forms: KnownSchemas = field(default_factory=KnownSchemas)
    stamps: Stamps = field(default_factory=Stamps)
    states_bytes: int = 0
    """The size of the states of all entities in memory, about, as they are stored."""
    answers_bytes: int = 0
    """The size of the answers that wait at the output gates of all entities and rest on memory."""
    keys_bytes: int = 0
    """The memory that all entities take for the fingerprints of idempotency keys."""
    key_reads: KeyReads = field(init=False)

    def __post_init__(self) -> None:
        self.key_reads = KeyReads(self.store, self.begin_task)
