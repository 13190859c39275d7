"""KnownForms: the forms of events that the journal has, and whether the classes of this program fit them.

A program is held against all stored forms when it starts. What a newer one has stored it need not be able to read,
since releases roll back, too, but must not misread. So it is with what the methods of entities take, give and publish,
which another release reads as well.

To tell *newer* from *forgotten*, the journal numbers programs in the order of their first start, by a digest of all
that they declare, and each form has the number of the program that has stored it first. A program that is known already
tolerates what came with later numbers; one that is new has to fit everything. A new program also has to fit the
pending messages and reminders. For that check, a change of commands alone makes a program new.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from math import inf
from typing import Final, TypeAlias

from actorkit.errors import DeclarationError, EventMismatch
from actorkit.journal.protocols import Append, EventForm, NewEvent, Store, StoredForms
from actorkit.persistence.built_in import BUILT_IN, built_in_type
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.pending import check_pending, commands_digest
from actorkit.serialization.schemas import incompatibilities, left_out

__all__ = ["MODULE", "KnownSchemas", "modules_of", "read_forms"]

_SENT: Final = 0
"""The version of forms that are no event's, but those of a method; events begin with 1."""
MODULE: Final = "."
"""Stands for a method's name where the form names the module of the class, for tools that look at entities later."""
_RUN_BEGAN: Final = "Began"
"""The first event of every run, which marks a stored type as a workflow."""

Problem: TypeAlias = tuple[str, str]
"""A mismatch, and what to do about it."""

_NO_CLASS = (
    "If the class was renamed, keep the stored name: class ...(PersistentActor[...], name={type!r}). If its module is "
    "imported later, import it before the start. If it belongs to another application, use a separate journal. If it "
    "is no longer needed, run `actorkit journal forget JOURNAL {type}`."
)
_NO_EVENT_CLASS = (
    "If the class was renamed, keep the stored name: class ...(Event, name={name!r}). If nothing emits it any more, "
    "keep the class and its @applies method. If no entity needs it, run `actorkit journal forget JOURNAL {type} "
    "{name}`."
)
_UNREADABLE = (
    "Declare class {event}(Event, version={new}), and convert the stored events with @upcasts({event}, version={old})."
)
_MISREAD = (
    "Restore the former meaning (keep the old name of a renamed enum member as an alias, OLD = NEW), or give the "
    "method another name. Once no such call is stored or in flight, run `actorkit journal forget JOURNAL {type} "
    "{name}`."
)
_LACKING = (
    "If the field was renamed, keep the stored name: field(name=...). If it is new, declare its value for earlier "
    f"events: added(default=...). Otherwise, and for the fields of a dataclass, raise the version. {_UNREADABLE}"
)


class KnownSchemas:
    """The stored forms, as of the start, and those of this program that are not among them yet."""

    def __init__(self, stored: Iterable[EventForm] = (), release: int = 0) -> None:
        self.unstored: dict[str, dict[str, EventForm]] = {}
        """The forms that are not stored yet, by entity type and event; mostly empty."""
        self.downcast: dict[tuple[str, str], list[str]] = {}
        """The forms in which earlier releases have stored the events that are downcast now, by entity type and
        event."""
        self._release = release
        self._stored: dict[str, list[EventForm]] = {}
        for form in stored:
            self._stored.setdefault(form.type, []).append(form)

    def admit(self, entity_type: EntityType) -> None:
        """Checks a type against what is stored before it is used. Raises ``EventMismatch``."""
        stored = self._stored.get(entity_type.name, ())
        problems, _ = _compared(stored, {entity_type.name: entity_type}, self._release)
        if problems:
            raise EventMismatch(problems)
        known = {form[:4] for form in stored}
        unstored = {form.event: form for form in _declared(entity_type, self._release) if form[:4] not in known}
        for name, event in entity_type.codec.by_name.items():
            # What is stored in an earlier version for now has that one's form, which its own release has recorded.
            if event.event_downcaster is not None:
                unstored.pop(name, None)
                written = name, event.event_downcaster[0]
                self.downcast[entity_type.name, name] = [form.form for form in stored if form[1:3] == written]
        if unstored:
            self.unstored[entity_type.name] = dict(sorted(unstored.items(), key=lambda each: each[1].version != _SENT))

    def has_events(self, entity_type: str) -> bool:
        """True if the journal had events of this type at the start."""
        return entity_type in self._stored

    def check_downcast(self, entity_type: str, events: Iterable[NewEvent]) -> None:
        """Raises ``DeclarationError`` where releases that know no later version than an event is stored in would read a
        default that is not meant."""
        for event in events:
            for form in self.downcast.get((entity_type, event.type), ()):
                fields = ", ".join(map(repr, left_out(form, event.payload)))
                if fields:
                    raise DeclarationError(
                        f"Event {event.type!r} cannot be stored in version {event.version}, because earlier releases "
                        f"would read the default of {fields}. Make the @downcasts function return these fields too."
                    )

    def of(self, entity_type: str, events: Sequence[NewEvent]) -> tuple[EventForm, ...]:
        """The forms that are to be stored with these events: theirs, and with the first of them those of methods."""
        unstored = self.unstored.get(entity_type)
        if unstored is None or not events:
            return ()
        # Where one kind of event is rare, every command comes here. The forms of methods are the first ones.
        forms = {event.type: unstored[event.type] for event in events if event.type in unstored}
        for name, form in unstored.items():
            if form.version != _SENT:
                break
            forms[name] = form
        return tuple(forms.values())

    def mark_stored(self, append: Append) -> None:
        """Notes that the forms of an append are stored."""
        for form in append.forms:
            unstored = self.unstored.get(form.type)
            if unstored is not None:
                unstored.pop(form.event, None)
                if not unstored:
                    del self.unstored[form.type]


