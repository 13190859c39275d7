"""Appending a batch to PostgreSQL: worked out here, checked and stored there, in one round trip.

The client remembers each shard's epoch and head, and the sequences of the streams that it writes. From these it decides
what becomes of each append, under which positions, and the server stores it if the shards are still as remembered:
since every record raises its shard's head, the streams are then, too. If they are not, nothing is stored, the client
looks them up and works it out again. So no lock is held while somebody thinks, and a batch costs the server little
more than its rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import structlog

from actorkit.errors import AppendUncertain, JournalCorrupt, JournalUnavailable
from actorkit.journal.checks import NUMBER_BITS, leaves_record, note_run, refusals
from actorkit.journal.positions import POSITION_BITS
from actorkit.journal.postgres.connections import Connections, Contradiction, Unstorable
from actorkit.journal.protocols import (
    ANY,
    Append,
    Appended,
    AppendResult,
    Conflict,
    EventForm,
    Fenced,
    Gone,
    Refused,
    Row,
)
from actorkit.journal.remembered import KnownShard, KnownStream, forget_oldest
from actorkit.journal.settings import PostgresSettings

__all__ = ["PostgresAppender"]

_log = structlog.get_logger("actorkit.journal")

_TRIES_MAX: Final = 64
"""The most tries for one batch. Only another process that appends under the same epochs can use them all up."""
_LOOK = """
    SELECT NULL::bytea AS name, shard::bigint AS number, epoch, head FROM shard WHERE shard = ANY($1::integer[])
    UNION ALL
    SELECT name, id, 0, coalesce((SELECT max(sequence) FROM record WHERE record.stream = stream.id), 0)
        FROM stream WHERE name = ANY($2::bytea[])"""
_APPEND = """
    SELECT what, which FROM {schema}.append($1{packed_heads}, $2, $3, $4{packed_records}, $5, $6, $7) WHERE {guard}"""
_APPEND_ONE = """
    WITH moved AS (
        UPDATE {schema}.shard SET head = $4 WHERE shard = $1 AND epoch = $2 AND head = $3 AND {guard} RETURNING shard),
    stored AS (INSERT INTO {schema}.record
        SELECT $5::bigint, $6::bigint, $7::bigint, $8::bigint, $9::bigint, $10::bigint, $11::bytea, $12::bytea,
            $13::bytea, $14::bytea, $15::bytea FROM moved)
    SELECT 'shard' AS what, $1 AS which WHERE NOT EXISTS (SELECT FROM moved)"""
"""The same for a single record that comes alone, as where one caller asks after the other: that is half the work."""


class PostgresAppender:
    """Stores one batch after another; never two at once."""

    def __init__(self, connections: Connections, *, shards: int, settings: PostgresSettings) -> None:
        self._connections = connections
        self._shard_count = shards
        self._settings = settings
        self._shards: dict[int, KnownShard] = {}
        self._streams: dict[str, KnownStream] = {}
        self._states = 0

    async def append(self, batch: Sequence[Append]) -> list[AppendResult]:
        """One result for each append. Raises what ``Connections.write`` does, but for what is wrong with an append."""
        for strict in (False, True):
            try:
                return await self._append(batch, strict=strict)
            except (UnicodeEncodeError, Unstorable, Contradiction):
                # One append cannot be stored. Which one costs a look at each, so that is done only now.
                pass
        results: list[AppendResult] = []
        for append in batch:
            try:
                results.append(await self._append_alone(append))
            except JournalUnavailable as error:
                if any(isinstance(result, Appended) for result in results):
                    raise AppendUncertain(f"{error} A part of the batch is stored.") from error
                raise
        return results

    async def _append_alone(self, append: Append) -> AppendResult:
        """Finds out which append it is that the server does not take; the others are stored."""
        try:
            (result,) = await self._append((append,), strict=True)
        except Unstorable as error:
            return Refused(f"PostgreSQL cannot store it: {error}")
        except Contradiction as error:
            _log.critical("journal.corrupt", stream=append.stream, shard=append.shard, error=str(error))
            return JournalCorrupt(
                f"{append.stream} already has a record where this node was about to write ({error}). Run `actorkit "
                "journal verify`."
            )
        return result

    async def _append(self, batch: Sequence[Append], *, strict: bool) -> list[AppendResult]:
        refused = refusals(
            batch, shards=self._shard_count, payload_max_bytes=self._settings.payload_max_bytes, strict=strict
        )
        rest = [append for n, append in enumerate(batch) if n not in refused] if refused else batch
        gone: set[int] = set()
        forget_oldest(self._streams, self._settings.streams_cached_max)
        for _ in range(_TRIES_MAX):
            if not await self._look(rest):
                continue
            plan = _Plan(self._shards, self._streams, gone)
            try:
                results = plan.add(batch, refused)
                remarks: list[tuple[str, int]] = await self._connections.write(*plan.statement()) if rest else []
            except BaseException:
                # Not only those of the plan: the next connection may be to a standby that has less of all of them.
                self._shards.clear()
                raise
            if all(what == "behind" for what, _ in remarks):
                for _, which in remarks:
                    result = results[which]
                    assert isinstance(result, Appended)
                    results[which] = Appended(result.position)
                return results
            plan.abandon()
            gone.update(which for what, which in remarks if what == "gone")
        place = self._connections.place
        raise JournalUnavailable(
            f"Another process keeps appending to {place} under this node's epochs, so nothing was stored. Check for "
            "duplicate nodes."
        )

    async def _look(self, batch: Sequence[Append]) -> bool:
        """Looks up shards and streams that are not known, all as of one moment.

        False: a shard has turned out to be changed, so that more of the streams are not known.
        """
        shards, streams = self._shards, self._streams
        wanted: set[int] = set()
        names: dict[str, int] = {}
        for append in batch:
            shard = shards.get(append.shard)
            if shard is None or shard.epoch < append.epoch:
                wanted.add(append.shard)
            elif (stream := streams.get(append.stream)) is not None and stream.state == shard.state:
                continue
            if append.expected != ANY or leaves_record(append):
                names[append.stream] = append.shard
            else:
                # Nobody asks for its number or sequence, and no shard is in state 0.
                streams.setdefault(append.stream, KnownStream(append.stream, 0, 0, 0))
        if not wanted and not names:
            return True
        wanted.update(names.values())
        rows = await self._connections.read(_LOOK, list(wanted), [name.encode() for name in names])
        known: dict[bytes, tuple[int, int]] = {}
        for name, number, epoch, head in rows:
            if name is not None:
                known[name] = number, head
                continue
            shard = shards.get(number)
            if shard is None or shard.epoch != epoch or shard.head != head:
                self._states += 1
                shards[number] = KnownShard(epoch, head, self._states)
        for text, number in names.items():
            id, sequence = known.get(text.encode(), (0, 0))
            streams[text] = KnownStream(text, id, sequence, shards[number].state)
        return all(
            append.stream in names or streams[append.stream].state == shards[append.shard].state
            for append in batch
            if append.expected != ANY or leaves_record(append)
        )


class _Plan:
    """The results of a batch and what is to be stored for them, if what is remembered is right.

    It advances the remembered shards and streams as it goes: where it is not stored, it has to be abandoned.
    """

    def __init__(self, shards: dict[int, KnownShard], streams: dict[str, KnownStream], gone: set[int]) -> None:
        """``gone``: the appends of which the server does not have what they settle."""
        self._gone = gone
        self._heads: dict[int, int] = {}
        """The heads before the batch of all shards that it concerns, also of those where nothing is stored."""
        self._shards = shards
        self._streams = streams
        self._created: list[tuple[int, bytes]] = []
        self._records: list[tuple[Any, ...]] = []
        self._settled: list[tuple[int, bool, bytes, bytes, int]] = []
        self._owed: list[tuple[Any, ...]] = []
        self._forms: set[EventForm] = set()
        self._runs: dict[str, Row] = {}
        self._there: dict[tuple[bool, str, str], dict[int, bool]] = {}
        """Messages and reminders that the batch itself has sent, set or handled so far: are they there?"""
        self._deleted: set[str] = set()
        """The streams whose stored reminders the batch has deleted so far."""

    def add(self, batch: Sequence[Append], refused: dict[int, str]) -> list[AppendResult]:
        """Decides about each append, in order. ``refused``: why some are never stored, by their places."""
        results: list[AppendResult] = []
        shards, streams, heads = self._shards, self._streams, self._heads
        for n, append in enumerate(batch):
            if refused and n in refused:
                results.append(Refused(refused[n]))
                continue
            number = append.shard
            shard, stream = shards[number], streams[append.stream]
            if number not in heads:
                heads[number] = shard.head
            if append.epoch != shard.epoch or shard.epoch == 0:
                results.append(Fenced(shard.epoch))
            elif append.expected != stream.sequence and (append.expected != ANY or append.events):
                results.append(Conflict(stream.sequence))
            elif append.settles is not None and not self._settle(n, append):
                results.append(Gone())
            else:
                if append.events or leaves_record(append):
                    self._record(append, shard, stream)
                if append.sends or append.reminders or append.lanes or append.run or append.origin:
                    self._owe(n, append, shard.head)
                    note_run(self._runs, append)
                    results.append(Appended(shard.head, bool(append.sends)))
                else:
                    results.append(Appended(shard.head))
        return results

    def abandon(self) -> None:
        """Forgets its shards, and thereby their streams: they are looked up again."""
        for number in self._heads:
            del self._shards[number]

    def _record(self, append: Append, shard: KnownShard, stream: KnownStream) -> None:
        """Adds the rows of an append, and advances shard and stream. The last row carries key and outcome."""
        log = (append.shard << POSITION_BITS) + shard.head
        if not stream.id:
            stream.id = log + 1
            self._created.append((stream.id, append.stream.encode()))
        if append.forms:
            self._forms.update(append.forms)
        key = None if append.key is None else append.key.encode()
        left = len(append.events)
        if not left:
            shard.head += 1
            self._records.append((
                log + 1, stream.id, None, 0, append.time_us, append.epoch, b"", b"", append.metadata,
                key, append.outcome,
            ))  # fmt: skip
        shard.head += left
        for event in append.events:
            log += 1
            left -= 1
            stream.sequence += 1
            self._records.append((
                log, stream.id, stream.sequence, event.version, append.time_us, append.epoch, event.type.encode(),
                event.payload, append.metadata, None if left else key, None if left else append.outcome,
            ))  # fmt: skip

    def _settle(self, n: int, append: Append) -> bool:
        settles, stream = append.settles, append.stream
        assert settles is not None
        sender, number, name, refusal = settles.sender, settles.number, settles.name, settles.refusal
        lane = name is None
        other = stream if name is None else name
        there = self._there.setdefault((lane, sender, other), {})
        if not there.get(number, n not in self._gone and (lane or not (there or sender in self._deleted))):
            return False
        if number not in there:
            self._settled.append((n, lane, sender.encode(), other.encode(), number))
        there[number] = False
        if refusal is None:
            kind = "handle" if lane else "forget"
        else:
            kind = "refuse" if lane else "refuse reminder"
        self._owed.append((n, kind, append.shard, sender.encode(), other.encode(), number, append.time_us, refusal))
        return True

    def _owe(self, n: int, append: Append, head: int) -> None:
        shard, stream, owed = append.shard, append.stream.encode(), self._owed
        if append.origin is not None:
            owed.append((n, "origin", shard, stream, stream.partition(b"/")[0], append.origin[0], append.time_us, None))
            if append.origin.deletes:
                owed.append((n, "delete", shard, stream, None, None, None, None))
                self._deleted.add(append.stream)
                for key in [key for key in self._there if key[:2] == (False, append.stream)]:
                    del self._there[key]
        for name, at_us, call in append.reminders:
            # Whatever reminder of that name there was, it is no more.
            self._there[False, append.stream, name] = {at_us: bool(at_us)}
            owed.append((n, "remind" if at_us else "forget", shard, stream, name.encode(), None, at_us, call))
        number = head << NUMBER_BITS
        for sending in append.sends:
            target, call = sending.target, sending.call
            self._there.setdefault((True, append.stream, target), {})[number] = True
            owed.append((n, "send", shard, stream, target.encode(), number, append.time_us, call))
            number += 1
        for target, at_us, tries in append.lanes:
            owed.append((n, "wait", shard, stream, target.encode(), tries, at_us, None))

    def statement(self) -> tuple[Any, ...]:
        """Returns the statement that stores it, followed by its arguments."""
        known = self._shards
        shards = [(number, known[number].epoch, head, known[number].head) for number, head in self._heads.items()]
        if len(self._records) == len(shards) == 1 and not (
            self._created or self._settled or self._owed or self._forms or self._runs
        ):
            return _APPEND_ONE, *shards[0], *self._records[0]
        # In order, so that two processes that store the same ones never wait for each other.
        forms = [
            (type.encode(), event.encode(), version, form.encode(), release)
            for type, event, version, form, release in sorted(self._forms)
        ]
        runs = [
            (stream.encode(), type.encode(), phase.encode(), step.encode(), begun, changed, tries, why.encode(), shard)
            for stream, type, phase, step, begun, changed, tries, why, shard in self._runs.values()
        ]
        return _APPEND, shards, self._settled, self._created, self._records, self._owed, forms, runs
