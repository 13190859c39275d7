"""``actorkit entities`` and ``actorkit history``: what a journal has of entities."""

from __future__ import annotations

from base64 import b64decode
from datetime import UTC, datetime, timedelta
from inspect import isclass
from typing import Any

import click
import msgspec

from actorkit._util.terminal import printable, printable_json
from actorkit.cli.changes import Change, changes
from actorkit.cli.modules import import_user_module
from actorkit.cli.opened import as_json, journal_option, with_journal
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Store
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.encoding import UNDECODABLE
from actorkit.persistence.history import HistoryEntry, plain, read_history, read_past
from actorkit.persistence.known_forms import modules_of
from actorkit.sharding.region import declared_types
from actorkit.workflow.declaration import Workflow
from actorkit.workflow.outcomes import StepOutcome, decode_outcomes, stored_refusal

__all__ = ["entities", "history"]

_IDS_AT_ONCE = 10_000
_EVENTS_AT_ONCE = 1_000
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@click.command()
@click.argument("type")
@click.option("--json", "as_json", is_flag=True, help="Print each id as a JSON string, which is exact for any id.")
@journal_option
def entities(type: str, as_json: bool, journal: str) -> None:
    """List the ids of all entities of a TYPE.

    TYPE is the entity's type name, as `actorkit journal stats` shows it. The ids are printed one per line.
    """

    async def show(store: Store) -> None:
        last, shown = "", printable_json if as_json else printable
        while streams := await store.streams(type, after=last, limit=_IDS_AT_ONCE):
            click.echo("\n".join(shown(stream.partition("/")[2]) for stream in streams))
            last = streams[-1]
        if not last:
            raise click.ClickException(
                f"The journal has no entity of type {type!r}. Run `actorkit journal stats` to list the types."
            )

    with_journal(journal, show)


@click.command()
@click.argument("entity")
@click.option(
    "--at", metavar="VERSION|TIME", help="Show only the last event up to this version or time, and the state after it."
)
@click.option(
    "--changes/--states",
    "only_changes",
    default=None,
    help="Show what each event changed, or the whole state after it. With --json or --at the default is --states.",
)
@as_json
@journal_option
def history(entity: str, at: str | None, only_changes: bool | None, as_json: bool, journal: str) -> None:
    """Show the events of an ENTITY, such as pool/gpu-a100.

    Prints each event with its time, its command and what it changed, and then the latest state. It is safe to run while
    nodes are running. A TIME looks like 2026-01-31T12:00, and is in UTC unless it has an offset.

    To show states, the command imports the entity's class from the current directory or the Python path. Workflow runs
    are shown without states.
    """
    if only_changes is None:
        only_changes = not as_json and at is None

    async def show(store: Store) -> None:
        if not await store.read_stream(entity, after=0, limit=1):
            raise click.ClickException(
                f"The journal has no events of {entity}. Give the entity as TYPE/ID; `actorkit journal stats` lists "
                "the types."
            )
        type, forms = PersistenceId.parse(entity).type, await store.read_forms()
        is_run = Workflow.__module__ in modules_of(type, forms)
        entity_type = None if is_run else _class_of(type, forms)
        after = 0 if at is None else await _version_at(store, entity, at) - 1
        if at is not None and (after < 0 or not await store.read_stream(entity, after=after, limit=1)):
            raise click.ClickException(
                f"{entity} has no event at {at}. Run the command without --at to see its versions and times."
            )
        state = None
        if only_changes and entity_type is not None:
            past, _ = await read_past(store, entity_type, entity, page_events=_EVENTS_AT_ONCE, version=after)
            state = plain(past.state)
        async for entry in read_history(store, entity, entity_type, after=after, limit=None if at is None else 1):
            if is_run:
                entry.fields.pop("cause", None)
                entry.fields.update({name: _of_a_run(name, value) for name, value in entry.fields.items()})
            changed = None
            if state is not None:
                changed, state = [*changes(state, entry.state)], entry.state
            click.echo(_for_programs(entry, changed) if as_json else _for_people(entry, changed))
        if state is not None and not as_json:
            click.echo(printable(f"state: {_named(state)}"))

    with_journal(journal, show)


