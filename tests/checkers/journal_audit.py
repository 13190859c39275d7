"""Audit of a journal: is what it holds a history that can have happened, and is everything there that was acknowledged?

- F: per shard positions rise (without holes, where the engine says so); per stream sequences have no holes and nothing
  is there twice; times, epochs and an owner's stamps never fall; no command and no idempotency key has two effects.
- I: what callers were told is stored, with the same answer; what they were told was not executed is not.
- P24: each transaction is stored at all of its entities (see ``commits``).
- P7: a snapshot is what the events up to it add up to.

Which operation a record belongs to is found by its command id or its idempotency key; what has neither can be judged
by a model only (see ``linearizability``).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any

from actorkit._base.ids import shard_of
from actorkit.journal.protocols import Recorded
from actorkit.journal.removal import Gaps
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.extension.stream_starts import STREAM_START_NAMES
from actorkit.persistence.records import stamp_of
from actorkit.persistence.recovering.snapshots import _CHECKSUM_BYTES, OTHER_HISTORY, UNDECODABLE_SNAPSHOT, _open
from actorkit.testing.checkers.attempts import KEY_REUSED
from actorkit.testing.checkers.commits import Commit, Commits, stored_id, stored_result
from actorkit.testing.checkers.contents import Contents, command_id_of, without_copies
from actorkit.testing.checkers.history import History, Operation, Outcome, Violation
from actorkit.testing.checkers.shares import by_entity
from actorkit.transactions.records import is_transaction_id


def audit_journal(contents: Contents, *, keys_window_us: int | None = None) -> list[Violation]:
    """Checks that the journal is consistent in itself (invariant F), and has no part of a transaction alone (P24).

    Args:
        contents: The journal's contents.
        keys_window_us: The time after which an idempotency key may have taken effect again. Pass it for a journal that
            has an archive, or that a release before 0.10.0 has written.

    Returns:
        The violations.
    """
    violations = [
        violation for shard in contents.logs for violation in _check_log(shard, contents.logs[shard], contents)
    ]
    for stream, records in contents.by_stream().items():
        violations += _check_stream(stream, records, contents)
        violations += _check_commands(stream, without_copies(records))
        violations += _check_keys(stream, without_copies(records), keys_window_us)
    for stream in contents.streams.keys() - contents.by_stream().keys():
        violations.append(Violation("F", stream, "the stream has events, but the shard logs have none of them"))
    return violations + Commits(contents).violations


# ---------------------------------------------------------------------------------------------------------------- logs


def _check_log(shard: int, log: Sequence[Recorded], contents: Contents) -> Iterator[Violation]:
    subject = f"shard {shard}"
    position, epoch, gaps = 0, 1, Gaps(contents.gaps)
    stamps: dict[int, int] = {}
    for record in log:
        where = f"position {record.position} ({record.stream}, event {record.sequence})"
        if record.shard != shard:
            yield Violation("F", subject, f"{where} claims to belong to shard {record.shard}")
        if record.position <= position:
            yield Violation("F", subject, f"{where} comes after position {position}")
        elif record.position != position + 1 and gaps.first_lost(shard, position, record.position - 1):
            yield Violation(
                "F", subject, f"{where} comes after position {position}, so the records between them are lost"
            )
        if record.epoch < epoch:
            yield Violation("F", subject, f"{where} was written under epoch {record.epoch}, after epoch {epoch}")
        if record.sequence and (stamp := stamp_of(record.metadata)):
            if stamp < stamps.get(record.epoch, 0):
                yield Violation("F", subject, f"{where} was decided before the event that precedes it")
            stamps[record.epoch] = stamp
        position, epoch = record.position, max(epoch, record.epoch)
    status = contents.status.get(shard)
    if status is None:
        return
    if status.head < position or gaps.first_lost(shard, position, status.head):
        yield Violation("F", subject, f"its head is at position {status.head}, its last record at {position}")
    if log and status.epoch < epoch:
        yield Violation("F", subject, f"its epoch is {status.epoch}, but it has records of epoch {epoch}")


# ------------------------------------------------------------------------------------------------------------- streams


def _check_stream(stream: str, records: Sequence[Recorded], contents: Contents) -> Iterator[Violation]:
    home = shard_of(stream, len(contents.status)) if contents.status else None
    for shard in {record.shard for record in records} - {home}:
        if home is not None:
            yield Violation("F", stream, f"it has records in shard {shard}, and belongs to shard {home}")
    sequence, time_us = 0, 0
    if contents.gaps and any(record.type in STREAM_START_NAMES for record in records):
        sequence = next(record.sequence for record in records if record.sequence) - 1
    for record in records:
        where = f"event {record.sequence}" if record.sequence else f"the outcome at position {record.position}"
        if record.time_us < time_us and (record.sequence or record.outcome is not None):
            yield Violation("F", stream, f"{where} is {time_us - record.time_us} µs older than the event before it")
        if record.sequence == 0:
            # Without an outcome it is of messages alone, which leave nothing else behind once they are handled.
            if record.type or record.payload or (record.outcome is None and record.key is not None):
                yield Violation("F", stream, f"{where} has no event, no outcome and no message")
            continue
        if record.sequence <= sequence:
            yield Violation("F", stream, f"{where} comes after event {sequence}, so it is duplicated or out of order")
        elif record.sequence != sequence + 1:
            yield Violation("F", stream, f"{where} comes after event {sequence}, so the events between them are lost")
        # Outcomes without events are not read in a recovery: after one, an event may have an earlier time than they.
        sequence, time_us = record.sequence, record.time_us
    events = [record for record in records if record.sequence]
    if contents.streams.get(stream, []) != events:
        count = len(contents.streams.get(stream, []))
        yield Violation(
            "F", stream, f"the stream has {count} events, which differ from the {len(events)} in the shard's log"
        )


def _check_commands(stream: str, records: Sequence[Recorded]) -> Iterator[Violation]:
    """Checks that what one command wrote lies together, and its outcome, if it is stored, with the last of it."""
    ended: set[str] = set()
    current: str | None = None
    for record in records:
        command = command_id_of(record)
        if command is None:
            current = None
            continue
        if command != current and command in ended:
            yield Violation("F", stream, f"command {command} has a second effect at position {record.position}")
        ended.add(command)
        # Once its outcome is there, whatever comes under the same id is another effect.
        current = command if record.outcome is None else None


def _check_keys(stream: str, records: Sequence[Recorded], window_us: int | None) -> Iterator[Violation]:
    newest: dict[str, Recorded] = {}
    for record in records:
        if record.key is None:
            continue
        before = newest.get(record.key)
        if before is not None and (window_us is None or record.time_us - before.time_us <= window_us):
            what = f"key {record.key!r} has a second effect at position {record.position}, after {before.position}"
            yield Violation("F", stream, what)
        newest[record.key] = record


# -------------------------------------------------------------------------------------------------------- acknowledged


def check_acknowledged(
    contents: Contents,
    history: History | Iterable[Operation],
    *,
    refusals_decided_anew: Collection[str] = (),
    entities: Collection[str] | None = None,
    complete: bool = True,
) -> list[Violation]:
    """Checks the outcomes that callers saw against the journal (invariant I).

    Args:
        contents: The journal's contents.
        history: The recorded operations.
        refusals_decided_anew: The codes of rejections that are not stored (`remembered=False`).
        entities: The entities to check. Defaults to those in the history.
        complete: Whether the history has every call with an idempotency key to those entities.

    Returns:
        The violations.
    """
    operations = history.operations if isinstance(history, History) else tuple(history)
    shares = by_entity(operations)
    streams = contents.by_stream()
    commits = Commits(contents)
    violations: list[Violation] = []
    if entities is None:
        entities = sorted(shares)
    for entity in entities:
        # A convoy's member is answered even if an entity fails before it has stored a record without events.
        records = streams.get(entity, []) + commits.promised_outcomes.get(entity, [])
        checked = _Acknowledged(entity, records, shares.get(entity, []), refusals_decided_anew, commits.transactions)
        violations += checked.by_key()
        violations += checked.by_command_id()
        if complete:
            violations += checked.strangers()
    return violations


class _Acknowledged:
    def __init__(
        self,
        entity: str,
        records: Sequence[Recorded],
        operations: Sequence[Operation],
        anew: Collection[str],
        transactions: Mapping[str, Commit],
    ) -> None:
        self.transactions = transactions
        self.entity = entity
        self.operations = operations
        self.unstored = {*anew, *KEY_REUSED}
        self.keyed = {record.key: record for record in records if record.key is not None}
        # The last record of a command has its outcome.
        self.commands = {command: record for record in records if (command := command_id_of(record)) is not None}
        executed = [each for each in operations if each.outcome is not Outcome.NOT_EXECUTED]
        self.keys_executed = {each.key for each in executed if each.key is not None and each.code not in self.unstored}

    def by_key(self) -> Iterator[Violation]:
        for operation in self.operations:
            key, record = operation.key, self.keyed.get(operation.key or "")
            if key is None:
                continue
            who = f"operation {operation.number} ({operation.name}, key {key!r})"
            if operation.outcome is Outcome.NOT_EXECUTED:
                # Where a later attempt was executed, only command ids tell them apart.
                if record is not None and key not in self.keys_executed:
                    yield self._violation(
                        f"{who} was reported as not executed, but is stored at position {record.position}"
                    )
            elif operation.outcome is Outcome.UNKNOWN or operation.code in self.unstored:
                continue
            elif record is None:
                yield self._violation(f"{who} was acknowledged, but nothing of it is stored")
            else:
                yield from self._same_answer(who, operation, record)

    def by_command_id(self) -> Iterator[Violation]:
        for operation in self.operations:
            record = self.commands.get(stored_id(operation))
            if record is None:
                continue
            who = f"operation {operation.number} ({operation.name}, command {operation.command_id})"
            if operation.outcome is Outcome.NOT_EXECUTED:
                yield self._violation(
                    f"{who} was reported as not executed, but is stored at position {record.position}"
                )
            elif operation.outcome is not Outcome.UNKNOWN and operation.key is None:
                yield from self._same_answer(who, operation, record)

    def strangers(self) -> Iterator[Violation]:
        asked = {operation.key for operation in self.operations}
        for key, record in self.keyed.items():
            commit = self.transactions.get(command_id_of(record) or "")
            if commit is not None and commit.transaction is not None and not commit.transaction.calls_of(self.entity):
                # ``transact`` has only read this entity.
                continue
            # A transaction without a key of its caller uses its id.
            if key not in asked and not (is_transaction_id(key) and key == command_id_of(record)):
                yield self._violation(f"key {key!r} has an effect at position {record.position}, but no client used it")

    def _same_answer(self, who: str, operation: Operation, record: Recorded) -> Iterator[Violation]:
        id = command_id_of(record) or ""
        commit = self.transactions.get(id) or Commit(id, record, None)
        if commit.lacks_replies:
            # Retention has removed another entity, or ``check_journal`` reports a half-stored transaction.
            return
        outcome, stored = stored_result(commit)
        if outcome is Outcome.UNKNOWN:
            yield self._violation(f"{who} was acknowledged, but position {record.position} has no readable outcome")
            return
        told = _told(operation)
        if told != stored:
            yield self._violation(f"{who} got the reply {told!r}, but position {record.position} has {stored!r}")

    def _violation(self, what: str) -> Violation:
        return Violation("I", self.entity, what)


def _told(operation: Operation) -> Any:
    if operation.outcome is Outcome.REJECTED:
        return {**operation.value, "details": dict(operation.details)}
    return operation.value


# ----------------------------------------------------------------------------------------------------------- snapshots


def check_snapshots(
    contents: Contents, entity_types: Iterable[EntityType], *, may_go_back: bool = False
) -> list[Violation]:
    """Checks that each usable snapshot equals the state that its events give (guarantee P7).

    Snapshots that are damaged or were made by other code are skipped, as in recovery.

    Args:
        contents: The journal's contents.
        entity_types: The entity types to check.
        may_go_back: Allow snapshots of events that the journal lacks, as after a restore or a lost unsynced tail.

    Returns:
        The violations.
    """
    types = {entity_type.name: entity_type for entity_type in entity_types}
    violations: list[Violation] = []
    for stream, snapshots in contents.snapshots.items():
        entity_type = types.get(stream.partition("/")[0])
        if entity_type is None:
            continue
        events = contents.streams.get(stream, [])
        for snapshot in snapshots:
            before = [each for each in events if each.sequence <= snapshot.sequence]
            restored = _restored(entity_type, snapshot, before[-1] if before else None)
            if restored == OTHER_HISTORY and not may_go_back:
                what = f"the snapshot of event {snapshot.sequence} is of an event that the journal does not have"
                violations.append(Violation("P2", stream, what))
            if isinstance(restored, str) and restored != UNDECODABLE_SNAPSHOT:
                continue
            state = entity_type.new_state()
            page = [(each.sequence, each.type, each.version, each.payload, each.time_us) for each in before]
            page = page[max((n for n, each in enumerate(page) if each[1] in STREAM_START_NAMES), default=0) :]
            entity_type.fold(state, stream, page, page[0][0] - 1 if page and contents.gaps else 0)
            if restored != state:
                what = f"the snapshot of event {snapshot.sequence} differs from the state that the events up to it give"
                violations.append(Violation("P7", stream, what))
    return violations


def _restored(entity_type: EntityType, stored: Any, event: Recorded | None) -> Any:
    """Return a snapshot's state, decoded in one piece, or the reason why it is unusable."""
    checksum = blake2b(stored.payload[_CHECKSUM_BYTES:], digest_size=_CHECKSUM_BYTES).digest()
    try:
        opened = _open(entity_type, stored, event, checksum)
        if isinstance(opened, str):
            return opened
        return entity_type.state_encoding.decode(opened.state)
    except Exception:  # noqa: BLE001 - decoding runs the user's code, which may raise anything
        return UNDECODABLE_SNAPSHOT
