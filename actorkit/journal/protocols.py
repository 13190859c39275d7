"""The duties of a journal store, for authors of backends and for everything that stands on one.

A store holds one **log per shard**. A record of the log is one event of one stream, or the outcome of one command that
emitted nothing but must be remembered (a keyed refusal, a keyed no-op). Positions within a shard start at 1, are given
in commit order and, where ``Capabilities.gapless_positions`` is set, have no holes. Events of a stream are numbered
from 1 by ``sequence`` without holes; an outcome record takes a position but no sequence (it is 0).

Beside the logs a store keeps what streams **owe**. An append may send messages to other streams and set reminders; both
stay until an append of the receiver *settles* them, which deletes their row in the same atomic step: no row, no append.
So each acts once, for as long as it can be delivered again (Helland, "Life beyond distributed transactions", 2007).
The messages from one stream to another are a *lane*, delivered in order, and tried again as one. It is there for as
long as it has messages.

A run of a workflow is a stream, too. What it does stands in its events; how far it is stands also in the **table of
runs**, one row each, written by its appends: so runs are found by phase, step and age without reading any of them.

Retention may remove records later. The holes that it leaves are listed: see ``actorkit.journal.removal``.

Every append carries the shard's epoch and is refused inside the atomic step that would store it if the shard has
another epoch by then (the fencing token of Kleppmann, "How to do distributed locking", 2016; Chubby's sequencers).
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
    """The differences between engines. Code that stands on a journal asks here, never which engine it is."""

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
    """A message that an append owes to a stream: it is delivered until that stream's append settles it.

    Its number is ``position of the append's last record << 12 | index in Append.sends``, so numbers of a lane grow.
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
    """The message or reminder that an append handles, and whose row it deletes. No row, no append."""

    sender: str
    """The stream that has sent the message; for a reminder the appending stream itself."""
    number: int
    """The message's number, or the reminder's ``at_us``: so one that was moved meanwhile stays."""
    name: str | None = None
    """The reminder's name; ``None``: it is a message."""
    refusal: bytes | None = None
    """Set: the stream refuses the call, which is then kept with this text among the refused ones (``read_refused``)."""


class Lane(NamedTuple):
    """Says when the messages from the appending stream to ``target`` are tried next. Where there are none, nothing.

    Given only by the owner of the sender's shard. Where all of a lane was handled, there is nothing to say.
    """

    target: str
    at_us: int
    tries: int
    """The number of times that it was tried in vain."""


class RunNote(NamedTuple):
    """The row in the table of runs of the appending stream, which is a run of a workflow; in place of what it said
    before."""

    phase: str
    """The run's phase: at most 256 characters, like ``step``."""
    active: bool
    """True: whoever serves the shard has to go on with it. False: it waits to be woken, or has ended."""
    step: str = ""
    """The step that it waits for, as ``Wallet.hold``."""
    tries: int = 0
    """The number of times that the step was tried in vain."""
    why: str = ""
    """The reason why the run does not go on, for people; at most 4,096 characters."""


class EventForm(NamedTuple):
    """The form of the stored events of one name and version, in entities of one type; or what one of their methods
    takes and gives: then its name has a dot before it, and the version is 0."""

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
"""``Append.expected`` of what is no decision of the stream, so that its sequence is not checked; without events."""


