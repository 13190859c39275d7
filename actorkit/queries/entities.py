"""Finds entities, and reads their events with the fields that each one changed. No entity is activated."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any, Final

import msgspec

from actorkit.errors import EventError
from actorkit.journal.browsing import browser_of, last_sequence
from actorkit.journal.protocols import Recorded, Store
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.history import plain
from actorkit.persistence.known_forms import modules_of
from actorkit.persistence.records import Metadata, decode_metadata
from actorkit.queries.fields import FieldChange, field_changes, size_of
from actorkit.queries.replaying import Replayer
from actorkit.queries.values import decoded, microseconds_of, time_of
from actorkit.workflow.declaration import Workflow

__all__ = [
    "EntityRow",
    "EntityTypeCount",
    "Timeline",
    "TimelineEvent",
    "apply_record",
    "count_entities",
    "entity_ids",
    "find_entities",
    "read_timeline",
    "timeline_event",
    "version_at",
    "workflow_names",
]

_IDS_AT_ONCE: Final = 10_000
_COMPARED_MAX_BYTES: Final = 4 << 20
"""The total size of the states that one timeline compares. Each comparison reads the whole state."""


class EntityTypeCount(msgspec.Struct, frozen=True):
    """An entity type that has entities in the journal."""

    type: str
    entities: int


class EntityRow(msgspec.Struct, frozen=True):
    """An entity and its newest event."""

    type: str
    id: str
    version: int
    event: str
    time: datetime | None


class TimelineEvent(msgspec.Struct):
    """One event of an entity."""

    version: int
    time: datetime
    event: str
    """The event's name; empty if a command has only sent messages or set reminders."""
    fields: Any
    metadata: Metadata
    key: str | None
    changes: list[FieldChange] | None = None
    """``None`` if the states before and after the event were not compared."""


class Timeline(msgspec.Struct):
    """Consecutive events of an entity, oldest first, and its state at one version."""

    events: list[TimelineEvent]
    state: Any = None
    """The state object; ``None`` without the entity's class, or after an ``error``."""
    error: EventError | None = None
    """Set if the class cannot apply an event up to that version."""


async def workflow_names(store: Store) -> set[str]:
    """The types whose streams are workflow runs."""
    forms = await store.read_forms()
    return {type for type in {form.type for form in forms.forms} if Workflow.__module__ in modules_of(type, forms)}


async def count_entities(store: Store) -> list[EntityTypeCount]:
    """Counts the entities of each type. Workflow runs, schedules and limits are left out."""
    workflows, counts = await workflow_names(store), await browser_of(store).count_streams()
    return [
        EntityTypeCount(type, count)
        for type, count in sorted(counts.items())
        if type not in workflows and not type.startswith("actorkit.")
    ]


async def entity_ids(store: Store, type: str) -> AsyncIterator[list[str]]:
    """Yields the ids of all entities of a type, ascending, a page at a time."""
    last = ""
    while streams := await store.streams(type, after=last, limit=_IDS_AT_ONCE):
        yield [stream.partition("/")[2] for stream in streams]
        last = streams[-1]


async def find_entities(
    store: Store, type: str, *, containing: str = "", after: str = "", limit: int
) -> list[EntityRow]:
    """The entities of a type whose id contains a text and sorts after the id ``after``, ascending."""
    rows = await browser_of(store).find_streams(type, containing=containing, after=f"{type}/{after}", limit=limit)
    return [
        EntityRow(type, stream.partition("/")[2], version, event, time_of(time_us) if version else None)
        for stream, version, event, time_us in rows
    ]


async def version_at(store: Store, entity: str, time: datetime | None = None) -> int:
    """The version that an entity had at a time, or has now; 0 if it had no events."""
    if time is None:
        return await last_sequence(store, entity)
    return await last_sequence(store, entity, until_us=microseconds_of(time))


async def read_timeline(
    store: Store, replayer: Replayer, entity: str, entity_type: EntityType | None, *, version: int, events: int
) -> Timeline:
    """The state at ``version``, and up to ``events`` events that end there.

    With a large state, only the newest of these events come with their changes; the last one always does.
    """
    first = max(version - events, 0)
    records = [each for each in await store.read_stream(entity, after=first, limit=events) if each.sequence <= version]
    timeline = Timeline([timeline_event(record, entity_type) for record in records])
    if entity_type is None:
        return timeline
    try:
        state = await replayer.state_at(entity_type, entity, first)
        compared = max(1, _COMPARED_MAX_BYTES // size_of(state))
        before = None
        for record, event in zip(records, timeline.events, strict=True):
            if before is None and version - record.sequence < compared:
                before = plain(state)
            apply_record(entity_type, state, record)
            if before is not None:
                after = plain(state)
                event.changes, before = field_changes(before, after, state), after
                await asyncio.sleep(0)
        timeline.state = state
    except EventError as error:
        timeline.error = error
    return timeline


def apply_record(entity_type: EntityType, state: Any, record: Recorded) -> None:
    """Applies one stored event to a state. Raises ``EventError``."""
    event = record.sequence, record.type, record.version, record.payload, record.time_us
    entity_type.fold(state, record.stream, [event], record.sequence - 1)


def timeline_event(record: Recorded, entity_type: EntityType | None) -> TimelineEvent:
    """Describes a record. Its fields are shown as stored if the class is missing or cannot decode them."""
    time, metadata = time_of(record.time_us), decode_metadata(record.metadata)
    return TimelineEvent(record.sequence, time, record.type, _fields(record, entity_type), metadata, record.key)


def _fields(record: Recorded, entity_type: EntityType | None) -> Any:
    if not record.type:
        return {}
    try:
        if entity_type is not None:
            return plain(entity_type.codec.decode(record.type, record.version, record.payload))
    except EventError:
        pass
    return decoded(record.payload)
