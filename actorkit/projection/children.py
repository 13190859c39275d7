"""Applies the events of one entity to its child rows in a ``Table``. Pure.

A row depends only on the handler calls that reach it. So the rows that events name are folded together, and all others
a page at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from actorkit.journal.protocols import Recorded
from actorkit.projection.columns import Columns
from actorkit.projection.events import Sources
from actorkit.projection.table import DeletedKey


class Call(NamedTuple):
    """A handler's call for one child, or for all existing children if ``child`` is ``None``."""

    child: Any
    function: Callable[..., Any] | None
    """``None`` deletes all rows, without reading them."""
    arguments: tuple[Any, ...] = ()


def calls_of(columns: Columns, sources: Sources, records: Iterable[Recorded]) -> list[Call]:
    """Returns the calls for these events, in order. Raises the error of an event that has no valid key."""
    calls: list[Call] = []
    for record in records:
        found = sources.read(record)
        if found is None:
            continue
        function, (event, *cause) = found
        children = columns.row.handlers[type(event)].children
        if children.replace:
            calls.append(Call(None, None))
        if children.all:
            calls.append(Call(None, function, (event, *cause)))
        for child, arguments in children.named_by(event):
            columns.check_child(child)
            calls.append(Call(child, function, (*arguments, *cause)))
    return calls


def fold_children(
    columns: Columns, id: str, calls: Sequence[Call], before: dict[Any, dict[str, Any]]
) -> dict[Any, dict[str, Any]]:
    """Returns what the calls make of these stored rows, by child key. Raises the first error of a handler."""
    rows = dict(before)
    for call in calls:
        if call.function is None:
            rows.clear()
            continue
        for child in list(rows) if call.child is None else [call.child]:
            keys = dict(zip(columns.key_names, (id, child), strict=True))
            # Each call gets its own copy, so rows never share a list that they took from one event.
            row = columns.of_sql(rows[child]) if child in rows else columns.row(**keys)
            call.function(row, *call.arguments)
            if type(getattr(row, columns.row.key_name)) is DeletedKey:
                rows.pop(child, None)
                continue
            for name, value in keys.items():
                if getattr(row, name) != value:
                    raise ValueError(
                        f"{call.function.__qualname__} has changed the key {name}. Delete the row and add another."
                    )
            columns.in_utc(row)
            rows[child] = columns.to_sql(row)
    return rows