def _class_of(type: str, forms: Any) -> EntityType | None:
    """The class of an entity type, if it can be imported; else says on stderr why not."""
    why = "the entity class is defined in a script. Move the class to an importable module"
    for module in modules_of(type, forms):
        try:
            members = vars(import_user_module(module)).values()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever that module does
            why = f"the entity class is in {module}, which cannot be imported from here: {error!r}"
            continue
        # The module's own class comes first, since other imported modules may use the same type name.
        found = (each.entity_type for each in members if isclass(each) and issubclass(each, PersistentActor))
        own = (each for each in found if each is not None and (each.name, each.cls.__module__) == (type, module))
        if (declared := next(own, None) or declared_types(()).get(type)) is not None:
            return declared
        why = f"{module} no longer defines the entity class"
    click.echo(printable(f"Showing the events without states, because {why}."), err=True)
    return None


async def _version_at(store: Store, entity: str, at: str) -> int:
    """The version that an entity had then; 0: it did not exist."""
    if at.isascii() and at.isdigit():
        return int(at[:18])
    try:
        time = datetime.fromisoformat(at)
    except ValueError:
        raise click.UsageError(
            f"--at must be a version, such as 12, or a time, such as 2026-01-31T12:00, not {at!r}."
        ) from None
    time_us = ((time if time.tzinfo else time.replace(tzinfo=UTC)) - _EPOCH) // timedelta(microseconds=1)
    low, high = 0, 1
    # Times never decrease, so it is found by halving.
    while (event := await store.read_stream(entity, after=high - 1, limit=1)) and event[0].time_us <= time_us:
        low, high = high, high * 2
    while high - low > 1:
        middle = (low + high) // 2
        event = await store.read_stream(entity, after=middle - 1, limit=1)
        low, high = (middle, high) if event and event[0].time_us <= time_us else (low, middle)
    return low


def _of_a_run(name: str, value: Any) -> Any:
    """A field of an event of a run, which keeps the values of its workflow encoded."""
    if not value or name not in ("arguments", "value", "result", "refusal", "outcomes"):
        return value
    data = b64decode(value)
    try:
        if name == "refusal":
            return str(stored_refusal(data))
        if name == "outcomes":
            return [_outcome(each) for each in decode_outcomes(data)]
        return plain(msgspec.msgpack.decode(data))
    except (*UNDECODABLE, TypeError):
        # A piece of something large, or a map that needs its declaration.
        return f"{len(data):,} bytes"


def _outcome(outcome: StepOutcome) -> dict[str, Any]:
    if outcome.refusal:
        return {"step": outcome.name, "refusal": str(stored_refusal(outcome.refusal))}
    return {"step": outcome.name, "reply": plain(msgspec.msgpack.decode(outcome.reply)) if outcome.reply else None}


def _for_programs(entry: HistoryEntry, changed: list[Change] | None) -> str:
    if changed is None:
        return printable_json(entry)
    return printable_json({**msgspec.to_builtins(msgspec.structs.replace(entry, state=None)), "changes": changed})


def _named(values: dict[str, Any]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in values.items())


def _for_people(entry: HistoryEntry, changed: list[Change] | None) -> str:
    cause = f" (caused by {entry.cause})" if entry.cause else ""
    what = f"{entry.event}({_named(entry.fields)})" if entry.event else "messages or reminders"
    lines = [
        f"{entry.version}  {entry.time:%Y-%m-%d %H:%M:%S.%f}Z  {what}",
        f"    by {entry.by} {entry.command}{cause}",
    ]
    if entry.context:
        lines.append(f"    context {_named(entry.context)}")
    if changed is not None:
        lines += [f"    {change}" for change in changed]
    elif entry.state is not None:
        lines.append(f"    then {_named(entry.state)}")
    return "\n".join(map(printable, lines))
