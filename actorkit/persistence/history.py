"""The history of an entity, read from the journal without disturbing the live one: its state at a version or at a
time; and, for people, each of its events, who caused it, and the state after it."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any, Final, Generic, TypeVar, cast

import msgspec

from actorkit.errors import VersionNotReached
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.removal import newest_origin
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.records import decode_metadata
from actorkit.persistence.recovery import recover
from actorkit.persistence.stream_starts import STREAM_START_NAMES
from actorkit.serialization import models
from actorkit.serialization.model_types import is_model
from actorkit.serialization.sealed import with_sealed_hidden
from actorkit.serialization.untyped import restored

__all__ = ["HistoryEntry", "Past", "plain", "read_history", "read_past"]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PAGE_EVENTS: Final = 200

S = TypeVar("S")


class Past(msgspec.Struct, Generic[S], frozen=True):
    """A past state of an entity, as `ActorSystem.state_at` returns it."""

    state: S
    """The state."""
    version: int
    """The number of the last event that the state includes, or 0 if there is none."""
    time_us: int
    """The time of that event in microseconds since 1970 UTC, or 0 if there is none."""
    is_deleted: bool = False
    """True if that event deleted the entity."""


async def read_past(
    store: Store,
    entity_type: EntityType,
    stream: str,
    *,
    page_events: int,
    version: int | None = None,
    time_us: int | None = None,
) -> tuple[Past[Any], Any]:
    """The state after event ``version``, or after the last event not later than ``time_us``, or (neither) the newest.

    With it comes an actor that has this state, for its published methods. Raises ``VersionNotReached`` for a version in
    the future, ``EventError`` and ``JournalError`` as recovery does.
    """
    recovery = await recover(
        store, entity_type, stream, page_events=page_events, max_sequence=version, max_time_us=time_us
    )
    if version is not None and recovery.sequence < version:
        raise VersionNotReached(stream, version, recovery.sequence)
    actor = entity_type.cls()
    # It stands in for a live entity: enough for methods that only look at the state.
    actor.attach(SimpleNamespace(pid=PersistenceId.parse(stream), state=recovery.state, sequence=recovery.sequence))
    return Past(recovery.state, recovery.sequence, recovery.time_us, recovery.is_deleted), actor


class HistoryEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One event of an entity."""

    version: int
    """The event's number, and the entity's version after it."""
    time: datetime
    event: str
    """The event's name; empty where a command has sent or set something without an event."""
    fields: dict[str, Any]
    by: str
    """The command that has emitted it."""
    command: str
    """The id of that call, shared by all of its events."""
    cause: str = ""
    """The id of the call that has led to it, if it was another entity's."""
    key: str | None = None
    """The call's idempotency key."""
    state: Any = None
    """The state after it; ``None`` where the entity's class is not known."""
    context: dict[str, str] = {}
    """The values that the caller attached with ``actorkit.context``."""


async def read_history(
    store: Store,
    stream: str,
    entity_type: EntityType | None,
    *,
    after: int,
    limit: int | None = None,
    shown: Callable[[Any], Any] | None = None,
) -> AsyncIterator[HistoryEntry]:
    """The events after version ``after``, as plain values; at most ``limit``.

    ``shown`` converts each state, which the next event changes in place; the default is ``plain``.

    Raises ``EventError`` for an event that the class cannot use, and what reading the journal raises.
    """
    state = None
    if entity_type is not None and (start := await _start_after_removal(store, stream)) > after:
        after, state = start - 1, entity_type.new_state()
    elif entity_type is not None:
        recovery = await recover(store, entity_type, stream, page_events=_PAGE_EVENTS, max_sequence=after)
        state = recovery.state
    left = sys.maxsize if limit is None else limit
    while left and (page := await store.read_stream(stream, after=after, limit=min(left, _PAGE_EVENTS))):
        for record in page:
            yield _entry(record, entity_type, state, shown or plain)
        after = page[-1].sequence
        left -= len(page)


async def _start_after_removal(store: Store, stream: str) -> int:
    """The first version whose state is known, if retention has removed the beginning of the stream; otherwise 0."""
    first = await store.read_stream(stream, after=0, limit=1)
    if not first or first[0].sequence == 1:
        return 0
    return first[0].sequence if first[0].type in STREAM_START_NAMES else await newest_origin(store, stream, None, None)


def _entry(record: Recorded, entity_type: EntityType | None, state: Any, shown: Callable[[Any], Any]) -> HistoryEntry:
    metadata = decode_metadata(record.metadata)
    fields: Any = {}
    if entity_type is not None:
        event = record.sequence, record.type, record.version, record.payload, record.time_us
        entity_type.fold(state, record.stream, [event], record.sequence - 1)
    if record.type and entity_type is not None:
        fields = entity_type.codec.decode(record.type, record.version, record.payload)
    elif record.type:
        fields = msgspec.msgpack.decode(record.payload, ext_hook=restored)
    return HistoryEntry(
        version=record.sequence,
        time=_EPOCH + timedelta(microseconds=record.time_us),
        event=record.type,
        fields=plain(fields),
        by=metadata.handler,
        command=metadata.command_id,
        cause=metadata.causation,
        key=record.key,
        context=metadata.context,
        state=None if entity_type is None else shown(state),
    )


def plain(value: Any) -> Any:
    """A state or an event as JSON could have it, and as it is now."""
    try:
        converted = msgspec.to_builtins(value, str_keys=True, enc_hook=_shown)
    except TypeError:
        converted = _with_text_keys(msgspec.to_builtins(value, enc_hook=_shown))
    return with_sealed_hidden(converted)


def _with_text_keys(value: Any) -> Any:
    """JSON has no keys such as ``None`` or a tuple."""
    if isinstance(value, dict):
        return {str(key): _with_text_keys(each) for key, each in cast("dict[object, Any]", value).items()}
    return [_with_text_keys(each) for each in cast("list[Any]", value)] if isinstance(value, list | tuple) else value


def _shown(value: Any) -> Any:
    return models.shown(value) if is_model(value.__class__) else repr(value)
