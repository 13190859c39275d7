"""Projections: SQL tables and outgoing streams that follow from events. Needs the ``tables`` extra.

``Table`` declares an entity's rows, ``Projection`` runs SQL for each event, and ``AtLeastOnce`` delivers events to
other systems. ``Projections`` runs them. Start reading at ``running/projector.py``.

``outputs`` gives those three kinds one interface, which ``table_outputs`` and ``handler_outputs`` implement.
``queries`` guards their tables.
The subpackages follow, and each imports only those below it:

- ``tools``: what an operator runs from outside.
- ``running``: keeps one projection up to date.
- ``rows``: turns events into the rows of a ``Table``.
- ``database``: the bookkeeping, names and SQL views in the projections' database.
- ``logs``: reads the shards' logs.
"""

from actorkit.projection.events import Cause, on
from actorkit.projection.projection import AtLeastOnce, Projection
from actorkit.projection.projections import Projections
from actorkit.projection.running.problems import ProjectionStopped
from actorkit.projection.settings import ProjectionSettings
from actorkit.projection.table import Table, child_key, key

__all__ = [
    "AtLeastOnce",
    "Cause",
    "Projection",
    "ProjectionSettings",
    "ProjectionStopped",
    "Projections",
    "Table",
    "child_key",
    "key",
    "on",
]
