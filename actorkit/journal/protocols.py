"""The protocol that a journal store implements, for authors of stores.

A store holds one **log per shard**. A record in the log is either one event of one stream, or the outcome of a command
that emitted nothing but has an idempotency key. Positions in a shard start at 1 and follow commit order. They have no
gaps if `Capabilities.gapless_positions` is set. The events of a stream are numbered from 1 by `sequence`, without gaps.
An outcome record has a position, and the sequence 0.

A store also holds the **outbox**. An append may send messages to other streams and set reminders. Each stays until an
append of the receiver *settles* (acknowledges) it, which deletes its row in the same transaction. If the row is gone,
the append fails. So each takes effect once, however often it is delivered (Helland, "Life beyond distributed
transactions", 2007). The messages from one stream to another form a *lane*: an ordered channel that is retried as a
whole, and exists while it has messages.

A workflow run is a stream too. Its appends also maintain its row in the **table of runs**, so that runs can be found by
phase, step and age without reading their events.

Retention may remove records later, and lists the gaps that it leaves. See `actorkit.journal.removal`.

Every append carries the shard's epoch. The transaction that would store the append rejects it if the epoch has changed
(the fencing token of Kleppmann, "How to do distributed locking", 2016; Chubby's sequencers).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeAlias, runtime_checkable

import msgspec

from actorkit.errors import JournalCorrupt

__all__ = [
    "ANY",
    "Acquired",
    "Append",
    "AppendResult",
    "Appended",
    "Capabilities",
    "Conflict",
    "Due",
    "DuePage",
    "EventForm",
    "EventPage",
    "Feature",
    "FeatureStore",
    "Fenced",
    "FormStore",
    "Gone",
    "Held",
    "InboxStore",
    "Journal",
    "KeptStore",
    "Lane",
    "MemberStore",
    "NewEvent",
    "Posted",
    "Presence",
    "Recorded",
    "Refused",
    "RefusedCall",
    "Reminder",
    "Row",
    "RunEntry",
    "RunNote",
    "RunStore",
    "Sending",
    "Settlement",
    "ShardStatus",
    "SnapshotStore",
    "Store",
    "StoredEvent",
    "StoredForms",
    "StoredSnapshot",
    "StreamOrigin",
    "StreamStart",
    "Taken",
]


class Capabilities(msgspec.Struct, frozen=True, kw_only=True):
    """The differences between stores. Check these instead of the store's class."""

    durable: bool
    """True if an acknowledged append survives the end of the process."""
    multi_process: bool
    """True if several processes may open the same store."""
    gapless_positions: bool
    """True if positions within a shard have no holes; else they only grow."""
    multi_stream_atomic: bool
    """True if one batch is one transaction, so that its appends become visible together."""
    payload_max_bytes: int
    """The largest payload, metadata, outcome, call or refusal; an append with a larger one is ``Refused``."""


# ------------------------------------------------------------------------------------------------------------ appends