class Append(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The records that one command adds to one stream, and what it owes to others: stored entirely or not at all.

    Each event is a record. Without events an outcome or messages are one record together, which has no sequence.
    Reminders, lanes, a settlement and a note of a run alone leave no record.
    """

    shard: int
    epoch: int
    """The shard's epoch, from 1: an append under epoch 0 is always fenced, also in a shard that was never acquired."""
    stream: str
    expected: int
    """The stream's sequence before this append; 0 for a stream without events. ``ANY``: it is not checked."""
    events: tuple[NewEvent, ...]
    time_us: int
    """The records' time: microseconds since 1970 UTC, never less than that of the stream's previous event."""
    metadata: bytes
    """The origin of the append: who caused it. Opaque to the store, kept with each event."""
    key: str | None = None
    """The command's idempotency key, under which ``find_key`` finds its record; scoped to the stream."""
    outcome: bytes | None = None
    """The outcome of the command; opaque to the store, kept with the last event or as a record of its own."""
    sends: tuple[Sending, ...] = ()
    """Messages, at most 4,096. Each lane that begins with them is due at ``time_us``. One that has messages stays as it
    is: where it waits after a failure, newer messages wait behind the older ones."""
    reminders: tuple[Reminder, ...] = ()
    """Set or deleted in this order, after the settlement: a reminder's own append may set it again."""
    settles: Settlement | None = None
    """The message or reminder that the append handles. Of a message only the receiver's shard, which is the append's
    own, is fenced."""
    lanes: tuple[Lane, ...] = ()
    """The next tries of lanes, as the lanes are after all the rest of this append."""
    forms: tuple[EventForm, ...] = ()
    """The forms of its events that may not be stored yet. One that is there already stays as it is."""
    run: RunNote | None = None
    """The stream's row in the table of runs from now on; ``None``: what it said before, if anything."""
    origin: StreamOrigin | None = None
    """Only for a ``RemovalStore``, and only after ``use_feature``."""


class Appended(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """Stored and durable. ``position`` is that of the append's last record in its shard's log, or the newest record's
    there where the append has left none."""

    position: int
    first_in_lanes: bool = False
    """True if each of its messages is the first of its lane, so that they can be delivered without being read."""


class Fenced(msgspec.Struct, frozen=True, gc=False):
    """Surely not stored: the shard has another epoch by now."""

    epoch: int


class Conflict(msgspec.Struct, frozen=True, gc=False):
    """Surely not stored: the stream's sequence is not the expected one."""

    sequence: int


class Gone(msgspec.Struct, frozen=True, gc=False):
    """Surely not stored: the message or reminder that it settles is not there (any more), so it was handled already."""


class Refused(msgspec.Struct, frozen=True, gc=False):
    """Surely not stored, and never will be: the append itself is not acceptable (too large)."""

    why: str


AppendResult: TypeAlias = Appended | Fenced | Conflict | Gone | Refused | JournalCorrupt
"""``JournalCorrupt`` (a value here, not raised): surely not stored, because what is stored contradicts itself there."""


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
    """Events of one stream that follow each other, as a replay needs them: column by column."""

    sequences: Sequence[int]
    """Ascending."""
    kinds: Sequence[tuple[str, int]]
    """Type and version of each event."""
    payloads: Sequence[bytes]
    time_us: int
    """The time of the last event; 0: there is none."""
    more: bool
    """True if there may be events after these. An empty page is the end."""

    @classmethod
    def of(cls, events: Sequence[StoredEvent], *, more: bool = False) -> EventPage:
        """The page of events that are at hand one by one."""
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
    """The stream's first events. ``None``: recover it by itself, since it has a snapshot, or the answer had no room for
    it."""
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
    """The lane's; 0 for reminders."""
    calls: tuple[tuple[int, bytes], ...]
    """Number and call: of a lane its first messages, in order, at most 64, and at most 1 MiB unless the first alone is
    larger; of a reminder its one call, under its ``at_us``."""


class DuePage(msgspec.Struct, frozen=True, gc=False):
    """The lanes and reminders that are due, as far as they were asked for."""

    items: list[Due]
    next_us: dict[int, int]
    """The earliest due time of what was neither returned nor skipped, for each asked shard that has any. Where that is
    not after ``until_us``, there is more to read at once."""


class RefusedCall(msgspec.Struct, frozen=True, gc=False):
    """A message or reminder that its receiver has refused, kept for people to look at."""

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
        """Raised whenever the store may have gone back (a restore, a copy); known once it is open."""
        ...

    @property
    def local_host(self) -> str:
        """The address of this machine on the way to the store, by which other members reach it. Known once it is
        open."""
        ...

    @property
    def secret(self) -> bytes:
        """32 random bytes that were made with the store, by which its members know each other: who can read the store
        is trusted. Empty where only one process can open it. Known once it is open."""
        ...

    async def open(self, shards: int | None) -> None:
        """Opens the store, creating it with this number of shards where it does not exist (``None``: 256).

        What is read after ``open`` is on disk: leftovers of failed commits are settled first. Raises
        ``NamespaceMismatch`` where the store has another number of shards, ``JournalUnavailable`` where it cannot be
        opened.
        """
        ...

    async def close(self) -> None: ...

    def append(self, batch: Sequence[Append]) -> Awaitable[list[AppendResult]]:
        """Stores a batch in one commit; each append succeeds or fails for itself, in the order given.

        Appends of one stream build on each other, so one that fails makes the later ones of its stream conflict.
        Returns, once everything stored is durable, one result for each append. Raises ``JournalUnavailable`` if surely
        nothing was stored, ``AppendUncertain`` if that is not known, ``JournalFailed`` if the process must end.
        Cancelling the call does not undo it: what becomes of the batch is then unknown.

        To be declared ``async``. It may also return a future of what it has begun already; it raises nothing itself
        then, and stores what it has begun in that order, so that the next batch can be given to it before the future
        has ended.
        """
        ...

    async def read_stream(self, stream: str, *, after: int, limit: int) -> list[Recorded]:
        """The stream's events with a sequence greater than ``after``, ascending, at most ``limit``.

        Sequences begin at 1: 0 and everything below it means from the beginning. A limit of 0 or less gives nothing.
        """
        ...

    async def read_events(self, stream: str, *, after: int, limit: int) -> EventPage:
        """The same events as ``read_stream``, with only what a replay needs; fewer where many would be too large.

        Recovery stands on it, so it is worth an engine's while to make this its quickest read.
        """
        ...

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        """The shard's records (outcomes too) with a position greater than ``after``, ascending, at most ``limit``.

        ``after`` and ``limit`` as for ``read_stream``; positions begin at 1, too.
        """
        ...

    async def read_logs(self, ranges: Mapping[int, tuple[int, int]]) -> list[Recorded]:
        """The records (outcomes too) of several shards in one read, by shard, and ascending in each.

        ``ranges`` has for each the position after which it begins, and the one with which it ends. Only records that
        were stored before the call are surely all there: end where ``status`` has said that the log does.
        """
        ...

    async def find_key(self, stream: str, key: str, *, since_us: int) -> Recorded | None:
        """The newest record of the stream with this key and a time of at least ``since_us``."""
        ...

    async def recent_keys(self, stream: str, *, since_us: int, limit: int) -> list[Recorded]:
        """The stream's newest keyed records with a time of at least ``since_us``, newest first, at most ``limit``."""
        ...

    async def count_keys(self, stream: str, *, since_us: int) -> int:
        """Counts the keyed records of the stream that have a time of at least ``since_us``."""
        ...

    async def streams(self, type: str, *, after: str, limit: int) -> list[str]:
        """Names of the streams of one entity type that sort after ``after``, ascending, at most ``limit``.

        A stream that has nothing but an outcome is one of them.
        """
        ...

    async def read_starts(self, streams: Sequence[str], *, limit: int) -> list[StreamStart]:
        """The beginning of each stream, at most ``limit`` events, in one read; one answer each.

        This is how entities come into memory, thousands a second and most of them new or short. The whole answer is
        bounded in bytes, so that a page may end early: it then says ``more``, and ``read_events`` goes on.
        """
        ...

    async def read_due(
        self, shards: Sequence[int], *, until_us: int, limit: int, skip: Collection[tuple[str, str, bool]]
    ) -> DuePage:
        """Reminders and lanes of these shards that are due at ``until_us``, at most ``limit``, roughly oldest first.

        ``skip`` names what is under way already: stream, name, whether it is a lane. Each shard with anything due gets
        its part of the page, whatever others have; so a page may be short although there is more, which ``next_us``
        tells. The work depends on ``limit`` and ``skip``, never on how much there is.
        """
        ...

    async def unsettled(self, settlements: Sequence[Settlement]) -> list[bool]:
        """Tells for each if its row is still there, so that an append that settles it would not be ``Gone``."""
        ...

    async def read_refused(self, *, after: int, limit: int) -> list[RefusedCall]:
        """The refused calls with an id greater than ``after``, ascending, at most ``limit``."""
        ...

    async def retry_refused(self, id: int) -> bool:
        """Puts a refused call back into its lane, which is due at once; false: there is none of that id.

        It keeps its number, and so comes before newer messages. A reminder comes back as a message of the stream to
        itself, with a number below all others, since another reminder may have its name by now.
        """
        ...

    async def drop_refused(self, id: int) -> bool:
        """Deletes a refused call; false: there is none of that id."""
        ...


# ---------------------------------------------------------------------------------------------------------- snapshots


class StoredSnapshot(msgspec.Struct, frozen=True, gc=False):
    """A stream's state after one of its events, as bytes. Always expendable."""

    stream: str
    sequence: int
    time_us: int
    payload: bytes


class SnapshotStore(Protocol):
    """Snapshots, by stream and sequence."""

    async def save_snapshot(self, snapshot: StoredSnapshot, *, keep: int) -> None:
        """Stores it and deletes all but the stream's ``keep`` newest ones. Never holds up appends for long."""
        ...

    async def load_snapshots(
        self, stream: str, *, max_sequence: int | None = None, max_time_us: int | None = None, limit: int = 3
    ) -> list[StoredSnapshot]:
        """The stream's snapshots, newest first, not later than the given sequence and time."""
        ...

    async def delete_snapshots(self, name: str, *, limit: int = 1_000) -> int:
        """Deletes at most ``limit`` snapshots: of one stream (``pool/a``), of all of an entity type (``pool``), or any
        (an empty name). Returns how many."""
        ...


# ------------------------------------------------------------------------------------------------- members and leases


class Presence(msgspec.Struct, frozen=True, gc=False):
    """A member, as it has announced itself last."""

    member: str
    """Names one life of one node, and never another."""
    number: int
    """Grows in the order in which members have joined."""
    beats: int
    """The number of times that it has announced itself."""
    record: bytes
    """The member's description of itself; opaque to the store."""


class Acquired(msgspec.Struct, frozen=True, gc=False):
    """The shard is the caller's, under a new epoch. ``head`` is the position of its newest record."""

    shard: int
    epoch: int
    head: int


class Held(msgspec.Struct, frozen=True, gc=False):
    """The shard belongs to another member. An empty ``owner``: the caller is no member, and is given nothing."""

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
    """The members that have the store open, and which of them may write which shard.

    The store has no clock: a member is gone when others say that they have seen it stand still for as long as a lease
    lasts, by their own clocks (as clients of DynamoDB's lock client and of Kubernetes' leases do). The shards of a
    member that is gone are free.

    Like all writes of a store, these raise ``JournalUnavailable`` if surely nothing was changed, ``AppendUncertain`` if
    that is not known, ``JournalFailed`` if the process must end. An uncertain ``acquire`` may have raised the epoch:
    acquire again.
    """

    async def announce(
        self, member: str, record: bytes, *, joins: bool = False, gone: Collection[tuple[str, int]] = ()
    ) -> list[Presence]:
        """Says that a member lives, and returns all that there are, in the order in which they have joined.

        ``joins`` makes the caller a member where it is none. If it is not in the answer it is none any more. ``gone``
        has members that have stood still, each with its ``beats``: it is deleted unless it has announced itself since.
        Members of which the store knows by itself that their process has ended are deleted, too.
        """
        ...

    async def depart(self, member: str) -> None:
        """Deletes a member, so that others may have its shards at once. Nothing, where there is none."""
        ...

    async def acquire(self, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
        """Gives a member each shard that is free, or its own already, and raises the epoch; one answer each.

        Raising one's own epoch kills every append that is still on its way under the old one.
        """
        ...

    async def release(self, epochs: Mapping[int, int], *, owner: str) -> None:
        """Gives up the shards of ``{shard: epoch}`` that still are the owner's: others may have them at once."""
        ...

    async def status(self, shards: Sequence[int] | None = None) -> list[ShardStatus]:
        """The records of the given shards, or of all, by a read that sees every commit before it."""
        ...


class RunEntry(msgspec.Struct, frozen=True, gc=False):
    """A row of the table of runs: the stream's last note, and when its first and its last one were made."""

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
    """The table of runs. Each answer takes as long as it is, whatever there is, but for ``count_runs``."""

    async def active_runs(self, shards: Sequence[int], *, after: str, limit: int) -> list[str]:
        """Streams of these shards whose note is active, that sort after ``after``, ascending, at most ``limit``."""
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
        """Runs of one workflow, which is the streams' type, in one phase, at most ``limit``: of one step or of all, and
        begun not later than ``until_us``.

        They come by step, ``begun_us`` and stream, after the one for which ``after`` has these three.
        """
        ...

    async def count_runs(self) -> dict[tuple[str, str], int]:
        """Counts the runs by type and phase. Reads them all: under a second for a million."""
        ...


class StoredForms(msgspec.Struct, frozen=True, gc=False):
    """The forms of all events that were ever stored, unless forgotten, and the programs that have stored some."""

    forms: list[EventForm]
    releases: dict[str, int]
    """The numbers of programs, by their digests."""


class FormStore(Protocol):
    """The forms of events, so that a program can be held against what is stored without reading it."""

    async def read_forms(self) -> StoredForms: ...

    async def enter_release(self, digest: str) -> int:
        """The number of the program with this digest. They are given from 1 on, in the order of the first calls."""
        ...

    async def forget_forms(self, type: str, event: str | None = None) -> int:
        """Deletes the forms of an entity type, or of one event of it, and says how many. The events stay."""
        ...


Feature: TypeAlias = Literal["archive", "deletion", "retention"]
"""A way to use a journal that release 7f5fd7a would misread."""


class FeatureStore(Protocol):
    """The features that a journal uses."""

    async def use_feature(self, feature: Feature) -> None:
        """Marks the journal, permanently, as using a feature. Call it before each write that needs the feature; it
        does no I/O once it has succeeded.

        Afterwards, release 7f5fd7a can neither open the journal nor join its cluster. Raises ``ConfigurationError``,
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
    """A store that outlives the processes that use it, so that there is something to look after."""

    async def open(self, shards: int | None, *, copy_of: int = 0) -> None:
        """Opens it as other stores; also a copy that is not finished, if it has this mark in place of a generation."""
        ...

    async def find(self) -> None:
        """Raises ``ConfigurationError`` where there is no journal yet, which ``open`` would create."""
        ...

    async def upgrade(self) -> None:
        """Brings a journal that an earlier version has made to this one; does nothing where it fits already.

        Raises ``ConfigurationError`` where there is no way, as from a newer version.
        """
        ...

    # What a copy is made of: each ``Row`` of a table begins with its key, and has text as bytes.

    async def read_rows(self, table: str, *, after: Row, limit: int) -> Sequence[Row]:
        """The rows of a table whose key is greater, ascending. (Those of ``record`` are read by ``read_log``.)"""
        ...

    async def add_rows(self, table: str, rows: Sequence[Row]) -> None:
        """Adds rows in one transaction; those of ``meta`` and ``shard`` replace the ones that are there. Those of
        ``record`` are as ``Recorded``, of one shard, and follow what it has. Those of ``gap`` replace the gaps and
        records that they cover. Those of ``head`` set the head of a shard."""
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
        """Has ``wake`` called when something was posted, from the first ``read_inbox`` on. That may also fail to come.
        To be called once after ``open``."""
        ...

    async def last_posted(self) -> int:
        """The greatest number in the inbox; 0: it is empty."""
        ...

    async def read_inbox(self, *, after: int, limit: int) -> list[Posted]:
        """The posted commands with a greater number, ascending, at most ``limit``."""
        ...

    async def take_in(self, taken: Sequence[Taken], *, time_us: int) -> None:
        """Moves commands out of the inbox to what is owed, due at that time, or to what is refused: in one transaction,
        and as far as they are still there."""
        ...