async def read_forms(
    store: Store, declared: Mapping[str, EntityType | None], *, owns: bool = True, read_only: bool = False
) -> tuple[KnownSchemas, list[str]]:
    """Checks a program against what the journal has; also tells what newer programs have stored that it cannot use.

    ``declared`` has its entity types by name; ``None``: there are several of that name, and the one that is used is
    looked at then. A program that owns no entities need not know all types. Raises ``EventMismatch`` with all that does
    not fit.
    """
    found = await store.read_forms()
    if not owns:
        found = StoredForms([form for form in found.forms if form.type in declared], found.releases)
    # A program stays the same whether or not it has imported the built-in types.
    types = [each for name, each in sorted(declared.items()) if each is not None and name not in BUILT_IN]
    used = sorted(BUILT_IN.keys() & {form.type for form in found.forms})
    declared = {**declared, **{name: built_in_type(name) for name in used}}
    program = [form for entity_type in types for form in _declared(entity_type, 0)]
    digest = blake2b(repr(program).encode(), digest_size=16).hexdigest()
    # Entries are "events:commands"; earlier versions of actorkit wrote "events" alone.
    release = min((n for entry, n in found.releases.items() if entry.partition(":")[0] == digest), default=None)
    retired = await _retired_workflows(store, found.forms, declared)
    needed = [form for form in found.forms if form.type not in retired]
    problems, newer = _compared(needed, declared, inf if release is None else release)
    if problems:
        raise EventMismatch(problems)
    entry = f"{digest}:{commands_digest(types)}" if owns else digest
    if entry not in found.releases and (owns or release is None):
        if owns and found.releases:
            await check_pending(store, declared)
        number = len(found.releases) + 1 if read_only else await store.enter_release(entry)
        release = number if release is None else release
    assert release is not None
    return KnownSchemas(found.forms, release), newer


async def _retired_workflows(store: Store, forms: Iterable[EventForm], declared: Container[str]) -> set[str]:
    """The workflows that the program lacks and needs no code for, because retention has removed all their runs."""
    lacking = sorted({form.type for form in forms if form.event == _RUN_BEGAN and form.type not in declared})
    return {type for type in lacking if not await store.streams(type, after="", limit=1)}


def _declared(entity_type: EntityType, release: int) -> list[EventForm]:
    """The forms of a type, as this program stores them."""
    versions = {name: event.event_version for name, event in entity_type.codec.by_name.items()}
    forms = dict(entity_type.encoded_schemas)
    if entity_type.cls.__module__ != "__main__":
        # That would be another program when it is imported.
        forms[MODULE] = entity_type.cls.__module__
    return [
        EventForm(entity_type.name, name, versions.get(name, _SENT), form, release)
        for name, form in sorted(forms.items())
    ]


def modules_of(type: str, stored: StoredForms) -> list[str]:
    """The modules that have had the class of an entity type, the newest first."""
    found = [form for form in stored.forms if (form.type, form.event) == (type, MODULE)]
    return [form.form for form in sorted(found, key=lambda form: -form.release)]


def _compared(
    stored: Iterable[EventForm], declared: Mapping[str, EntityType | None], release: float
) -> tuple[list[Problem], list[str]]:
    """Lists what does not fit, and what does not although it need not, since a newer program has stored it."""
    problems: dict[Problem, None] = {}
    newer: dict[str, None] = {}
    for form in stored:
        for what, advice, misread in _problems(form, declared):
            if misread or (advice and form.release <= release):
                problems[what, advice] = None
            else:
                newer[what] = None
    return list(problems), list(newer)


def _problems(stored: EventForm, declared: Mapping[str, EntityType | None]) -> Iterator[tuple[str, str, bool]]:
    """Says why what has a form cannot be used, and whether it would be misread. Without advice: it is surely newer than
    the program."""
    type, name, version, form, _ = stored
    if version == _SENT:
        entity_type = declared.get(type)
        own = None if entity_type is None else entity_type.forms.get(name)
        for field, why, lacking, misread in () if own is None else incompatibilities(own, form):
            # Those who send leave nothing out, and defaults in what is sent are as good as nothing.
            if misread and not lacking:
                yield f"{type}{name}, {field!r}: {why}", _MISREAD.format(type=type, name=name), True
        return
    if type not in declared:
        yield f"{type}: no class has this name", _NO_CLASS.format(type=type), False
        return
    entity_type = declared[type]
    if entity_type is None:
        return
    what = f"{type}, event {name!r}"
    event = entity_type.codec.by_name.get(name)
    if event is None:
        yield f"{what}: no event class has this name", _NO_EVENT_CLASS.format(type=type, name=name), False
        return
    what, current = f"{what}, version {version}", event.event_version
    if version > current:
        yield f"{what}: this program knows versions up to {current}", "", False
    elif version < current:
        missing = next((step for step in range(version, current) if step not in event.event_upcasters), None)
        if missing is not None:
            advice = f"declare @upcasts({event.__name__}, version={missing})"
            yield f"{what}: there is no upcaster from version {missing}", advice, False
    elif form != entity_type.encoded_schemas[name]:
        for field, why, lacking, misread in incompatibilities(entity_type.forms[name], form):
            advice = _LACKING if lacking else _UNREADABLE
            advice = advice.format(event=event.__name__, old=version, new=version + 1)
            yield f"{what}, field {field!r}: {why}", advice, misread