class NewEvent(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An event that is to be stored."""

    type: str
    version: int
    payload: bytes


class Sending(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A message in the outbox. It is redelivered until an append of the receiver settles it.

    Its number is `position of the append's last record << 12 | index in Append.sends`, so the numbers in a lane
    increase.
    """

    target: str
    """The receiving stream; may be the sender itself."""
    call: bytes
    """The call that the receiver is to handle; opaque to the store."""


class Reminder(NamedTuple):
    """Sets the stream's reminder of that name, in place of an earlier one of the same name."""

    name: str
    at_us: int
    """The time when it is due: microseconds since 1970 UTC. 0 deletes the reminder of that name, if there is one."""
    call: bytes = b""
    """The call that the stream is to handle then; opaque to the store."""


class Settlement(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The message or reminder that an append acknowledges. The append deletes its row, and fails if there is none."""

    sender: str
    """The stream that has sent the message; for a reminder the appending stream itself."""
    number: int
    """The message's number, or the reminder's `at_us`, so that a rescheduled reminder is not deleted."""
    name: str | None = None
    """The reminder's name, or `None` for a message."""
    refusal: bytes | None = None
    """If set, the receiver rejected the call. The store keeps the call with this value, for `read_refused`."""


class Lane(NamedTuple):
    """Sets the next delivery attempt for the messages from the appending stream to `target`, if there are any.

    Only the owner of the sender's shard sets it. A lane whose messages were all handled needs none.
    """

    target: str
    at_us: int
    tries: int
    """The number of failed attempts."""


class RunNote(NamedTuple):
    """The new row of the appending workflow run in the table of runs. It replaces the previous row."""

    phase: str
    """The run's phase: at most 256 characters, like ``step``."""
    active: bool
    """Whether the shard's owner must execute the run. False if the run is waiting or has finished."""
    step: str = ""
    """The step that it waits for, as ``Wallet.hold``."""
    tries: int = 0
    """The number of failed attempts of the step."""
    why: str = ""
    """Why the run is not progressing, in words; at most 4,096 characters."""


class EventForm(NamedTuple):
    """The schema of the stored events with one name and version, in one entity type.

    It can also be the signature of a method. The name then starts with a dot, and the version is 0.
    """

    type: str
    """The entity type."""
    event: str
    version: int
    form: str
    """Opaque to the store. One event may have several, since not every change needs a new version."""
    release: int
    """The number of the program that has stored it first, as ``enter_release`` gives it."""


class StreamOrigin(NamedTuple):
    """Says that an event of the append replaces all earlier ones of its stream. See ``actorkit.journal.removal``."""

    sequence: int
    deletes: bool
    """True if the stream's snapshots, its reminders and its row in the table of runs are deleted. That happens after
    the append's settlement, and before its own reminders and its note are stored."""


ANY: Final = -1
"""The value of `Append.expected` that skips the sequence check. Only for appends without events."""


class Append(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The records, messages and reminders of one command on one stream. They are stored atomically.

    Each event is a record. Without events, an outcome and messages share one record that has no sequence. Reminders,
    lanes, a settlement and a run's row create no record.
    """

    shard: int
    epoch: int
    """The shard's epoch, from 1: an append under epoch 0 is always fenced, also in a shard that was never acquired."""
    stream: str
    expected: int
    """The stream's sequence before this append; 0 for a stream without events. ``ANY``: it is not checked."""
    events: tuple[NewEvent, ...]
    time_us: int
    """The records' time, in microseconds since 1970 UTC.

    An event or an outcome is never older than the stream's previous event. An append of messages alone has the node's
    wall time, because the messages are due then.
    """
    metadata: bytes
    """The origin of the append: who caused it. Opaque to the store, kept with each event."""
    key: str | None = None
    """The command's idempotency key, under which ``find_key`` finds its record; scoped to the stream."""
    outcome: bytes | None = None
    """The outcome of the command; opaque to the store, kept with the last event or as a record of its own."""
    sends: tuple[Sending, ...] = ()
    """At most 4,096 messages. A new lane is due at `time_us`. An existing lane keeps its due time, so new messages wait
    behind ones that are being retried.
    """
    reminders: tuple[Reminder, ...] = ()
    """Set or deleted in this order, after the settlement: a reminder's own append may set it again."""
    settles: Settlement | None = None
    """The message or reminder that the append acknowledges. Only the receiver's shard is fenced, not the sender's."""
    lanes: tuple[Lane, ...] = ()
    """The next delivery attempts of lanes, applied after the rest of this append."""
    forms: tuple[EventForm, ...] = ()
    """The schemas of its events that may not be stored yet. A stored schema is not changed."""
    run: RunNote | None = None
    """The stream's new row in the table of runs, or `None` to leave it unchanged."""
    origin: StreamOrigin | None = None
    """Only for a ``RemovalStore``, and only after ``use_feature``."""


class Appended(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The append is stored and durable.

    `position` is that of its last record, or the head of the shard's log if it created no record.
    """

    position: int
    first_in_lanes: bool = False
    """True if each of its messages is the first of its lane, so that they can be delivered without being read."""


class Fenced(msgspec.Struct, frozen=True, gc=False):
    """The append was not stored, because the shard has another epoch."""

    epoch: int


class Conflict(msgspec.Struct, frozen=True, gc=False):
    """The append was not stored, because the stream's sequence is not the expected one."""

    sequence: int


class Gone(msgspec.Struct, frozen=True, gc=False):
    """The append was not stored, because the message or reminder that it settles was already handled."""


class Refused(msgspec.Struct, frozen=True, gc=False):
    """The append was not stored and never can be, for example because it is too large."""

    why: str


AppendResult: TypeAlias = Appended | Fenced | Conflict | Gone | Refused | JournalCorrupt
"""The result of one append. `JournalCorrupt` is returned here, not raised: the append was not stored, because the
stored data is inconsistent.
"""


class Recorded(msgspec.Struct, frozen=True, gc=False):
    """A record as it was read."""

    shard: int
    position: int
    stream: str
    sequence: int
    """0 for an outcome or messages without events."""
    type: str
    """Empty where ``sequence`` is 0."""
    version: int
    payload: bytes
    time_us: int
    epoch: int
    metadata: bytes
    key: str | None
    outcome: bytes | None


StoredEvent: TypeAlias = tuple[int, str, int, bytes, int]
"""The parts of an event that a replay needs, and nothing else: sequence, type, version, payload, time in
microseconds."""


class EventPage(msgspec.Struct, frozen=True, gc=False):
    """Consecutive events of one stream, in columns, for replay."""

    sequences: Sequence[int]
    """The events' sequence numbers, ascending."""
    kinds: Sequence[tuple[str, int]]
    """Type and version of each event."""
    payloads: Sequence[bytes]
    time_us: int
    """The time of the last event; 0: there is none."""
    more: bool
    """True if there may be events after these. An empty page is the end."""

    @classmethod
    def of(cls, events: Sequence[StoredEvent], *, more: bool = False) -> EventPage:
        """Builds a page from `events`. `more` says whether further events may follow."""
        return cls(
            [event[0] for event in events],
            [event[1:3] for event in events],
            [event[3] for event in events],
            events[-1][4] if events else 0,
            more,
        )


class StreamStart(msgspec.Struct, frozen=True, gc=False):
    """The answer of ``read_starts`` for one stream."""

    events: EventPage | None
    """The stream's first events, or `None` if it must be recovered separately because it has a snapshot or did not
    fit."""
    keyed: bool
    """True if it has any record with a key."""


class Due(msgspec.Struct, frozen=True, gc=False):
    """A reminder whose time has come, or a lane whose messages are to be delivered."""

    shard: int
    stream: str
    name: str
    """The reminder's name, or the lane's target."""
    lane: bool
    at_us: int
    tries: int
    """The lane's failed attempts; 0 for a reminder."""
    calls: tuple[tuple[int, bytes], ...]
    """Pairs of number and call. For a lane, its first messages in order: at most 64, and at most 1 MiB unless the first
    alone is larger. For a reminder, its one call, numbered by its `at_us`.
    """


class DuePage(msgspec.Struct, frozen=True, gc=False):
    """One page of the lanes and reminders that are due."""

    items: list[Due]
    next_us: dict[int, int]
    """For each requested shard, the earliest due time of anything that was neither returned nor skipped. If that is not
    after `until_us`, more can be read at once.
    """


class RefusedCall(msgspec.Struct, frozen=True, gc=False):
    """A message or reminder that its receiver rejected, kept for operators."""

    id: int
    """A number that grows with each refused call."""
    sender: str
    target: str
    """The receiving stream; for a reminder the same as ``sender``."""
    call: bytes
    refusal: bytes
    time_us: int
    """The time of the append that refused it."""


class Journal(Protocol):
    """Appending to and reading from the shards' logs.

    ``open`` is called once, before anything else, and ``close`` once, after everything else. All calls are made from
    the same asyncio loop and may overlap.
    """

    @property
    def capabilities(self) -> Capabilities: ...

    @property
    def shards(self) -> int:
        """The number of shards that the store was created with; known once it is open."""
        ...

    @property
    def generation(self) -> int:
        """Increases whenever the store may have lost commits, as in a restore or a copy. Known once it is open."""
        ...

    @property
    def local_host(self) -> str:
        """The address of this machine on the way to the store, by which other members reach it. Known once it is
        open."""
        ...

    @property
    def secret(self) -> bytes:
        """32 random bytes, created with the store, with which its members authenticate each other.

        Empty if only one process can open the store. Known once it is open.
        """
        ...

    async def open(self, shards: int | None) -> None:
        """Opens the store, and creates it if it does not exist.

        Leftovers of failed commits are resolved first, so everything that is read afterwards is durable.

        Args:
            shards: The number of shards. `None` accepts an existing store, and creates a new one with 256.

        Raises:
            NamespaceMismatch: The store has another number of shards.
            JournalUnavailable: The store cannot be opened.
        """
        ...

    async def close(self) -> None: ...

    def append(self, batch: Sequence[Append]) -> Awaitable[list[AppendResult]]:
        """Stores a batch in one commit. Each append succeeds or fails separately, in the given order.

        When an append fails, the later appends of its stream conflict. Cancelling the call leaves the batch's outcome
        unknown.

        Implement this with `async def`, or return a future for work that has already begun. In that case, raise errors
        only through the future, and store batches in the order of the calls, because the next batch may arrive before
        the future completes.

        Args:
            batch: The appends.

        Returns:
            One result for each append, once everything that was stored is durable.

        Raises:
            JournalUnavailable: Nothing was stored.
            AppendUncertain: It is unknown whether the batch was stored.
            JournalFailed: The process must exit.
        """
        ...

    async def read_stream(self, stream: str, *, after: int, limit: int) -> list[Recorded]:
        """Reads the events of one stream.

        Args:
            stream: The stream, as `type/id`.
            after: Return events with a greater sequence. 0 or less starts at the beginning.
            limit: The maximum number of events. 0 or less returns none.

        Returns:
            The events in ascending order.
        """
        ...

    async def read_events(self, stream: str, *, after: int, limit: int) -> EventPage:
        """Reads like `read_stream`, with the same `stream`, `after` and `limit`, but only the data that a replay needs.

        It may return fewer events if they are large. Recovery uses it, so make it the store's fastest read.
        """
        ...

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        """Reads the log of one shard, including outcome records.

        Args:
            shard: The shard's number.
            after: Return records with a greater position. 0 or less starts at the beginning.
            limit: The maximum number of records. 0 or less returns none.

        Returns:
            The records in ascending order.
        """
        ...

    async def read_logs(self, ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        """Reads the logs of several shards at once, including outcome records.

        Args:
            ranges: For each shard, the position after which to start and the last position to read. Only records that
                were stored before the call are certain to be included, so take the end from `status`.

        Returns:
            The records, by shard and then by position.
        """
        ...

    async def find_key(self, stream: str, key: str, *, since_us: int) -> Recorded | None:
        """Returns the newest record of `stream` with this `key` and a time of at least `since_us`, or `None`."""
        ...

    async def recent_keys(self, stream: str, *, since_us: int, limit: int) -> list[Recorded]:
        """Returns up to `limit` keyed records of `stream` with a time of at least `since_us`, newest first."""
        ...

    async def count_keys(self, stream: str, *, since_us: int) -> int:
        """Counts the keyed records of the stream that have a time of at least ``since_us``."""
        ...

    async def streams(self, type: str, *, after: str, limit: int) -> list[str]:
        """Returns up to `limit` stream names of the entity `type` that sort after `after`, in ascending order.

        A stream that has only an outcome record is included. One whose newest event is a deletion is left out; see
        `actorkit.journal.listing`.
        """
        ...

    async def read_starts(self, streams: Sequence[str], *, limit: int) -> list[StreamStart]:
        """Reads the beginnings of many streams at once, to activate new entities and ones with short histories.

        Args:
            streams: The streams.
            limit: The maximum number of events per stream.

        Returns:
            One result for each stream. The total size is bounded, so a page may end early. It then has `more` set, and
            `read_events` continues it.
        """
        ...

    async def read_due(
        self, shards: Sequence[int], *, until_us: int, limit: int, skip: Collection[tuple[str, str, bool]]
    ) -> DuePage:
        """Reads the reminders and lanes that are due, roughly oldest first.

        Each shard with anything due gets a share of the page. So a page may be short although more is due, which
        `next_us` shows. The cost must depend only on `limit` and `skip`, not on the size of the outbox.

        Args:
            shards: The shards to read.
            until_us: The latest due time to include.
            limit: The maximum number of entries.
            skip: The entries that are being delivered already, as stream, name and whether it is a lane.
        """
        ...

    async def unsettled(self, settlements: Sequence[Settlement]) -> list[bool]:
        """Returns for each of the `settlements` whether its row still exists, so that settling it would not give
        `Gone`.
        """
        ...

    async def read_refused(self, *, after: int, limit: int) -> list[RefusedCall]:
        """Returns up to `limit` rejected calls with an id greater than `after`, in ascending order."""
        ...

    async def retry_refused(self, id: int) -> bool:
        """Moves a rejected call back into its lane, which becomes due at once.

        A message keeps its number, and so comes before newer ones. A reminder becomes a message from the stream to
        itself, ahead of all others, because its name may be in use again.

        Args:
            id: The id of the rejected call.

        Returns:
            Whether there was such a call.
        """
        ...

    async def drop_refused(self, id: int) -> bool:
        """Deletes the rejected call with this `id`, and returns whether there was one."""
        ...


# ---------------------------------------------------------------------------------------------------------- snapshots


class StoredSnapshot(msgspec.Struct, frozen=True, gc=False):
    """A stream's serialized state after one of its events. Deleting it loses no data."""

    stream: str
    sequence: int
    time_us: int
    payload: bytes


class SnapshotStore(Protocol):
    """Snapshots, by stream and sequence."""

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        """Stores a `snapshot`, and deletes all but the stream's `keep` newest ones. It must not delay appends for
        long."""
        ...

    async def load_snapshots(
        self, stream: str, *, max_sequence: int | None = None, max_time_us: int | None = None, limit: int = 3
    ) -> list[StoredSnapshot]:
        """Returns up to `limit` snapshots of `stream`, newest first, up to `max_sequence` and `max_time_us`."""
        ...

    async def delete_snapshots(self, name: str, *, limit: int = 1_000) -> int:
        """Deletes snapshots.

        Args:
            name: A stream (`pool/a`), an entity type (`pool`), or an empty string for all.
            limit: The maximum number to delete.

        Returns:
            The number that were deleted.
        """
        ...


# ------------------------------------------------------------------------------------------------- members and leases


class Presence(msgspec.Struct, frozen=True, gc=False):
    """A member's latest heartbeat."""

    member: str
    """Identifies one incarnation of one node."""
    number: int
    """Grows in the order in which members have joined."""
    beats: int
    """The number of heartbeats that the member has sent."""
    record: bytes
    """The member's description of itself; opaque to the store."""


class Acquired(msgspec.Struct, frozen=True, gc=False):
    """The shard is the caller's, under a new epoch. ``head`` is the position of its newest record."""

    shard: int
    epoch: int
    head: int


class Held(msgspec.Struct, frozen=True, gc=False):
    """The shard belongs to another member. If `owner` is empty, the caller is not a member and cannot acquire
    shards."""

    shard: int
    epoch: int
    owner: str


class ShardStatus(msgspec.Struct, frozen=True, gc=False):
    """One shard's record: which member owns it (empty: none), its epoch, the position of its newest record."""

    shard: int
    owner: str
    epoch: int
    head: int


class MemberStore(Protocol):
    """Cluster membership and shard ownership.

    The store has no clock. A member is removed when others report that they have seen no heartbeat from it for a whole
    lease, by their own clocks (as in DynamoDB's lock client and Kubernetes leases). Its shards are then free.

    Like all writes, these methods raise `JournalUnavailable` if nothing was changed, `AppendUncertain` if that is
    unknown, and `JournalFailed` if the process must exit. An uncertain `acquire` may have raised the epoch, so acquire
    again.
    """

    async def announce(
        self, member: str, record: bytes, *, joins: bool = False, gone: Collection[tuple[str, int]] = ()
    ) -> list[Presence]:
        """Records a heartbeat, and removes failed members, including those whose process the store knows to have ended.

        Args:
            member: The caller.
            record: The caller's description of itself.
            joins: Add the caller if it is not a member.
            gone: Stalled members, each with the `beats` that the caller last saw. Each is removed unless it has sent a
                heartbeat since.

        Returns:
            All members, in the order of joining. If the caller is missing, it has been removed.
        """
        ...

    async def depart(self, member: str) -> None:
        """Removes `member`, if it exists, so that others can acquire its shards at once."""
        ...

    async def acquire(self, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
        """Gives `owner` each of the `shards` that is free or already its own, and raises its epoch.

        Raising the epoch of an own shard fences off the appends that are still in flight.

        Returns:
            One result for each shard.
        """
        ...

    async def release(self, epochs: Mapping[int, int], *, owner: str) -> None:
        """Frees the shards in `epochs`, a map from shard to epoch, that still belong to `owner`."""
        ...

    async def status(self, shards: Sequence[int] | None = None) -> list[ShardStatus]:
        """Returns the status of the given `shards`, or of all. The read sees every earlier commit."""
        ...


class RunEntry(msgspec.Struct, frozen=True, gc=False):
    """A row of the table of runs: the run's latest note, with the times of its first and latest notes."""

    stream: str
    phase: str
    step: str
    tries: int
    why: str
    begun_us: int
    """``time_us`` of the append that has made the row."""
    changed_us: int
    """``time_us`` of the last append with a note."""


class RunStore(Protocol):
    """The table of runs. Except for `count_runs`, a read's cost depends only on the size of its result."""

    async def active_runs(self, shards: Sequence[int], *, after: str, limit: int) -> list[str]:
        """Returns up to `limit` active runs of these `shards` whose streams sort after `after`, in ascending order."""
        ...

    async def read_runs(
        self,
        type: str,
        phase: str,
        *,
        step: str | None = None,
        until_us: int | None = None,
        after: tuple[str, int, str] | None = None,
        limit: int,
    ) -> list[RunEntry]:
        """Reads one page of runs, sorted by step, `begun_us` and stream.

        Args:
            type: The workflow's name.
            phase: The phase.
            step: Only runs at this step.
            until_us: Only runs that began at or before this time.
            after: The step, `begun_us` and stream of the last run of the previous page.
            limit: The maximum number of runs.
        """
        ...

    async def count_runs(self) -> dict[tuple[str, str], int]:
        """Counts the runs by type and phase. It scans the table, which takes under a second for a million runs."""
        ...


class StoredForms(msgspec.Struct, frozen=True, gc=False):
    """The schemas of all stored events, except forgotten ones, and the releases that recorded them."""

    forms: list[EventForm]
    releases: dict[str, int]
    """The numbers of programs, by their digests."""


class FormStore(Protocol):
    """The event schemas, which let a starting program check its classes without reading any event."""

    async def read_forms(self) -> StoredForms:
        """Returns all recorded schemas and releases."""
        ...

    async def enter_release(self, digest: str) -> int:
        """Returns the release number for a program's `digest`. New digests are numbered from 1, in order."""
        ...

    async def forget_forms(self, type: str, event: str | None = None) -> int:
        """Deletes the schemas of an entity `type`, or of one `event` of it, and returns their number. Events are
        kept."""
        ...


Feature: TypeAlias = Literal["archive", "deletion", "packing", "retention"]
"""A way to use a journal that an earlier release would misread: 0.2.0 for ``packing``, and 0.1.1 for all."""


class FeatureStore(Protocol):
    """The features that a journal uses."""

    async def use_feature(self, feature: Feature) -> None:
        """Marks the journal, permanently, as using a feature. Call it before each write that needs the feature; it
        does no I/O once it has succeeded.

        Afterwards, release 0.1.1 can neither open the journal nor join its cluster. Raises ``ConfigurationError``,
        and changes nothing, while a node of that release is running or the tables cannot be upgraded.
        """
        ...

    async def features(self) -> frozenset[Feature]:
        """Reads the features that any process has marked the journal with."""
        ...


class Store(Journal, SnapshotStore, MemberStore, RunStore, FormStore, FeatureStore, Protocol):
    """Journal, snapshots, members, runs and forms in one store, as every backend here has them."""


Row: TypeAlias = tuple[Any, ...]
"""A row as all engines have it."""


@runtime_checkable
class KeptStore(Store, Protocol):
    """A durable store, with the maintenance operations that the command line uses."""

    async def open(self, shards: int | None, *, copy_of: int = 0) -> None:
        """Opens the store like `Journal.open` with `shards`. An unfinished copy opens only if its mark equals
        `copy_of`.
        """
        ...

    async def find(self) -> None:
        """Raises `ConfigurationError` if the journal does not exist. Unlike `open`, it never creates one."""
        ...

    async def upgrade(self) -> None:
        """Migrates a journal of an earlier release. Does nothing if the journal is current.

        Raises:
            ConfigurationError: No migration exists, for example because a newer release wrote the journal.
        """
        ...

    # What a copy is made of: each ``Row`` of a table begins with its key, and has text as bytes.

    async def read_rows(self, table: str, *, after: Row, limit: int) -> Sequence[Row]:
        """Returns up to `limit` rows of `table` with a key greater than `after`, ascending. For records, use
        `read_log`.
        """
        ...

    async def add_rows(self, table: str, rows: Sequence[Row]) -> None:
        """Adds `rows` to `table` in one transaction.

        Rows of `meta` and `shard` replace the existing ones. Rows of `record` have the fields of `Recorded`, belong to
        one shard, and follow its existing records. Rows of `gap` replace the gaps and records that they cover. Rows of
        `head` set the head of a shard.
        """
        ...

    async def clear_rows(self) -> None:
        """Deletes what ``read_rows`` reads."""
        ...


# -------------------------------------------------------------------------------------------------------------- inbox


class Posted(NamedTuple):
    """A command that another program has inserted in a transaction of its own."""

    number: int
    """Grows within a transaction; transactions become visible in any order."""
    type: str
    id: str
    command: str
    arguments: str
    """A JSON object."""
    fault: str = ""
    """The reason why the row cannot be read as it was meant, if there is one. The texts are then escaped."""


class Taken(NamedTuple):
    """A posted command as a message."""

    number: int
    shard: int
    stream: str
    call: bytes
    refusal: bytes | None
    """Set: it can never be delivered, and is kept among the refused ones."""


@runtime_checkable
class InboxStore(Store, Protocol):
    """A store with an inbox, into which other programs insert commands beside rows of their own."""

    def watch_inbox(self, wake: Callable[[], None]) -> None:
        """Registers `wake`, which is called when a command is posted, from the first `read_inbox` on.

        Notifications may be lost. Call this once, after `open`.
        """
        ...

    async def last_posted(self) -> int:
        """The greatest number in the inbox; 0: it is empty."""
        ...

    async def read_inbox(self, *, after: int, limit: int) -> list[Posted]:
        """Returns up to `limit` posted commands with a number greater than `after`, in ascending order."""
        ...

    async def take_in(self, taken: Sequence[Taken], *, time_us: int) -> None:
        """Moves the commands in `taken` that are still in the inbox, in one transaction.

        Each goes to the outbox, due at `time_us`, or to the rejected calls.
        """
        ...
